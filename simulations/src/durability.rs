//! Replaces nodes, loses disks and flips bits while files are being uploaded.
//!
//! The operator here is impatient and takes the cluster at its word: each fault comes as soon as the leader says that
//! it is tolerated, and a removed node's disk is wiped as soon as it has left.

use crate::invariants::Observation;
use crate::network::{LinkConditions, Network};
use crate::node::Cluster;
use crate::oracle::Oracle;
use crate::plan::Plan;
use crate::rest::{self, Access};
use crate::rng::SimRng;
use crate::trace::{Kind, Trace};
use crate::{lock, setup};
use axum::body::Body;
use bytes::Bytes;
use forge_event::{Digest, NodeId, NodeRemoved};
use forge_hub::storage::blobs::{LARGE_BLOB_BYTES_MIN, RELAY_OWNER};
use forge_hub::storage::scrub::ScrubConfig;
use forge_log::{Log, Status};
use forge_projections::genesis::ADMIN_KEY;
use forge_protocol::blocks::BLOCK_BYTES;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

const NODES_MAX: u64 = 24;
const STEPS: u64 = 8;
/// The number of files that exist from the start, which is enough for a repair to take longer than catching up with the
/// log.
const FIRST_FILES: u64 = 120;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a large upload pauses halfway, which is enough for its relay to reach every node.
const UPLOAD_PAUSE: Duration = Duration::from_secs(2);
/// How long a passing set of members lasts, which is enough for several uploads.
const MEMBERSHIP_PAUSE: Duration = Duration::from_secs(10);
const RUN_TIMEOUT: Duration = Duration::from_secs(900);
const SCRUB_PERIOD_SECONDS: NonZeroU32 = NonZeroU32::new(30).expect("nonzero");
/// Rot that nobody reads is repaired within a period, a pass and the time for copying.
const ROT_SECONDS_MAX: u32 = 3 * SCRUB_PERIOD_SECONDS.get();

struct Run<'a> {
    cluster: Cluster,
    oracle: &'a Oracle,
    trace: &'a Trace,
    rng: SimRng,
    members: Vec<u64>,
    admitted: u64,
    acknowledged: Arc<Mutex<Vec<Bytes>>>,
}

pub async fn run(plan: &Plan, network: Network, oracle: &Oracle, trace: &Trace) {
    network.set_conditions(LinkConditions { delay_ms: (5, 25), ..plan.conditions });
    let scrub = ScrubConfig { period_seconds: SCRUB_PERIOD_SECONDS, ..ScrubConfig::default() };
    let cluster = Cluster::with_nodes(NODES_MAX, plan, network, oracle.clone(), trace.clone()).with_scrub(scrub);
    assert!(cluster.start(1).await, "a node starts on an empty disk");
    setup::bootstrap(&cluster, plan.seed).await.expect("bootstrapping succeeds");
    let rng = SimRng::of(plan.seed, "durability");
    let acknowledged = Arc::default();
    let uploads = tokio::spawn(upload(cluster.clone(), SimRng::of(plan.seed, "uploads"), Arc::clone(&acknowledged)));
    let mut run = Run { cluster, oracle, trace, rng, members: vec![1], admitted: 1, acknowledged };
    if timeout(RUN_TIMEOUT, run.operate()).await.is_err() {
        oracle.observe(&Observation::Stuck {
            what: format!("nodes {:?} did not recover: {:?}", run.members, run.status()),
        });
    }
    uploads.abort();
    (1..=NODES_MAX).for_each(|node| run.cluster.crash(node));
    sleep(Duration::from_secs(6)).await;
}

async fn upload(cluster: Cluster, mut rng: SimRng, acknowledged: Arc<Mutex<Vec<Bytes>>>) {
    for count in 0..=u64::MAX {
        let bytes_max = if rng.chance(30) { 3 * BLOCK_BYTES } else { 200 };
        let mut contents = vec![0; rng.between(16, bytes_max) as usize];
        rng.fill(&mut contents);
        let running = Vec::from_iter((1..=NODES_MAX).filter_map(|node| Some((node, cluster.hub(node)?))));
        let (node, (hub, _)) = rng.pick(&running).clone();
        let contents = Bytes::from(contents);
        let request = Access::Key(ADMIN_KEY).upload(contents.clone()).map(Body::from);
        if let Some(Ok(_)) = rest::call(&cluster, node, request).await {
            cluster.observe_upload(&hub, &Digest::of(&contents));
            lock(&acknowledged).push(contents);
        }
        sleep(rng.ms(1, if count < FIRST_FILES { 2 } else { 600 })).await;
    }
}

/// Returns a body whose second half arrives when the sender of `resumed` is dropped.
fn in_halves(mut contents: Bytes, resumed: oneshot::Receiver<()>) -> Body {
    let first = contents.split_to(contents.len() / 2);
    let second = stream::once(async move {
        let _ = resumed.await;
        contents
    });
    Body::from_stream(stream::iter([first]).chain(second).map(Ok::<_, Infallible>))
}

impl Run<'_> {
    async fn operate(&mut self) {
        while (lock(&self.acknowledged).len() as u64) < FIRST_FILES {
            sleep(POLL_INTERVAL).await;
        }
        // A single node moves to another machine, in half of the runs by shrinking a cluster of two voters.
        self.add().await;
        if self.rng.chance(500) {
            self.run_with_two_voters().await;
        }
        self.retire(1).await;
        self.add().await;
        self.run_with_two_voters().await;
        self.replace_with_late_node().await;
        for _ in 0..*self.rng.pick(&[1, 1, 2, 3]) {
            self.add().await;
        }
        for _ in 0..STEPS {
            self.step().await;
        }
        self.tolerance().await;
        let node = *self.rng.pick(&self.members);
        self.read_all(node).await;
        self.rot_unread(node).await;
        self.break_relays(node).await;
    }

    async fn run_with_two_voters(&self) {
        while self.status().is_none_or(|status| status.voters().len() < 2) {
            sleep(POLL_INTERVAL).await;
        }
        sleep(MEMBERSHIP_PAUSE).await;
    }

    /// Removes a node whose replacement has been admitted, but starts only later.
    async fn replace_with_late_node(&mut self) {
        let old = *self.rng.pick(&self.members);
        self.admit().await;
        self.remove(old).await;
        sleep(MEMBERSHIP_PAUSE).await;
        self.cluster.start(self.admitted).await;
        self.retire(old).await;
    }

    /// Uploads large files to `origin`, and crashes each node in turn halfway through one.
    async fn break_relays(&mut self, origin: u64) {
        let mut longest_chain: usize = 0;
        for victim in self.members.clone() {
            self.tolerance().await;
            let mut contents = vec![0; (LARGE_BLOB_BYTES_MIN + self.rng.below(BLOCK_BYTES)) as usize];
            self.rng.fill(&mut contents);
            let contents = Bytes::from(contents);
            let voters = self.voters(origin);
            let (resume, resumed) = oneshot::channel();
            let request = Access::Key(ADMIN_KEY).upload(contents.clone()).map(|body| in_halves(body, resumed));
            let crash = async {
                sleep(UPLOAD_PAUSE).await;
                longest_chain = longest_chain.max(self.relay_file_count());
                self.trace.count_fault("crash during a relay");
                self.cluster.crash(victim);
                drop(resume);
            };
            let (response, ()) = futures::future::join(rest::call(&self.cluster, origin, request), crash).await;
            if let Some(Ok(_)) = response {
                if self.voters(origin) == voters {
                    let recorded = BTreeSet::from([Digest::of(&contents)]);
                    let files = Vec::from_iter(voters.iter().map(|voter| self.cluster.blob_files(*voter)));
                    self.oracle.observe(&Observation::BlobFiles {
                        recorded: &recorded,
                        files: &files,
                        is_swept: false,
                    });
                }
                lock(&self.acknowledged).push(contents);
            }
            self.cluster.start(victim).await;
            // The run times out if a partial file is left behind.
            while self.relay_file_count() > 0 {
                sleep(UPLOAD_PAUSE).await;
            }
        }
        if longest_chain < 2 {
            self.oracle.observe(&Observation::Stuck { what: "no node passed on an incomplete upload".into() });
        }
        let reader = *self.rng.pick(&self.members);
        self.read_all(reader).await;
    }

    /// Returns the voters as `node` knows them, or none if it is down.
    fn voters(&self, node: u64) -> Vec<u64> {
        let Some(log) = self.cluster.log(node) else { return Vec::new() };
        log.status().members.into_iter().filter(|member| member.voter).map(|member| member.node.0).collect()
    }

    /// Counts the partial files of relays on the running nodes.
    fn relay_file_count(&self) -> usize {
        let mut count = 0;
        for store in self.members.iter().filter_map(|node| self.cluster.blobs(*node)) {
            let uploads = store.dir().expect("a node has a blob directory").partial_uploads();
            count += uploads.iter().filter(|(owner, ..)| owner == RELAY_OWNER).count();
        }
        count
    }

    /// Corrupts some files of a node, and checks that it repairs them without a reader's help.
    async fn rot_unread(&self, node: u64) {
        let acknowledged = Vec::from_iter(lock(&self.acknowledged).iter().map(|file| Digest::of(file)));
        let mut rotten = Vec::from_iter(self.cluster.blob_files(node).into_iter().step_by(10));
        rotten.retain(|digest| acknowledged.contains(digest));
        for digest in &rotten {
            self.cluster.rot(node, digest);
        }
        let store = self.cluster.blobs(node).expect("the node is running");
        let dir = store.dir().expect("a node has a blob directory");
        for _ in 0..ROT_SECONDS_MAX {
            sleep(Duration::from_secs(1)).await;
            rotten.retain(|digest| !matches!(dir.is_intact(digest), Ok(Some(true))));
            if rotten.is_empty() {
                return;
            }
        }
        self.oracle.observe(&Observation::Stuck { what: format!("n{node} has not repaired {rotten:?}") });
    }

    async fn step(&mut self) {
        let tolerance = self.tolerance().await;
        let first = self.rng.below(self.members.len() as u64);
        let victims =
            Vec::from_iter(self.members.iter().copied().cycle().skip(first as usize).take(tolerance as usize));
        let fault = *self.rng.pick(&[
            "node replaced",
            "node destroyed",
            "blob disk lost",
            "blob disk lost",
            "bit rot",
            "crash",
        ]);
        self.trace.note_text(Kind::Fault, || format!("{fault}: {victims:?}"));
        self.trace.count_fault(fault);
        for &node in &victims {
            match fault {
                "node destroyed" | "blob disk lost" => self.cluster.lose_blobs(node),
                "bit rot" => {
                    self.cluster.blob_files(node).iter().step_by(5).for_each(|digest| self.cluster.rot(node, digest))
                }
                "crash" => self.cluster.crash(node),
                _ => {}
            }
        }
        sleep(self.rng.ms(0, 3_000)).await;
        let removes_first = self.rng.chance(500);
        for node in victims {
            match fault {
                "node replaced" | "node destroyed" if removes_first => {
                    self.retire(node).await;
                    self.add().await;
                }
                "node replaced" | "node destroyed" => {
                    self.add().await;
                    self.retire(node).await;
                }
                // Read the files so that the node detects the corruption: the cluster cannot count a failure before
                // that.
                "bit rot" => self.read_all(node).await,
                _ => drop(self.cluster.start(node).await),
            }
        }
    }

    fn status(&self) -> Option<Status> {
        Some(self.cluster.log(self.cluster.leader()?)?.status())
    }

    /// Waits until the leader reports a failure tolerance, as `GET /v1/cluster` computes it, and returns it.
    async fn tolerance(&self) -> u64 {
        loop {
            if let Some(peers) = self.cluster.leader().and_then(|leader| self.cluster.peers(leader)) {
                tokio::join!(peers.refresh(), peers.refresh_reports());
                let quorum = peers.member_statuses().map(|leader_view| peers.health(leader_view).quorum());
                if let Some(tolerance @ 1..) = quorum.map(|quorum| quorum.failure_tolerance) {
                    return tolerance;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn is_member(&self, node: u64) -> bool {
        self.oracle.read(|world| world.cluster.members().any(|(id, _)| id.0 == node))
    }

    async fn admit(&mut self) {
        self.admitted += 1;
        while setup::admit(&self.cluster, self.admitted).await.is_err() && !self.is_member(self.admitted) {
            sleep(POLL_INTERVAL).await;
        }
        self.members.push(self.admitted);
    }

    async fn add(&mut self) {
        self.admit().await;
        self.cluster.start(self.admitted).await;
    }

    /// Removes a node without the checks of the REST API.
    async fn remove(&self, node: u64) {
        while self.is_member(node) {
            let _ =
                setup::admin(&self.cluster, &format!("remove {node}"), NodeRemoved { node: NodeId(node) }.into()).await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes a node, and wipes it once it has left the Raft group.
    async fn retire(&mut self, node: u64) {
        self.remove(node).await;
        while self.status().is_none_or(|status| status.members.iter().any(|member| member.node.0 == node)) {
            sleep(POLL_INTERVAL).await;
        }
        self.cluster.lose_blobs(node);
        self.members.retain(|member| *member != node);
    }

    /// Reads every acknowledged file from one node, in two ranges.
    async fn read_all(&mut self, node: u64) {
        let files = lock(&self.acknowledged).clone();
        let store = self.cluster.blobs(node).expect("the node is running");
        for file in files {
            let digest = Digest::of(&file);
            let bytes = file.len() as u64;
            let cut = self.rng.between(1, bytes - 1);
            for (first, last) in [(cut, bytes - 1), (0, cut - 1)] {
                let read = loop {
                    match store.read(digest, Some((first, last)), bytes).await {
                        Ok(parts) => {
                            if let Ok(parts) = parts.try_collect::<Vec<_>>().await {
                                break Ok(parts.concat());
                            }
                        }
                        Err(error) if !error.is_transient() => break Err(error),
                        Err(_) => {}
                    }
                    sleep(POLL_INTERVAL).await;
                };
                let expected = &file[first as usize..=last as usize];
                let read = read.as_deref().map_err(ToString::to_string);
                self.oracle.observe(&Observation::FileRead { node, digest, expected, read });
            }
        }
    }
}
