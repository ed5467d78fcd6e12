//! Founds a declared cluster of three or five hosts, and then wipes their disks, while a client keeps writing.
//!
//! A *host* is a name with a disk, which an orchestrator restarts whenever its process has ended. The hosts start in a
//! random order. Each seed then follows one [`Scenario`], with rounds of random crashes, partitions and lost disks in
//! between. After each round, the cluster has to return to one voter for each host, without an operator.

mod hosts;
mod links;

use crate::invariants::Observation;
use crate::oracle::{Oracle, decode};
use crate::plan::Plan;
use crate::rng::SimRng;
use crate::trace::Trace;
use crate::{lock, setup};
use forge_event::{CreditIssued, Credits, Event, Fact};
use forge_projections::Command;
use forge_projections::genesis::PROJECT;
use hosts::{FOUNDER, Hosts, Step};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const ROUND_COUNT: usize = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the hosts have to form a whole cluster, once nothing is in their way.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a host that must not found a cluster is watched, which is enough for several rounds of its questions.
const WATCH_TIME: Duration = Duration::from_secs(20);

/// What a seed does besides its random rounds.
#[derive(Clone, Copy, Debug)]
enum Scenario {
    /// The first host to reach this step of founding or joining crashes there.
    Crash(Step),
    /// The founder crashes once a second node votes.
    FounderCrashesWhileForming,
    /// The founder is cut off as soon as it has founded the cluster, and then loses its disk.
    FounderIsWipedAlone,
    /// In the working cluster, the host that founded it loses its disk, and is cut off from the others.
    FirstHostIsWipedAndCutOff,
    /// In the working cluster, a majority loses its disks, and at first cannot reach the rest.
    MajorityIsWiped,
}

const SCENARIOS: [Scenario; 9] = [
    Scenario::Crash(Step::DecidedToFound),
    Scenario::Crash(Step::WroteFirstBatch),
    Scenario::Crash(Step::Founded),
    Scenario::Crash(Step::Admitted),
    Scenario::Crash(Step::Joined),
    Scenario::FounderCrashesWhileForming,
    Scenario::FounderIsWipedAlone,
    Scenario::FirstHostIsWipedAndCutOff,
    Scenario::MajorityIsWiped,
];

struct Run<'a> {
    hosts: Hosts,
    oracle: &'a Oracle,
    trace: &'a Trace,
    rng: SimRng,
    /// The references of the writes that have been acknowledged.
    acknowledged: Arc<Mutex<Vec<String>>>,
}

pub async fn run(plan: &Plan, oracle: &Oracle, trace: &Trace) {
    let host_count = if plan.seed.is_multiple_of(2) { 5 } else { 3 };
    let scenario = SCENARIOS[plan.seed as usize % SCENARIOS.len()];
    let hosts = Hosts::new(host_count, plan, oracle, trace);
    let acknowledged = Arc::default();
    let mut tasks = JoinSet::new();
    for host in 0..host_count {
        tasks.spawn(hosts.clone().keep_running(host));
    }
    tasks.spawn(keep_writing(hosts.clone(), SimRng::of(plan.seed, "writes"), Arc::clone(&acknowledged)));

    let mut run = Run { hosts, oracle, trace, rng: SimRng::of(plan.seed, "declared"), acknowledged };
    if let Err(what) = run.follow(scenario).await {
        oracle.observe(&Observation::Stuck { what: format!("{what}, in {scenario:?}") });
    }
    tasks.shutdown().await;
    run.hosts.end_cluster();
    sleep(Duration::from_secs(6)).await;
}

/// Sends writes to random nodes, from the moment at which there is one.
async fn keep_writing(hosts: Hosts, mut rng: SimRng, acknowledged: Arc<Mutex<Vec<String>>>) {
    for number in 0..=u64::MAX {
        sleep(rng.ms(20, 400)).await;
        let Some(hub) = hosts.hub(rng.below(hosts.count() as u64) as usize) else { continue };
        let reference = format!("write {number}");
        let event = CreditIssued { project: PROJECT, amount: Credits(1), reference: reference.clone() }.into();
        let command = Command::Fact(Fact { origin: Some(setup::origin(&reference)), event });
        if let Ok(Ok(_)) = timeout(Duration::from_secs(2), hub.command(command)).await {
            lock(&acknowledged).push(reference);
        }
    }
}

impl Run<'_> {
    async fn follow(&mut self, scenario: Scenario) -> Result<(), String> {
        self.found(scenario).await?;
        self.until_whole().await?;
        for _ in 0..ROUND_COUNT {
            self.random_round().await;
            self.until_whole().await?;
        }
        if let Scenario::FirstHostIsWipedAndCutOff = scenario {
            self.trace.count_fault("first host wiped and cut off");
            self.hosts.partition(&[FOUNDER]);
            self.hosts.wipe(FOUNDER).await;
            sleep(WATCH_TIME).await;
            self.hosts.heal();
            self.until_whole().await?;
        }
        self.check_writes()?;
        if let Scenario::MajorityIsWiped = scenario {
            // Writes may be lost now, and only an operator can go on. The empty hosts just have to keep waiting.
            self.trace.count_fault("majority wiped");
            let majority = Vec::from_iter(0..=self.hosts.count() / 2);
            self.hosts.partition(&majority);
            for host in majority {
                self.hosts.wipe(host).await;
            }
            sleep(WATCH_TIME).await;
            self.hosts.heal();
            sleep(WATCH_TIME).await;
        }
        Ok(())
    }

    /// Injects the scenario's faults that strike while the cluster is being founded.
    async fn found(&self, scenario: Scenario) -> Result<(), String> {
        match scenario {
            Scenario::Crash(step) => self.hosts.crash_at(step),
            Scenario::FounderCrashesWhileForming => {
                self.until("a second voter", || self.hosts.voters().len() > 1).await?;
                self.trace.count_fault("crash while forming");
                self.hosts.crash(FOUNDER).await;
            }
            Scenario::FounderIsWipedAlone => {
                self.hosts.cut_off_founder_once();
                self.until("the founder", || self.hosts.hub(FOUNDER).is_some()).await?;
                sleep(WATCH_TIME).await;
                self.trace.count_fault("founder wiped alone");
                self.hosts.wipe(FOUNDER).await;
                self.hosts.heal();
            }
            Scenario::FirstHostIsWipedAndCutOff | Scenario::MajorityIsWiped => {}
        }
        Ok(())
    }

    /// Crashes and partitions any hosts, and wipes those of one minority, each perhaps more than once.
    async fn random_round(&mut self) {
        let count = self.hosts.count();
        let first = self.rng.below(count as u64) as usize;
        let minority = Vec::from_iter((first..first + count / 2).map(|host| host % count));
        for _ in 0..self.rng.between(2, 8) {
            match self.rng.below(5) {
                0 | 1 => self.hosts.wipe(*self.rng.pick(&minority)).await,
                2 => {
                    self.trace.count_fault("crash");
                    self.hosts.crash(self.rng.below(count as u64) as usize).await;
                }
                3 => {
                    self.trace.count_fault("partition, two-way");
                    self.hosts.partition(&Vec::from_iter((0..count).filter(|_| self.rng.chance(400))));
                }
                _ => self.hosts.heal(),
            }
            sleep(self.rng.ms(0, 6_000)).await;
        }
        self.hosts.heal();
    }

    async fn until_whole(&self) -> Result<(), String> {
        self.until("one voter for each host, and no other member", || self.hosts.is_whole()).await?;
        // The cluster also has to work.
        let count = lock(&self.acknowledged).len();
        self.until("a write", || lock(&self.acknowledged).len() > count).await
    }

    async fn until(&self, what: &str, condition: impl Fn() -> bool) -> Result<(), String> {
        let waiting = async {
            while !condition() {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(RECOVERY_TIMEOUT, waiting)
            .await
            .map_err(|_| format!("gave up waiting for {what}: {}", self.hosts.describe()))
    }

    fn check_writes(&self) -> Result<(), String> {
        let mut logged = BTreeSet::new();
        for frame in self.hosts.cluster_oracle().frames() {
            let batch = decode(&frame).ok_or("a batch cannot be decoded")?;
            for (_, event) in batch.events() {
                if let Event::CreditIssued(e) = event {
                    logged.insert(e.reference.clone());
                }
            }
        }
        self.oracle.observe(&Observation::Writes { acknowledged: &lock(&self.acknowledged), logged: &logged });
        Ok(())
    }
}
