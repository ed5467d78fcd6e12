//! The binary that is installed on a node, and how the node comes to run it.

use super::Cluster;
use crate::files::VirtualFiles;
use crate::lock;
use crate::steps::Step;
use forge_event::{CLUSTER_FORMAT, Version};
use forge_hub::cluster::peers::Peers;
use forge_hub::cluster::upgrade::{Installed, Trial, ready_to_switch};
use forge_log::check_version;
use forge_log::files::Files;
use forge_projections::World;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The time that it takes to start the binary, for a trial or as a node.
const EXEC_TIME: Duration = Duration::from_millis(30);

pub(super) struct InstalledBinary {
    pub cluster: Cluster,
    pub node: u64,
}

impl Installed for InstalledBinary {
    fn version(&self) -> BoxFuture<'_, Result<Version, String>> {
        Box::pin(async { Ok(Version::with_format(self.cluster.installed_format(self.node))) })
    }

    fn trial(&self, state: World) -> BoxFuture<'_, Result<Trial, String>> {
        Box::pin(async move {
            self.cluster.0.oracle.steps().reach(Step::Checking, self.node);
            sleep(EXEC_TIME).await;
            Trial::of(state, self.cluster.installed_format(self.node))
        })
    }
}

impl Cluster {
    /// Replaces a node's binary, which does not affect the running process.
    pub fn install(&self, node: u64, format: u8) {
        lock(&self.0.nodes).get_mut(&node).expect("the node exists").installed_format = format;
        self.0.oracle.steps().reach(Step::Installed, node);
    }

    /// Kills a node that the cluster has declared ready, and starts another binary on its files.
    pub async fn replace_container(&self, node: u64, format: u8) {
        lock(&self.0.nodes).get_mut(&node).expect("the node exists").is_prepared = true;
        self.install(node, format);
        self.crash(node);
        self.0.oracle.steps().reach(Step::Stopped, node);
        sleep(EXEC_TIME).await;
        self.start(node).await;
    }

    fn installed_format(&self, node: u64) -> u8 {
        lock(&self.0.nodes)[&node].installed_format
    }

    /// Returns the format of the installed binary, unless that refuses the node's files. The operator then follows its
    /// advice, and runs the previous release once more.
    pub(super) fn format_to_start(&self, node: u64, files: VirtualFiles) -> u8 {
        let installed = self.installed_format(node);
        let files: Arc<dyn Files> = Arc::new(files);
        if installed == CLUSTER_FORMAT || check_version(&files, installed).is_ok() {
            return installed;
        }
        let is_prepared = lock(&self.0.nodes)[&node].is_prepared;
        assert!(!is_prepared, "node {node} was declared ready to be replaced, but the next release refuses its files");
        self.0.trace.count_fault("previous release run again");
        installed - 1
    }

    /// Restarts the node once it is ready to switch to the installed binary. The future is boxed because `start` spawns it.
    pub(super) fn switch_when_ready(self, node: u64, peers: Peers, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if stop.run_until_cancelled(ready_to_switch(&peers)).await.is_none() || stop.is_cancelled() {
                return;
            }
            if self.committed(node).is_some_and(|committed| !committed.read(World::is_at_barrier)) {
                self.0.trace.count_fault("barrier skipped by a snapshot");
            }
            // A real node shuts down cleanly, but what it hands over must already be durable.
            self.crash(node);
            self.0.oracle.steps().reach(Step::Stopped, node);
            let crash_count = lock(&self.0.nodes)[&node].crash_count;
            sleep(EXEC_TIME).await;
            // If a fault has struck in the meantime, it decides when the node starts again.
            let is_undisturbed = lock(&self.0.nodes)[&node].crash_count == crash_count;
            if is_undisturbed {
                self.start(node).await;
            }
        })
    }
}
