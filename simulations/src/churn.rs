//! Measures write downtime while a cluster grows from one node to five, with nodes joining, crashing and being replaced
//! in random order.
//!
//! Time is simulated, so results do not depend on system load.

use crate::clock;
use crate::invariants::Observation;
use crate::network::Network;
use crate::node::Cluster;
use crate::oracle::Oracle;
use crate::plan::Plan;
use crate::report::Failure;
use crate::rng::SimRng;
use crate::setup;
use crate::setup::origin;
use crate::trace::Trace;
use forge_event::{CreditIssued, Credits, Digest, EventIndex, Fact, NodeId, NodeRemoved};
use forge_log::{Log, Status};
use forge_projections::Command;
use forge_projections::genesis::PROJECT;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Final number of members.
const MEMBERS: u64 = 5;
/// Nodes that can join in one run, including replacements.
const NODES_MAX: u64 = 12;
/// Number of random steps before all missing nodes are started.
const STEPS: u64 = 24;
/// Time after which the client retries a request on all nodes.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between writes, and between status polls.
const WRITE_EVERY: Duration = Duration::from_millis(20);
/// Timeout after the last step for the membership to converge.
const SETTLE_WAIT: Duration = Duration::from_secs(30);

/// The outcome of one run.
#[derive(Clone, Debug, Default)]
pub struct Churn {
    pub seed: u64,
    /// A description of each step.
    pub steps: Vec<String>,
    pub writes: u64,
    /// Longest gap between writes while a majority of voters was running.
    pub stopped_ms: u64,
    pub failures: Vec<Failure>,
    /// Set if the cluster did not reach its final membership, with the reason.
    pub unsettled: Option<String>,
}

/// Runs one seed.
pub fn run(seed: u64) -> Churn {
    clock::simulate(seed, run_simulation(seed))
}

struct Run {
    cluster: Cluster,
    rng: SimRng,
    /// Current members by number.
    members: BTreeSet<u64>,
    running: BTreeSet<u64>,
    admitted: u64,
    steps: Vec<String>,
}

async fn run_simulation(seed: u64) -> Churn {
    let trace = Trace::new(false);
    let oracle = Oracle::new(trace.clone());
    let seen = oracle.clone();
    let on_promise = Arc::new(move |node, term| seen.observe(&Observation::Promised { node, term }));
    let network = Network::new(SimRng::of(seed, "network"), trace.clone(), on_promise);
    let plan = Plan { skews: Vec::new(), ..Plan::of(seed) };
    let cluster = Cluster::with_nodes(NODES_MAX, &plan, network, oracle.clone(), trace);
    assert!(cluster.start(1).await, "a node starts on an empty disk");
    setup::bootstrap(&cluster, seed).await.expect("bootstrapping succeeds");

    let pauses = Arc::new(Mutex::new(Pauses::new()));
    let writing = tokio::spawn(write(cluster.clone(), oracle.clone(), pauses.clone()));
    let one = BTreeSet::from([1]);
    let rng = SimRng::of(seed, "churn");
    let mut run = Run { cluster, rng, members: one.clone(), running: one, admitted: 1, steps: Vec::new() };
    for _ in 0..STEPS {
        run.step().await;
        let pause = run.rng.ms(0, 2_500);
        sleep(pause).await;
    }
    let unsettled = run.settle().await;
    writing.abort();
    let pauses = crate::lock(&pauses).clone();
    for node in 1..=NODES_MAX {
        run.cluster.crash(node);
    }
    sleep(Duration::from_secs(6)).await;
    Churn {
        seed,
        steps: run.steps,
        writes: pauses.writes,
        stopped_ms: pauses.longest.as_millis() as u64,
        failures: oracle.failures(),
        unsettled,
    }
}

impl Run {
    /// Performs a random operator action or crashes a node.
    async fn step(&mut self) {
        let ready = (self.members.len() as u64) < MEMBERS && self.admitted < NODES_MAX;
        let down: Vec<u64> = self.members.difference(&self.running).copied().collect();
        let killable: Vec<u64> = self.running.iter().copied().filter(|node| self.can_kill(*node)).collect();
        match self.rng.below(10) {
            0..=3 if ready => self.admit().await,
            0..=5 if !down.is_empty() => {
                let node = *self.rng.pick(&down);
                self.start(node).await;
            }
            6 if !down.is_empty() && self.admitted < NODES_MAX => {
                let node = *self.rng.pick(&down);
                self.replace(node).await;
            }
            7 if self.members.len() > 2 && !killable.is_empty() => {
                // The leader is deliberately among the nodes that can be removed.
                let node = *self.rng.pick(&killable);
                self.remove(node).await;
            }
            _ if !killable.is_empty() => {
                let node = *self.rng.pick(&killable);
                self.record_step(format!("kill n{node}"));
                self.cluster.crash(node);
                self.running.remove(&node);
            }
            _ => {}
        }
    }

    /// Returns whether a majority of voters would still be running without this node.
    fn can_kill(&self, node: u64) -> bool {
        let mut left = self.running.clone();
        left.remove(&node);
        let Some(mut status) = newest(&self.cluster) else { return false };
        // A learner that has just crashed may still be promoted.
        for member in &mut status.members {
            member.voter |= member.matched.is_some() && !left.contains(&member.node.0);
        }
        !status.changing && has_majority(&status, &left)
    }

    fn record_step(&mut self, what: String) {
        self.steps.push(what);
    }

    async fn admit(&mut self) {
        let node = self.admitted + 1;
        self.record_step(format!("admit n{node}"));
        // If the outcome is unknown, retry with the same token.
        while setup::admit(&self.cluster, node).await.is_err() {
            if newest(&self.cluster).is_some() && self.cluster.any_hub().is_some_and(|hub| is_member(&hub, node)) {
                break;
            }
            sleep(WRITE_EVERY).await;
        }
        self.admitted = node;
        self.members.insert(node);
    }

    async fn start(&mut self, node: u64) {
        self.record_step(format!("start n{node}"));
        if self.cluster.start(node).await {
            self.running.insert(node);
        }
    }

    /// Removes a running node, and stops it once it has left the Raft membership.
    async fn remove(&mut self, node: u64) {
        self.record_step(format!("remove n{node}"));
        self.write_removal(node).await;
        let member = || newest(&self.cluster).is_some_and(|status| status.members.iter().any(|m| m.node.0 == node));
        while member() {
            sleep(WRITE_EVERY).await;
        }
        self.cluster.crash(node);
        self.running.remove(&node);
    }

    async fn replace(&mut self, node: u64) {
        self.record_step(format!("replace n{node}"));
        self.write_removal(node).await;
        self.admit().await;
    }

    async fn write_removal(&mut self, node: u64) {
        let gone = NodeRemoved { node: NodeId(node) };
        while setup::admin(&self.cluster, &format!("remove {node}"), gone.clone().into()).await.is_err() {
            if self.cluster.any_hub().is_some_and(|hub| !is_member(&hub, node)) {
                break;
            }
            sleep(WRITE_EVERY).await;
        }
        self.members.remove(&node);
    }

    /// Adds and starts the missing nodes. Returns a description of the mismatch if the membership does not converge.
    async fn settle(&mut self) -> Option<String> {
        while (self.members.len() as u64) < MEMBERS && self.admitted < NODES_MAX {
            self.admit().await;
        }
        for node in self.members.clone() {
            if !self.running.contains(&node) {
                self.start(node).await;
            }
        }
        let wanted: Vec<NodeId> = self.members.iter().copied().map(NodeId).collect();
        let settled = timeout(SETTLE_WAIT, async {
            loop {
                let status = newest(&self.cluster);
                let settled = status.is_some_and(|status| {
                    let voters = status.members.iter().filter(|m| m.voter).count();
                    let members: Vec<NodeId> = status.members.iter().map(|m| m.node).collect();
                    !status.changing && voters == wanted.len() && members == wanted
                });
                if settled {
                    return;
                }
                sleep(WRITE_EVERY).await;
            }
        });
        settled
            .await
            .err()
            .map(|_| format!("expected {wanted:?}, found {:?}", newest(&self.cluster).map(|s| s.members)))
    }
}

fn is_member(hub: &forge_hub::Hub, node: u64) -> bool {
    hub.read(|w| w.cluster.members().any(|(id, _)| id == NodeId(node)))
}

/// Returns the status of the leader, or else of the node with the most recent log.
fn newest(cluster: &Cluster) -> Option<Status> {
    let known = (1..=NODES_MAX).filter_map(|node| cluster.log(node)).map(|log| log.status());
    known.max_by_key(|status| (status.role.term, status.role.leads().is_some(), status.last_log))
}

/// Returns whether a majority of voters is in `running`.
fn has_majority(status: &Status, running: &BTreeSet<u64>) -> bool {
    let voters: Vec<u64> = status.members.iter().filter(|m| m.voter).map(|m| m.node.0).collect();
    voters.iter().filter(|node| running.contains(node)).count() > voters.len() / 2
}

/// Tracks gaps between writes, excluding periods without a quorum.
#[derive(Clone, Debug)]
struct Pauses {
    last: Instant,
    excused: Duration,
    longest: Duration,
    writes: u64,
}

impl Pauses {
    fn new() -> Pauses {
        Pauses { last: Instant::now(), excused: Duration::ZERO, longest: Duration::ZERO, writes: 0 }
    }

    fn wrote(&mut self) {
        self.note();
        self.last = Instant::now();
        self.excused = Duration::ZERO;
        self.writes += 1;
    }

    /// Updates the longest pause with the current one, which may be ongoing.
    fn note(&mut self) {
        self.longest = self.longest.max(self.last.elapsed().saturating_sub(self.excused));
    }
}

/// Writes in a loop, sending each request to all nodes concurrently as the CLI does.
async fn write(cluster: Cluster, oracle: Oracle, pauses: Arc<Mutex<Pauses>>) {
    for number in 0..=u64::MAX {
        let what = format!("write {number}");
        let begun = Instant::now();
        while let Err(()) = write_once(&cluster, &oracle, &what).await {
            sleep(WRITE_EVERY).await;
            let running = (1..=NODES_MAX).filter(|node| cluster.log(*node).is_some()).collect();
            let mut pauses = crate::lock(&pauses);
            if !newest(&cluster).is_some_and(|status| has_majority(&status, &running)) {
                pauses.excused = pauses.last.elapsed();
            }
            pauses.note();
        }
        tracing::debug!(what, took = ?begun.elapsed(), "written");
        crate::lock(&pauses).wrote();
        sleep(WRITE_EVERY).await;
    }
}

async fn write_once(cluster: &Cluster, oracle: &Oracle, what: &str) -> Result<(), ()> {
    let event = CreditIssued { project: PROJECT, amount: Credits(1), reference: what.into() };
    let fact = Fact { origin: Some(origin(what)), event: event.into() };
    let hubs = (1..=NODES_MAX).filter_map(|node| cluster.hub(node));
    let mut pending: FuturesUnordered<_> = hubs
        .map(|(hub, _)| {
            let fact = fact.clone();
            async move { hub.command(Command::Fact(fact)).await }
        })
        .collect();
    let first_ack = async {
        while let Some(response) = pending.next().await {
            if let Ok(committed) = response {
                return Some(committed.index);
            }
        }
        None
    };
    let index: EventIndex = timeout(RESPONSE_TIMEOUT, first_ack).await.ok().flatten().ok_or(())?;
    oracle.observe(&Observation::Acknowledged { idempotency: Digest::of(what.as_bytes()), index });
    Ok(())
}
