//! A hub and agents with several CPUs, which queue their shards, report them and reconnect like real ones.

use crate::START_MS;
use crate::marked::{self, Marked};
use crate::rng::SimRng;
use crate::setup;
use forge_event::{
    AgentId, AgentLost, Capabilities, DurationMs, Epoch, Event, Fact, JobId, LeaseId, LostReason, NodeLost, ProjectId,
    Resources, Term, Timestamp, TrustLevel, TrustLevelRequested, Verify,
};
use forge_memory_hub::facts::{joined, received, submission};
use forge_memory_hub::{MemoryHub, NODE};
use forge_projections::genesis::PROJECT;
use forge_projections::leader_started;
use forge_protocol::limits::{IDLE_TIMEOUT_MS, PROGRESS_INTERVAL_MS};
use forge_protocol::{Assign, RunQueue};
use std::collections::{BTreeMap, BTreeSet};

/// The resolution of simulated time.
const TICK: DurationMs = DurationMs(1_000);
/// Maximum deviation of a shard's run time from its estimate.
pub const JITTER_PERCENT: u64 = 20;
/// What every agent declares.
pub const MACHINE: Resources = Resources { cpus: 4, ..Resources::one_cpu(16 << 30) };

/// The shards of a job.
#[derive(Clone, Copy, Debug)]
pub struct Shards {
    pub count: u64,
    /// The estimated run time of each shard.
    pub seconds: u64,
    pub needs: Resources,
}

/// What has happened to a job.
#[derive(Debug)]
pub struct JobRecord {
    shards: Shards,
    pub submitted: Timestamp,
    /// When an agent first started one of its shards.
    pub started: Option<Timestamp>,
    pub succeeded: Option<Timestamp>,
    /// The runs that agents have started, including spot checks.
    pub run_count: u64,
    /// The results that the hub has accepted and kept, including spot checks.
    pub result_count: u64,
}

#[derive(Debug)]
struct Agent {
    epoch: Epoch,
    /// Whether the agent has a working connection. The hub notices a broken one only later.
    is_connected: bool,
    /// When the agent's last connection broke, and when it can next reach a hub.
    offline: (Timestamp, Timestamp),
    queue: RunQueue,
    /// The shards that are waiting or running, with the time at which each arrived.
    unfinished: BTreeMap<LeaseId, Timestamp>,
    /// The running shards, with the time at which each will finish.
    running: BTreeMap<LeaseId, Timestamp>,
    undelivered: BTreeSet<LeaseId>,
    /// Whether the agent never finishes the shards of `Fleet::victim`.
    is_staller: bool,
}

#[derive(Debug)]
pub struct Fleet {
    hub: MemoryHub,
    pub now: Timestamp,
    /// The end of the current period without a leader.
    leaderless_until: Option<Timestamp>,
    term: Term,
    agents: BTreeMap<AgentId, Agent>,
    verify: Verify,
    pub jobs: BTreeMap<JobId, JobRecord>,
    /// The jobs that have neither succeeded nor failed.
    pub unfinished: BTreeSet<JobId>,
    /// The job whose shards stallers claim to be working on for ever. They run all others, to keep their trust level.
    pub victim: Option<JobId>,
    pub renewal_count: u64,
    /// The longest that a shard has waited in an agent's queue.
    pub queue_wait_max: DurationMs,
    rng: SimRng,
}

impl Fleet {
    /// Creates a hub whose jobs are all verified in the same way.
    pub fn new(seed: u64, verify: Verify) -> Fleet {
        Fleet {
            hub: setup::hub(seed, &Marked),
            now: Timestamp(START_MS),
            leaderless_until: None,
            term: 1,
            agents: BTreeMap::new(),
            verify,
            jobs: BTreeMap::new(),
            unfinished: BTreeSet::new(),
            victim: None,
            renewal_count: 0,
            queue_wait_max: DurationMs(0),
            rng: SimRng::of(seed, "durations"),
        }
    }

    /// Adds a trusted agent of a provider of its own. It connects at the next tick.
    pub fn add_agent(&mut self, is_staller: bool) -> AgentId {
        let provider = self.hub.provider("provider");
        let id = self.hub.enrol(provider, false);
        // An operator can skip probation only by way of quarantine.
        for to in [TrustLevel::Quarantined, TrustLevel::Trusted] {
            self.hub.request(
                TrustLevelRequested { agent: id, to, reason: "setup".into(), dishonest: false, refund: false }.into(),
            );
        }
        let agent = Agent {
            epoch: 0,
            is_connected: false,
            offline: (self.now, self.now),
            queue: RunQueue::new(MACHINE),
            unfinished: BTreeMap::new(),
            running: BTreeMap::new(),
            undelivered: BTreeSet::new(),
            is_staller,
        };
        self.agents.insert(id, agent);
        id
    }

    pub fn add_project(&mut self) -> ProjectId {
        setup::funded_project(&mut self.hub, 1)
    }

    /// Submits a job to `project`, or to the default project if it is `None`.
    ///
    /// # Panics
    /// If there is no leader.
    pub fn submit(&mut self, project: Option<ProjectId>, shards: Shards) -> JobId {
        assert!(self.has_leader(), "only a leader accepts jobs");
        let spec = marked::timed_spec(shards.count, shards.seconds);
        let mut submitted = submission(marked::KIND, 1, spec, Some(self.verify));
        submitted.project = project.unwrap_or(PROJECT);
        submitted.allow_wait = true;
        submitted.requirements.cpus = shards.needs.cpus;
        submitted.requirements.memory_bytes = shards.needs.memory_bytes;
        self.hub.step(self.now, Vec::new());
        let job = JobId::from_event(self.hub.request(submitted.into()));
        let started = None;
        let succeeded = None;
        let record = JobRecord { shards, submitted: self.now, started, succeeded, run_count: 0, result_count: 0 };
        self.jobs.insert(job, record);
        self.unfinished.insert(job);
        self.hub.run_effect(job);
        job
    }

    /// Returns the number of shards that are waiting for their first attempt.
    pub fn backlog(&self) -> u64 {
        self.hub.world.scheduler.all_work().map(|(_, work)| work.untouched().shard_count()).sum()
    }

    /// Returns how long an agent has held a shard of a job, if it holds one.
    pub fn held_for(&self, agent: AgentId, job: JobId) -> Option<DurationMs> {
        let mut leases = self.agents[&agent].unfinished.iter();
        leases.find(|(lease, _)| lease.job == job).map(|(_, arrived)| self.now.since(*arrived))
    }

    pub fn has_leader(&self) -> bool {
        self.leaderless_until.is_none()
    }

    /// Kills the leader, to which all agents are connected. The next one starts after `outage`.
    pub fn kill_leader(&mut self, outage: DurationMs) {
        self.leaderless_until = Some(self.now.after(outage));
        for id in self.agents.keys().copied().collect::<Vec<_>>() {
            let finds_leader_ms = self.rng.between(1_000, IDLE_TIMEOUT_MS);
            self.disconnect(id, DurationMs(outage.0 + finds_leader_ms));
        }
    }

    /// Cuts an agent off. It keeps computing.
    pub fn disconnect(&mut self, id: AgentId, duration: DurationMs) {
        let agent = self.agents.get_mut(&id).expect("the agent exists");
        let since = if std::mem::take(&mut agent.is_connected) { self.now } else { agent.offline.0 };
        agent.offline = (since, agent.offline.1.max(self.now.after(duration)));
    }

    /// Makes an agent give up its leases and reconnect at once.
    pub fn leave_and_return(&mut self, id: AgentId) {
        let left = AgentLost { agent: id, epoch: self.agents[&id].epoch, reason: LostReason::Left };
        self.disconnect(id, DurationMs(0));
        self.hub.step(self.now, vec![left.into()]);
    }

    /// Re-derives every decision from the log.
    pub fn replay(self) {
        self.hub.replay();
    }

    pub fn tick(&mut self) {
        self.now = self.now.after(TICK);
        let ids: Vec<AgentId> = self.agents.keys().copied().collect();
        ids.iter().for_each(|id| self.compute(*id));
        if self.leaderless_until.take_if(|until| *until <= self.now).is_some() {
            self.start_leader();
        }
        if !self.has_leader() {
            return;
        }
        let facts: Vec<Fact> = ids.iter().flat_map(|id| self.messages(*id)).collect();
        if !facts.is_empty() || self.hub.next_decision_time().is_some_and(|at| at <= self.now) {
            self.hub.step(self.now, facts);
            self.unfinished.iter().for_each(|job| self.hub.run_effect(*job));
            ids.iter().for_each(|id| self.adopt_leases(*id));
        }
        let decisions = self.hub.take_decisions();
        if !decisions.is_empty() {
            decisions.iter().for_each(|decision| self.record(decision));
            ids.iter().for_each(|id| self.adopt_leases(*id));
        }
    }

    fn start_leader(&mut self) {
        self.term += 1;
        let node = NODE;
        let term = self.term;

        let facts = vec![leader_started(node, term).into(), NodeLost { node, term }.into()];
        assert_eq!(self.hub.step(self.now, facts).fact_count, 2, "the new leader's facts are admitted");
    }

    /// Returns the facts that an agent's connection gives rise to now.
    fn messages(&mut self, id: AgentId) -> Vec<Fact> {
        let world = &self.hub.world;
        let now = self.now;
        let agent = self.agents.get_mut(&id).expect("the agent exists");
        let epoch = agent.epoch;
        let (offline_since, offline_until) = agent.offline;
        if !agent.is_connected && offline_until <= now {
            agent.is_connected = true;
            agent.epoch = epoch + 1;
            let capabilities = Capabilities {
                cpu_class: "avx2".into(),
                memory_bytes: MACHINE.memory_bytes,
                ..Capabilities::default()
            };
            return vec![joined(id, agent.epoch, MACHINE.cpus, capabilities).into()];
        }
        if !agent.is_connected {
            let is_noticed = now.since(offline_since).0 >= IDLE_TIMEOUT_MS && world.agents[id].session.is_some();
            let lost = AgentLost { agent: id, epoch, reason: LostReason::Disconnected };
            return if is_noticed { vec![lost.into()] } else { Vec::new() };
        }
        let mut facts = Vec::new();
        if world.aggregation.chains()[id].unsigned_count() > 0 {
            facts.push(self.hub.signature(id));
        }
        for LeaseId { job, shard, attempt } in std::mem::take(&mut agent.undelivered) {
            facts.push(received((id, epoch), (job, attempt), &[(shard, marked::result(0))]).into());
        }
        if now.0.is_multiple_of(PROGRESS_INTERVAL_MS) {
            let is_running = |lease: &LeaseId| agent.unfinished.contains_key(lease);
            let renewal = world.scheduler.renewal((id, epoch), is_running, &world.cluster, now);
            self.renewal_count += u64::from(renewal.is_some());
            facts.extend(renewal.map(Fact::from));
        }
        facts
    }

    fn record(&mut self, decision: &Event) {
        match decision {
            Event::ResultAccepted(e) => self.job_mut(e.job).result_count += e.shards.count(),
            Event::CreditVoided(e) => {
                self.job_mut(e.job).result_count -= e.results.iter().map(|paid| paid.shards.count()).sum::<u64>();
            }
            Event::JobSucceeded(e) => {
                self.unfinished.remove(&e.job);
                self.job_mut(e.job).succeeded = Some(self.now);
            }
            Event::JobFailed(e) => drop(self.unfinished.remove(&e.job)),
            _ => {}
        }
    }

    fn job_mut(&mut self, id: JobId) -> &mut JobRecord {
        self.jobs.get_mut(&id).expect("the job was submitted")
    }

    /// Tells a connected agent about new leases, and cancels the shards of those that have ended.
    fn adopt_leases(&mut self, id: AgentId) {
        let leases = self.hub.world.scheduler.leases();
        let Some(agent) = self.agents.get_mut(&id).filter(|agent| agent.is_connected) else { return };
        for (lease, _) in agent.unfinished.extract_if(.., |lease, _| !leases.holds(id, *lease)) {
            agent.running.remove(&lease);
            agent.queue.withdraw(lease);
            agent.queue.finish(lease);
        }
        for lease in leases.of(id).iter().flat_map(|grant| grant.leases()) {
            if !agent.unfinished.contains_key(&lease) && !agent.undelivered.contains(&lease) {
                agent.unfinished.insert(lease, self.now);
                let kind = marked::KIND.into();
                let resources = self.jobs[&lease.job].shards.needs;
                let assign = Assign {
                    lease,
                    project: PROJECT,
                    kind,
                    adapter_version: 1,
                    resources,
                    hand_back_after: None,
                    payload: Vec::new(),
                    blobs: None,
                    task: None,
                };
                agent.queue.push(assign).expect("no job needs more than a machine");
            }
        }
        self.compute(id);
    }

    /// Finishes an agent's shards that are due, and starts those that fit.
    fn compute(&mut self, id: AgentId) {
        let now = self.now;
        let agent = self.agents.get_mut(&id).expect("the agent exists");
        for (lease, _) in agent.running.extract_if(.., |_, done_at| *done_at <= now) {
            agent.queue.finish(lease);
            agent.unfinished.remove(&lease);
            agent.undelivered.insert(lease);
        }
        while let Some(Assign { lease, .. }) = agent.queue.start_next() {
            let job = self.jobs.get_mut(&lease.job).expect("the job was submitted");
            job.started = job.started.or(Some(now));
            job.run_count += 1;
            self.queue_wait_max = self.queue_wait_max.max(now.since(agent.unfinished[&lease]));
            let percent = self.rng.between(100 - JITTER_PERCENT, 100 + JITTER_PERCENT);
            let done_at = if agent.is_staller && self.victim == Some(lease.job) {
                Timestamp(u64::MAX)
            } else {
                now.after(DurationMs((job.shards.seconds * percent / 100).max(1) * 1000))
            };
            agent.running.insert(lease, done_at);
        }
    }
}
