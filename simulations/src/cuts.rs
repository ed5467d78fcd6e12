//! Tries every pattern of lasting two-way cuts among three and five nodes, with and without a disk that hangs.
//!
//! Node 1 leads when the faults begin, so patterns that differ only by renaming the other nodes are the same. That
//! leaves 6 patterns of three nodes and 90 of five. Each seed runs one [`Case`]:
//!
//! 1. If a majority is connected, writes have to commit with only short pauses, and a job has to succeed.
//! 2. Every node's status has to name the faults and the true failure tolerance, and no further election may follow.
//! 3. Writes have to commit again after each set of as many nodes as the status tolerates has been stopped.
//!
//! The last two cases have no cuts, but slow disks on all nodes. Seeds beyond [`case_count`] repeat the cases.

use crate::clients::Client;
use crate::faults::FaultInjector;
use crate::invariants::Observation;
use crate::lasting::LastingFaults;
use crate::network::LinkConditions;
use crate::plan::{AgentKind, Plan};
use crate::rest::{self, Access};
use crate::setup;
use crate::storage::Hang;
use axum::body::Body;
use axum::http::Method;
use forge_api::cluster::Cluster as ClusterStatus;
use forge_event::{CreditIssued, Credits, Fact};
use forge_projections::Command;
use forge_projections::genesis::{ADMIN_KEY, PROJECT};
use futures::future::select_all;
use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The longest that no write may commit.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// The same for nodes that are up to 300 ms apart, whose reports and elections take longer.
const WIDE_AREA_PAUSE_MAX: Duration = Duration::from_secs(20);
/// For how long writes are watched after the faults have begun. Every node has reacted to them by then.
const WATCH_TIME: Duration = Duration::from_secs(25);
/// The longest that a job may take.
const JOB_TIME_MAX: Duration = Duration::from_secs(60);
/// The same over long distances. Simulated clients and agents pick a node at random for each request, and with three
/// of five nodes out of service, most of the job's time goes to their failed requests.
const WIDE_AREA_JOB_TIME_MAX: Duration = Duration::from_secs(120);
/// The longest that the status may take to become true, and for how long it then has to stay so.
const SETTLING_TIME_MAX: Duration = Duration::from_secs(60);
const STEADY_TIME: Duration = Duration::from_secs(8);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// How long a slow disk takes for each sync, and for how long the cluster has to keep its leader with such disks.
const SLOW_SYNC_MS: u64 = 3_000;
const SLOW_TIME: Duration = Duration::from_secs(600);

/// What one seed tries.
#[derive(Clone, Debug)]
pub enum Case {
    Faults(LastingFaults),
    SlowDisks { node_count: u64 },
}

static CASES: LazyLock<Vec<Case>> = LazyLock::new(|| {
    let mut cases = Vec::new();
    for pattern in [3, 5].into_iter().flat_map(patterns) {
        cases.push(Case::Faults(pattern.clone()));
        for node in (1..=pattern.node_count).filter(|node| pattern.connected_majority(&[*node]).is_some()) {
            let hang = Hang::ALL[(cases.len() - 1) % Hang::ALL.len()];
            cases.push(Case::Faults(LastingFaults { hanging: [(node, hang)].into(), ..pattern.clone() }));
        }
    }
    cases.extend([3, 5].map(|node_count| Case::SlowDisks { node_count }));
    cases
});

/// Returns the number of seeds that it takes to run every case.
pub fn case_count() -> u64 {
    CASES.len() as u64
}

/// Returns the patterns of two-way cuts, up to a renaming of the nodes other than node 1.
pub fn patterns(node_count: u64) -> Vec<LastingFaults> {
    let links = LastingFaults { node_count, ..LastingFaults::default() }.sets_of(2);
    let renamings = orders(&Vec::from_iter(2..=node_count));
    let mut seen: BTreeSet<BTreeSet<(u64, u64)>> = BTreeSet::new();
    let mut patterns = Vec::new();
    for bits in 0..1 << links.len() {
        let cut_links = links.iter().enumerate().filter(|(index, _)| bits >> index & 1 == 1);
        let cuts = BTreeSet::from_iter(cut_links.flat_map(|(_, ends)| [(ends[0], ends[1]), (ends[1], ends[0])]));
        if seen.contains(&cuts) {
            continue;
        }
        for order in &renamings {
            let renamed = |node: u64| if node == 1 { 1 } else { order[node as usize - 2] };
            seen.insert(cuts.iter().map(|(from, to)| (renamed(*from), renamed(*to))).collect());
        }
        patterns.push(LastingFaults { node_count, cuts, ..LastingFaults::default() });
    }
    patterns
}

/// Returns all permutations of `nodes`.
fn orders(nodes: &[u64]) -> Vec<Vec<u64>> {
    let Some((first, rest)) = nodes.split_first() else { return vec![Vec::new()] };
    let insertions =
        |order: Vec<u64>| (0..=order.len()).map(move |at| [&order[..at], &[*first], &order[at..]].concat());
    orders(rest).into_iter().flat_map(insertions).collect()
}

pub(crate) fn plan(seed: u64) -> Plan {
    let number = seed.saturating_sub(1);
    let case = CASES[(number % case_count()) as usize].clone();
    let (Case::Faults(LastingFaults { node_count, .. }) | Case::SlowDisks { node_count }) = case;
    Plan {
        agent_kinds: vec![AgentKind::Honest; 4],
        conditions: LinkConditions::perfect(),
        is_wide_area: false,
        schedule: Vec::new(),
        has_blob_quota: false,
        retire_after_ms: None,
        retention_ms: None,
        awaits_sweep: false,
        case: Some(case),
        ..Plan::with_nodes(seed, node_count)
    }
}

impl FaultInjector {
    /// Runs one case on a cluster that has just been formed, and leaves its faults in place.
    pub(crate) async fn run_case(&self, case: &Case, plan: &Plan, client: Client) {
        let pause_max = if plan.is_wide_area { WIDE_AREA_PAUSE_MAX } else { PAUSE_MAX };
        let job_time_max = if plan.is_wide_area { WIDE_AREA_JOB_TIME_MAX } else { JOB_TIME_MAX };
        // Start from a cluster whose nodes all know each other.
        self.check_status(&LastingFaults { node_count: self.cluster.node_count(), ..LastingFaults::default() }).await;
        let outcome = match case {
            Case::Faults(faults) => self.run_with_faults(faults, client, pause_max, job_time_max).await,
            Case::SlowDisks { .. } => self.run_with_slow_disks(pause_max).await,
        };
        if let Err(what) = outcome {
            self.oracle.observe(&Observation::NoProgress { what: format!("{what}, with {case:?}") });
        }
    }

    async fn run_with_faults(
        &self,
        faults: &LastingFaults,
        client: Client,
        pause_max: Duration,
        job_time_max: Duration,
    ) -> Result<(), String> {
        assert_eq!(self.cluster.leader(), Some(1), "the patterns assume that node 1 leads");
        self.inject_lasting(faults);
        let Some(majority) = faults.connected_majority(&[]) else {
            self.check_status(faults).await;
            return Ok(());
        };
        let job = async { timeout(job_time_max, client.run_matrix_job()).await.unwrap_or(Err("a job took too long")) };
        let (written, succeeded) = tokio::join!(self.keep_writing(&majority, WATCH_TIME, pause_max), job);
        written?;
        succeeded?;
        let term = self.leading_term();
        self.check_status(faults).await;
        if self.leading_term() != term {
            return Err("the elections have not ended".into());
        }
        // Stopping a node whose disk hangs would make no difference.
        let is_running = |stopped: &Vec<u64>| stopped.iter().all(|node| !faults.hanging.contains_key(node));
        for stopped in faults.sets_of(faults.failure_tolerance()).into_iter().filter(is_running) {
            stopped.iter().for_each(|node| self.cluster.crash(*node));
            let majority = faults.connected_majority(&stopped).expect("the cluster tolerates these failures");
            self.write(&majority, pause_max).await.map_err(|what| format!("{what} after {stopped:?} had stopped"))?;
            for node in stopped {
                self.cluster.start(node).await;
            }
        }
        Ok(())
    }

    /// Checks that slow disks cause no election, and that a lost leader is replaced without a series of them.
    async fn run_with_slow_disks(&self, pause_max: Duration) -> Result<(), String> {
        let nodes = Vec::from_iter(1..=self.cluster.node_count());
        nodes.iter().for_each(|node| self.cluster.storage(*node).set_sync((SLOW_SYNC_MS, SLOW_SYNC_MS)));
        let term = self.leading_term();
        self.keep_writing(&nodes, SLOW_TIME, pause_max).await?;
        if self.leading_term() != term {
            return Err("slow disks have caused an election".into());
        }
        self.cluster.crash(1);
        // An election takes about four writes, and each of the two votes may be split once.
        self.keep_writing(&nodes[1..], SLOW_TIME / 5, 4 * pause_max).await?;
        match self.leading_term().zip(term) {
            Some((now, before)) if now - before <= 3 => Ok(()),
            terms => Err(format!("slow disks have caused a series of elections: {terms:?}")),
        }
    }

    fn leading_term(&self) -> Option<u64> {
        self.cluster.hub(self.cluster.leader()?).map(|(hub, _)| hub.term())
    }

    /// Makes one write after another for `time`, and fails if one takes longer than `pause_max`.
    async fn keep_writing(&self, nodes: &[u64], time: Duration, pause_max: Duration) -> Result<(), String> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.write(nodes, pause_max - RETRY_PAUSE).await?;
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Sends a write to all of `nodes` until one of them has acknowledged it.
    async fn write(&self, nodes: &[u64], time_max: Duration) -> Result<(), String> {
        let started = Instant::now();
        let reference = format!("write at {}", self.trace.now_us());
        let origin = Some(setup::origin(&reference));
        let fact = Fact { origin, event: CreditIssued { project: PROJECT, amount: Credits(1), reference }.into() };
        let retry_on = async |node: u64| {
            let (hub, _) = self.cluster.hub(node).expect("the node is running");
            while hub.command(Command::Fact(fact.clone())).await.is_err() {
                sleep(RETRY_PAUSE).await;
            }
        };
        let written = timeout(time_max, select_all(nodes.iter().map(|node| Box::pin(retry_on(*node))))).await.is_ok();
        // The election on slow disks has a longer limit, and would hide the figure for all other cases.
        if time_max <= WIDE_AREA_PAUSE_MAX {
            self.trace.record_write_time(started.elapsed());
        }
        if written { Ok(()) } else { Err(format!("no write committed on {nodes:?} for {time_max:?}")) }
    }

    /// Waits until the status of every node is true, and checks that it stays so.
    async fn check_status(&self, faults: &LastingFaults) {
        let deadline = Instant::now() + SETTLING_TIME_MAX;
        let mut true_since = Instant::now();
        while true_since.elapsed() < STEADY_TIME {
            for node in 1..=faults.node_count {
                let reported = self.status_of(node).await;
                let expected = expected_status(faults, node);
                if reported.as_ref().is_ok_and(|reported| expected.admits(reported)) {
                    continue;
                }
                if Instant::now() >= deadline {
                    let what = format!("n{node} reports {reported:?} instead of {expected:?}, with {faults:?}");
                    return self.oracle.observe(&Observation::FalseStatus { what });
                }
                true_since = Instant::now();
            }
            sleep(4 * RETRY_PAUSE).await;
        }
    }

    async fn status_of(&self, node: u64) -> Result<Status, String> {
        let request = Access::Key(ADMIN_KEY).request(Method::GET, "/v1/cluster?consistency=local");
        let response =
            rest::call(&self.cluster, node, request.body(Body::empty()).expect("the request is valid")).await;
        let response = response.ok_or("no response")?.map_err(|problem| problem.to_string())?;
        let status: ClusterStatus = serde_json::from_slice(response.body()).expect("the status is valid");
        let hanging = status.members.iter().filter(|member| member.hanging_disk.is_some());
        Ok(Status {
            has_leader: Some(status.leader.is_some()),
            failure_tolerance: status.quorum.failure_tolerance as usize,
            hanging: hanging.map(|member| member.id.clone()).collect(),
            broken_links: status.broken_links.into_iter().collect(),
        })
    }
}

/// The part of a node's status that is checked.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Status {
    /// `None` if either is right: a node that reaches a majority may lead, even if that majority is not fully
    /// connected.
    has_leader: Option<bool>,
    failure_tolerance: usize,
    hanging: BTreeSet<String>,
    broken_links: BTreeSet<Vec<String>>,
}

impl Status {
    fn admits(&self, reported: &Status) -> bool {
        *reported == Status { has_leader: self.has_leader.or(reported.has_leader), ..self.clone() }
    }
}

/// Returns what a node can know, which is everything about the nodes to which it has a path.
fn expected_status(faults: &LastingFaults, node: u64) -> Status {
    let known = faults.component_of(node);
    let name = |node: &u64| format!("n{node}");
    let knows_majority = known.len() as u64 > faults.node_count / 2;
    let is_guaranteed = faults.connected_majority(&[]).is_some();
    let broken = faults.cuts.iter().filter(|(a, b)| a < b && known.contains(a) && known.contains(b));
    Status {
        has_leader: if knows_majority && !is_guaranteed { None } else { Some(knows_majority) },
        failure_tolerance: if knows_majority { faults.failure_tolerance() } else { 0 },
        hanging: faults.hanging.keys().filter(|node| known.contains(node)).map(name).collect(),
        broken_links: broken.map(|(a, b)| vec![name(a), name(b)]).collect(),
    }
}
