//! Measures job duration and fairness with agents of different speeds.
//!
//! Runs the production rules on the replicated state alone.

use crate::START_MS;
use crate::marked::{self, Marked};
use crate::rng::SimRng;
use crate::setup;
use forge_event::{
    AgentId, AgentLost, Capabilities, DurationMs, Epoch, Event, Fact, Features, GpuUse, JobId, JobSubmitted,
    LeaseExpired, LeaseId, LeaseRevoked, LostReason, ProjectId, ProviderId, RequeueReason, Timestamp, Verify,
};
use forge_memory_hub::MemoryHub;
use forge_memory_hub::facts::{capabilities, joined, received, submission};
use forge_projections::genesis::PROJECT;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Time between two event batches.
const TICK_MS: u64 = 50;
/// Maximum deviation of a shard's duration from the mean.
const JITTER_PERCENT: u64 = 20;

/// How fast an agent computes shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Speed {
    /// Mean shard duration in milliseconds.
    ShardMs(u64),
    /// Accepts shards but never responds.
    Silent,
}

#[derive(Debug)]
struct SimulatedAgent {
    speed: Speed,
    epoch: Epoch,
    /// Shards queued on the agent.
    tasks: VecDeque<LeaseId>,
    /// The shard being computed.
    running: Option<LeaseId>,
}

impl SimulatedAgent {
    fn new(speed: Speed) -> SimulatedAgent {
        SimulatedAgent { speed, epoch: 1, tasks: VecDeque::new(), running: None }
    }
}

/// Timestamps in a job's lifecycle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JobTimes {
    pub submitted: Timestamp,
    /// When the first shard was assigned.
    pub started: Option<Timestamp>,
    pub ended: Option<Timestamp>,
}

impl JobTimes {
    /// Returns the time from submission to success.
    ///
    /// # Panics
    /// Panics if the job has not succeeded.
    pub fn took_ms(&self) -> u64 {
        self.ended.expect("the job has finished").since(self.submitted).0
    }
}

/// A hub and its agents, which have one CPU each.
#[derive(Debug)]
pub struct Cluster {
    hub: MemoryHub,
    now: Timestamp,
    provider: ProviderId,
    workers: BTreeMap<AgentId, SimulatedAgent>,
    /// When each agent finishes its current shard.
    due: BTreeSet<(Timestamp, AgentId)>,
    /// Agents with unsigned results.
    unsigned: BTreeSet<AgentId>,
    unfinished: BTreeSet<JobId>,
    pub jobs: BTreeMap<JobId, JobTimes>,
    /// Accepted results per project, excluding voided ones.
    pub accepted: BTreeMap<ProjectId, u64>,
    /// Attempts that agents started, whether or not the result was accepted.
    pub attempts_started: u64,
    /// The number of spot checks that each agent has been given.
    pub checks: BTreeMap<AgentId, u64>,
    /// The agents that compute on a GPU.
    gpus: BTreeSet<AgentId>,
    rng: SimRng,
}

impl Cluster {
    pub fn new(seed: u64) -> Cluster {
        let mut hub = setup::hub(seed, &Marked).without_log();
        let provider = hub.provider("provider");
        Cluster {
            hub,
            now: Timestamp(START_MS),
            provider,
            workers: BTreeMap::new(),
            due: BTreeSet::new(),
            unsigned: BTreeSet::new(),
            unfinished: BTreeSet::new(),
            jobs: BTreeMap::new(),
            accepted: BTreeMap::new(),
            attempts_started: 0,
            checks: BTreeMap::new(),
            gpus: BTreeSet::new(),
            rng: SimRng::of(seed, "durations"),
        }
    }

    /// Adds agents as anchors, because agents on probation would get few shards at first.
    pub fn add_agents(&mut self, count: usize, speed: Speed) -> Vec<AgentId> {
        let ids: Vec<AgentId> = (0..count).map(|_| self.hub.agent(self.provider, true, 1)).collect();
        self.workers.extend(ids.iter().map(|id| (*id, SimulatedAgent::new(speed))));
        ids
    }

    pub fn add_provider(&mut self) -> ProviderId {
        self.hub.provider(&format!("provider {}", self.hub.world.head.events))
    }

    /// Adds an agent on probation, which may compute on a GPU.
    pub fn add_agent_of(&mut self, provider: ProviderId, speed: Speed, uses_gpu: bool) -> AgentId {
        let agent = self.hub.enrol(provider, false);
        let mut offer = capabilities();
        if uses_gpu {
            let features = Features::from_iter([Features::adapter(marked::KIND, 1), GpuUse::Used.feature()]);
            offer = Capabilities { gpu: Some("h200".into()), features: Some(features), ..offer };
            self.gpus.insert(agent);
        }
        self.hub.commit_one(joined(agent, 1, 1, offer).into());
        self.workers.insert(agent, SimulatedAgent::new(speed));
        agent
    }

    /// Submits a job with spot checks, whose shards take a CPU `seconds` each by the cost model.
    pub fn submit_checked(&mut self, shards: u64, seconds: u64) -> JobId {
        let submitted = submission(marked::KIND, 1, marked::timed_spec(shards, seconds), Some(Verify::Standard));
        let job = JobId::from_event(self.hub.request(submitted.into()));
        self.start(job)
    }

    /// Disconnects an agent in the middle of its work.
    pub fn remove_agent(&mut self, agent: AgentId) {
        let worker = self.workers.remove(&agent).expect("the agent exists");
        self.due.retain(|(_, id)| *id != agent);
        self.unsigned.remove(&agent);
        let lost = AgentLost { agent, epoch: worker.epoch, reason: LostReason::Disconnected };
        self.hub.step(self.now, vec![lost.into()]);
    }

    /// Adds a project with plenty of credits.
    pub fn add_project(&mut self, weight: u16) -> ProjectId {
        setup::funded_project(&mut self.hub, weight)
    }

    /// Submits an unverified job to `project`, or to the default project if it is `None`.
    pub fn submit(&mut self, project: Option<ProjectId>, shards: u64) -> JobId {
        let mut submitted = submission(marked::KIND, 1, marked::spec(shards), Some(Verify::None));
        submitted.project = project.unwrap_or(PROJECT);
        let job = JobId::from_event(self.hub.request(submitted.into()));
        self.start(job)
    }

    /// Submits a person's job to the default project.
    pub fn submit_as(&mut self, person: &str, priority: u8, shards: u64) -> JobId {
        let submitted =
            JobSubmitted { priority, ..submission(marked::KIND, 1, marked::spec(shards), Some(Verify::None)) };
        let job = JobId::from_event(setup::request_as(&mut self.hub, person, submitted.into()));
        self.start(job)
    }

    /// Returns the number of accepted results of some active jobs.
    pub fn progress(&self, jobs: &[JobId]) -> u64 {
        jobs.iter().map(|job| self.hub.world.jobs[*job].accepted_count).sum()
    }

    fn start(&mut self, job: JobId) -> JobId {
        self.jobs.insert(job, JobTimes { submitted: self.now, started: None, ended: None });
        self.unfinished.insert(job);
        self.hub.run_effect(job);
        job
    }

    /// Advances time until `is_done` returns true.
    ///
    /// # Panics
    /// Panics if that takes more than a day of simulated time.
    pub fn run_until(&mut self, is_done: impl Fn(&Cluster) -> bool) {
        let end = self.now.after(DurationMs(86_400_000));
        while !is_done(self) {
            assert!(self.now < end, "jobs stalled: {:?}", self.unfinished);
            self.tick();
        }
    }

    /// Advances time until all jobs have succeeded.
    pub fn run(&mut self) {
        self.run_until(|cluster| cluster.unfinished.is_empty());
    }

    pub fn now(&self) -> Timestamp {
        self.now
    }

    fn tick(&mut self) {
        self.now = self.now.after(DurationMs(TICK_MS));
        let unsigned = core::mem::take(&mut self.unsigned).into_iter();
        let mut facts: Vec<Fact> = unsigned.map(|agent| self.hub.signature(agent)).collect();
        while let Some((at, agent)) = self.due.first().copied().filter(|(at, _)| *at <= self.now) {
            self.due.remove(&(at, agent));
            let worker = self.workers.get_mut(&agent).expect("only connected agents are due");
            let done = worker.running.take().expect("a due agent is running a shard");
            let results = [(done.shard, marked::result(0))];
            facts.push(received((agent, worker.epoch), (done.job, done.attempt), &results).into());
            self.unsigned.insert(agent);
            self.begin_next(agent, at);
        }
        self.hub.step(self.now, facts);
        self.unfinished.iter().for_each(|job| self.hub.run_effect(*job));
        loop {
            let decisions = self.hub.take_decisions();
            if decisions.is_empty() {
                return self.check_that_no_gpu_waits_for_a_cpu();
            }
            decisions.iter().for_each(|decision| self.follow(decision));
        }
    }

    /// Checks the invariant that a GPU is idle only if every shard that a CPU is working on is on a GPU too.
    fn check_that_no_gpu_waits_for_a_cpu(&self) {
        let scheduler = &self.hub.world.scheduler;
        let Some(idle) = self.gpus.iter().find(|gpu| scheduler.fleet()[**gpu].leases == 0) else { return };
        let work_on = |is_gpu: bool| {
            let grants = scheduler.leases().iter().filter(|(agent, _)| self.gpus.contains(agent) == is_gpu);
            let leases = grants.filter(|(_, grant)| grant.role.is_work()).flat_map(|(_, grant)| grant.leases());
            BTreeSet::from_iter(leases.map(|lease| (lease.job, lease.shard)))
        };
        let only_on_cpus = &work_on(false) - &work_on(true);
        assert!(only_on_cpus.is_empty(), "the GPU of {idle} is idle while CPUs compute {only_on_cpus:?}");
    }

    /// Starts an idle agent's next shard, if any.
    fn begin_next(&mut self, agent: AgentId, at: Timestamp) {
        let Some(worker) = self.workers.get_mut(&agent).filter(|worker| worker.running.is_none()) else { return };
        let Speed::ShardMs(mean) = worker.speed else { return };
        worker.running = worker.tasks.pop_front();
        if worker.running.is_some() {
            self.attempts_started += 1;
            let ms = self.rng.between(mean * (100 - JITTER_PERCENT) / 100, mean * (100 + JITTER_PERCENT) / 100);
            self.due.insert((at.after(DurationMs(ms)), agent));
        }
    }

    fn follow(&mut self, decision: &Event) {
        match decision {
            Event::ShardAssigned(e) => {
                self.jobs.entry(e.job).and_modify(|times| times.started = times.started.or(Some(self.now)));
                if !e.role.is_work() {
                    *self.checks.entry(e.agent).or_default() += e.shards.count();
                }
                let leases = e.shards.iter().map(|shard| LeaseId { job: e.job, shard, attempt: e.attempt });
                if let Some(worker) = self.workers.get_mut(&e.agent) {
                    worker.tasks.extend(leases);
                    self.begin_next(e.agent, self.now);
                }
            }
            // The hub tells agents to cancel these shards.
            Event::LeaseRevoked(LeaseRevoked { agent, job, attempt, shards, .. })
            | Event::LeaseExpired(LeaseExpired { agent, job, attempt, shards }) => {
                let Some(worker) = self.workers.get_mut(agent) else { return };
                let is_over =
                    |lease: &LeaseId| (lease.job, lease.attempt) == (*job, *attempt) && shards.contains(lease.shard);
                worker.tasks.retain(|lease| !is_over(lease));
                if worker.running.take_if(|lease| is_over(lease)).is_some() {
                    self.due.retain(|(_, id)| id != agent);
                    self.begin_next(*agent, self.now);
                }
            }
            Event::ResultAccepted(e) => {
                let project = self.hub.world.jobs.get(e.job).map_or(PROJECT, |job| job.project());
                *self.accepted.entry(project).or_default() += e.shards.count();
            }
            Event::ShardRequeued(e) if e.reason == RequeueReason::Voided => {
                let project = self.hub.world.jobs.get(e.job).map_or(PROJECT, |job| job.project());
                *self.accepted.entry(project).or_default() -= e.shards.count();
            }
            Event::JobSucceeded(e) => {
                self.unfinished.remove(&e.job);
                self.jobs.entry(e.job).and_modify(|times| times.ended = Some(self.now));
            }
            _ => {}
        }
    }
}

/// Returns the optimal makespan for `shards` equal shards on agents with the given speeds.
///
/// # Panics
/// Panics if every agent is silent.
pub fn optimal_makespan_ms(speeds: &[Speed], shards: u64) -> u64 {
    let done_at = |ms: u64| -> u64 {
        let each = speeds.iter().map(|speed| match speed {
            Speed::ShardMs(shard_ms) => ms / shard_ms,
            Speed::Silent => 0,
        });
        each.sum()
    };
    assert!(done_at(u64::MAX / 1_000_000) > 0, "at least one agent must respond");
    let mut too_short = 0;
    let mut enough = 1;
    while done_at(enough) < shards {
        too_short = enough;
        enough *= 2;
    }
    while enough - too_short > 1 {
        let middle = too_short.midpoint(enough);
        if done_at(middle) < shards { too_short = middle } else { enough = middle }
    }
    enough
}
