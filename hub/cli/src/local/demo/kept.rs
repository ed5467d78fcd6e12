//! `forge demo --keep`: leaves the demo's cluster running for the user to explore.

use super::narrator::Narrator;
use super::samples;
use crate::local::dashboard::LocalDashboard;
use crate::terminal::output::shell_word;
use anyhow::{Context, Result};
use forge_hub::node::data_dir::CA_FILE;
use forge_local_cluster::LocalCluster;
use serde::Serialize;
use std::io::Write;
use std::path::Path;
use tempfile::NamedTempFile;

/// A running cluster, and the port on which its dashboard will be served.
pub struct KeptCluster {
    cluster: LocalCluster,
    dashboard: LocalDashboard,
    /// The shell script that exports the cluster's URL, key and CA certificate. It is deleted when the demo ends.
    environment: NamedTempFile,
}

/// How the user can reach the cluster that `forge demo --keep` leaves running.
#[derive(Serialize)]
pub struct Access {
    /// The link that opens the dashboard.
    pub dashboard: String,
    /// The path of a shell script that exports `FORGE_URL`, `FORGE_KEY` and `FORGE_CA`.
    pub environment: String,
}

/// Prepares the demo's cluster for `--keep`: restarts the node that the demo has killed, and runs a job of each other
/// built-in kind.
///
/// # Errors
/// Fails if the node does not start, or a job does not succeed.
pub async fn prepare(mut cluster: LocalCluster, directory: &Path, narrator: &mut Narrator) -> Result<KeptCluster> {
    narrator.step("The other kinds of job run");
    // The dashboard is served by the surviving nodes, because a node's charts start again when it does.
    let survivors = cluster.client()?;
    let stopped = cluster.nodes.iter().filter(|(_, node)| node.process.is_none());
    for node in Vec::from_iter(stopped.map(|(id, _)| id.clone())) {
        cluster.start_node(&node).await?;
        cluster.wait_for_voter(&node).await?;
        narrator.say(&format!("{node} has been restarted, and has caught up with the log."));
    }
    samples::run(&cluster.client()?, directory, narrator).await?;

    let environment = write_environment(&cluster)?;
    let dashboard = LocalDashboard::bind(survivors, &cluster.admin_key, 0, None).await?;
    Ok(KeptCluster { cluster, dashboard, environment })
}

/// Writes the variables with which a client reaches the cluster. A saved context would outlive the demo.
///
/// The script has the admin key, and the user will run it. So it is a private temporary file, and never goes into the
/// directory of `--data`, in which other users may be able to replace it.
fn write_environment(cluster: &LocalCluster) -> Result<NamedTempFile> {
    let node = cluster.node("n1")?;
    let ca = node.directory.join(CA_FILE).display().to_string();
    let mut script = String::new();
    for (name, value) in [("FORGE_URL", &node.url), ("FORGE_KEY", &cluster.admin_key), ("FORGE_CA", &ca)] {
        script += &format!("export {name}={}\n", shell_word(value));
    }
    let file = tempfile::Builder::new().prefix("forge-demo-").suffix(".sh").tempfile();
    let mut file = file.context("creating a temporary file")?;
    file.write_all(script.as_bytes()).with_context(|| format!("writing {}", file.path().display()))?;
    Ok(file)
}

impl KeptCluster {
    pub fn access(&self) -> Access {
        Access { dashboard: self.dashboard.link(), environment: self.environment.path().display().to_string() }
    }

    /// Serves the dashboard until `stop_request` resolves, and then stops the cluster.
    ///
    /// # Errors
    /// Fails if the dashboard's listener does.
    pub async fn serve_until(self, stop_request: impl Future<Output = ()>) -> Result<()> {
        let served = tokio::select! { biased;
            () = stop_request => Ok(()),
            served = self.dashboard.serve() => served,
        };
        self.cluster.stop().await;
        served
    }
}
