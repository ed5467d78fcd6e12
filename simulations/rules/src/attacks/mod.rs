//! Measures how many wrong results reach completed jobs when dishonest agents work alongside honest ones.
//!
//! Runs the production rules on the replicated state alone. A shard takes about ten seconds of simulated time.

mod behaviour;
mod chart;
mod duplication;
mod report;

pub use behaviour::Kind;
pub use chart::chart;
pub use duplication::run_with_duplication;
pub use report::{Cell, Row, worst_cell};

use crate::START_MS;
use crate::marked::{self, Marked};
use crate::rng::SimRng;
use crate::setup;
use behaviour::{Adversary, Assignment, Response, SMALL_JOB};
use forge_event::{
    AgentId, AgentLost, Capabilities, DurationMs, Epoch, Event, Fact, FailureCode, JobId, LeaseId, LostReason, Runs,
    ShardReportedFailed, Timestamp, TrustLevel, Verify,
};
use forge_memory_hub::MemoryHub;
use forge_memory_hub::facts::{capabilities, joined, received, submission};
use forge_projections::genesis::PROJECT;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Time between two event batches.
const TICK_MS: u64 = 1_000;
/// Mean shard duration.
const SHARD_MS: u64 = 10_000;
/// How long a disconnected agent stays offline.
const AWAY_MS: u64 = 60_000;
/// A job that has not finished after this much simulated time counts as stalled.
const TIME_MAX_MS: u64 = 30 * 86_400_000;
/// Number of honest agents per provider.
const HONEST_PER_PROVIDER: usize = 4;
const RARE_CLASS: &str = "avx512";

/// The fleet and workload of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub seed: u64,
    pub agents: usize,
    /// Number of anchors, in addition to `agents`.
    pub anchors: usize,
    /// Mean number of shards per agent.
    pub shards_per_agent: u64,
    pub bad: Kind,
    pub bad_percent: usize,
    /// Number of dishonest agents per provider.
    pub bad_per_provider: usize,
    /// Probability that a dishonest agent falsifies a result when it has the opportunity.
    pub attack_permille: u32,
    /// Whether dishonest agents can recognise spot checks. If not, they falsify those too and get caught sooner.
    pub knows_checks: bool,
    /// Whether removed agents immediately re-enrol under a new identity. If not, honest agents replace them.
    pub returning: bool,
    /// Number of agents with a CPU class that no anchor has and all small jobs require. Every other one is dishonest.
    pub rare_agents: usize,
    pub verify: Option<Verify>,
}

impl Default for Scenario {
    /// 1,000 honest agents with 800 shards each.
    fn default() -> Scenario {
        Scenario {
            seed: 1,
            agents: 1_000,
            anchors: 10,
            shards_per_agent: 800,
            bad: Kind::Honest,
            bad_percent: 0,
            bad_per_provider: HONEST_PER_PROVIDER,
            attack_permille: 0,
            knows_checks: true,
            returning: false,
            rare_agents: 0,
            verify: None,
        }
    }
}

impl Scenario {
    fn agents_per_provider(&self, kind: Kind) -> usize {
        if kind.is_honest() { HONEST_PER_PROVIDER } else { self.bad_per_provider }
    }
}

/// The results of a simulation.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Outcome {
    /// Total shards in successful jobs.
    pub shards: u64,
    /// The number of shards in successful jobs that have a wrong result.
    pub wrong: u64,
    /// Upper bound on `wrong`, summed from the bounds that the hub reported for each job.
    pub reported_wrong_max: f64,
    /// Total attempts that agents computed.
    pub computed: u64,
    /// The number of computed attempts that were spot checks.
    pub checks: u64,
    /// Spot checks computed by anchors.
    pub checked_by_anchors: u64,
    pub honest: u64,
    pub honest_removed: u64,
    /// Honest agents that ended up quarantined or removed.
    pub honest_distrusted: u64,
    pub bad_removed: u64,
    /// The micro-credits that the providers of dishonest agents have earned and not forfeited.
    pub bad_earnings: u128,
    pub failed_jobs: u64,
    /// Jobs that had not finished after 30 days.
    pub stalled_jobs: u64,
    /// Decisions that were re-derived from the log and matched it.
    pub rederived: u64,
}

impl Outcome {
    /// Returns the fraction of wrong results in successful jobs.
    pub fn wrong_share(&self) -> f64 {
        self.wrong as f64 / self.shards.max(1) as f64
    }

    /// Returns the hub's reported upper bound on [`Outcome::wrong_share`].
    pub fn reported_bound(&self) -> f64 {
        self.reported_wrong_max / self.shards.max(1) as f64
    }

    /// Returns the redundant work as a fraction of the shard count.
    pub fn extra_share(&self) -> f64 {
        self.computed as f64 / self.shards.max(1) as f64 - 1.0
    }
}

#[derive(Debug)]
struct SimulatedAgent {
    kind: Kind,
    is_anchor: bool,
    epoch: Epoch,
    /// Assigned shards. The first one is running.
    assignments: VecDeque<Assignment>,
    results: u64,
    is_away: bool,
}

struct Simulation {
    scenario: Scenario,
    hub: MemoryHub,
    now: Timestamp,
    workers: BTreeMap<AgentId, SimulatedAgent>,
    /// When each agent finishes its current assignment or reconnects.
    due: BTreeSet<(Timestamp, AgentId)>,
    /// Agents with unsigned results.
    unsigned: BTreeSet<AgentId>,
    unfinished_jobs: BTreeSet<JobId>,
    submitted_shards: u64,
    adversary: Adversary,
    rng: SimRng,
    outcome: Outcome,
}

/// Runs a scenario under the hub's rules, and verifies its log.
///
/// # Panics
/// Panics if a re-derived decision differs from the log.
pub fn run(scenario: Scenario) -> Outcome {
    let mut simulation = Simulation::new(scenario);
    let end = Timestamp(START_MS + TIME_MAX_MS);
    while !simulation.is_done() && simulation.now < end {
        simulation.submit_jobs();
        simulation.tick();
    }
    simulation.finish()
}

impl Simulation {
    fn new(scenario: Scenario) -> Simulation {
        let mut simulation = Simulation {
            scenario,
            hub: setup::hub(scenario.seed, &Marked),
            now: Timestamp(START_MS),
            workers: BTreeMap::new(),
            due: BTreeSet::new(),
            unsigned: BTreeSet::new(),
            unfinished_jobs: BTreeSet::new(),
            submitted_shards: 0,
            adversary: Adversary::new(&scenario),
            rng: SimRng::of(scenario.seed, "jobs and agents"),
            outcome: Outcome::default(),
        };
        let bad_count = scenario.agents * scenario.bad_percent / 100;
        simulation.enrol(scenario.anchors, Kind::Honest, true);
        simulation.enrol(bad_count, scenario.bad, false);
        simulation.enrol(scenario.agents - bad_count, Kind::Honest, false);
        for kind in [Kind::Honest, scenario.bad].into_iter().cycle().take(scenario.rare_agents) {
            simulation.enrol_rare(kind);
        }
        simulation
    }

    /// Enrols an agent and reconnects it with the rare CPU class.
    fn enrol_rare(&mut self, kind: Kind) {
        self.enrol(1, kind, false);
        let (agent, worker) = self.workers.iter_mut().next_back().expect("agent was just enrolled");
        worker.epoch += 1;
        let rare = Capabilities { cpu_class: RARE_CLASS.into(), ..capabilities() };
        let rejoined = joined(*agent, worker.epoch, 1, rare);
        self.hub.step(self.now, vec![rejoined.into()]);
    }

    fn enrol(&mut self, count: usize, kind: Kind, is_anchor: bool) {
        let mut provider = None;
        for number in 0..count {
            let provider = match provider {
                Some(provider) if number % self.scenario.agents_per_provider(kind) != 0 || is_anchor => provider,
                _ => *provider.insert(self.hub.provider("provider")),
            };
            let id = self.hub.agent(provider, is_anchor, 1);
            let worker =
                SimulatedAgent { kind, is_anchor, epoch: 1, assignments: VecDeque::new(), results: 0, is_away: false };
            self.workers.insert(id, worker);
        }
    }

    fn is_done(&self) -> bool {
        self.submitted_shards >= self.scenario.agents as u64 * self.scenario.shards_per_agent
            && self.unfinished_jobs.is_empty()
    }

    /// Submits jobs until there is enough queued work for all agents.
    fn submit_jobs(&mut self) {
        let all = self.scenario.agents as u64 * self.scenario.shards_per_agent;
        let waiting = |hub: &MemoryHub| hub.world.jobs.load(PROJECT).remaining_count;
        while self.submitted_shards < all && waiting(&self.hub) < 8 * self.scenario.agents as u64 {
            let size = if self.rng.chance(500) {
                self.rng.between(SMALL_JOB / 2, SMALL_JOB)
            } else {
                self.rng.between(1_000, 5_000)
            };
            let size = size.min(all - self.submitted_shards);
            let mut submitted = submission(marked::KIND, 1, marked::spec(size), self.scenario.verify);
            if self.scenario.rare_agents > 0 && size <= SMALL_JOB {
                submitted.requirements.cpu_class = Some(RARE_CLASS.into());
            }
            let job = JobId::from_event(self.hub.request(submitted.into()));
            self.hub.run_effect(job);
            self.unfinished_jobs.insert(job);
            self.submitted_shards += size;
        }
    }

    fn tick(&mut self) {
        self.now = self.now.after(DurationMs(TICK_MS));
        let mut facts = self.signatures();
        facts.extend(self.responses());
        self.hub.step(self.now, facts);
        self.unfinished_jobs.iter().for_each(|job| self.hub.run_effect(*job));
        loop {
            let decisions = self.hub.take_decisions();
            if decisions.is_empty() {
                return;
            }
            decisions.iter().for_each(|decision| self.follow(decision));
        }
    }

    /// Returns the agents' signatures for the results of the previous batch.
    fn signatures(&mut self) -> Vec<Fact> {
        core::mem::take(&mut self.unsigned).into_iter().map(|agent| self.hub.signature(agent)).collect()
    }

    /// Collects the responses that are due by now.
    fn responses(&mut self) -> Vec<Fact> {
        let mut facts = Vec::new();
        let mut results = Vec::new();
        while let Some((at, agent)) = self.due.first().copied().filter(|(at, _)| *at <= self.now) {
            self.due.remove(&(at, agent));
            let worker = self.workers.get_mut(&agent).expect("workers are never dropped");
            if std::mem::take(&mut worker.is_away) {
                worker.epoch += 1;
                facts.push(joined(agent, worker.epoch, 1, capabilities()).into());
                continue;
            }
            let Some(assignment) = worker.assignments.pop_front() else { continue };
            let Assignment { job, attempt, shard, .. } = assignment;
            let epoch = worker.epoch;
            match self.adversary.respond(worker.kind, &assignment, worker.results) {
                Response::Correct => results.push((agent, assignment, 0)),
                Response::Wrong(mark) => results.push((agent, assignment, mark)),
                Response::Nothing => {}
                Response::Failed => {
                    let shards = Runs::one(shard);
                    let code = FailureCode::Crashed;
                    facts.push(
                        ShardReportedFailed { job, agent, epoch, attempt, shards, code, never_started: false }.into(),
                    );
                }
                Response::Leaves => {
                    facts.push(AgentLost { agent, epoch, reason: LostReason::Disconnected }.into());
                    worker.is_away = true;
                    worker.assignments.clear();
                    self.due.insert((self.now.after(DurationMs(AWAY_MS)), agent));
                    continue;
                }
            }
            worker.results += 1;
            self.outcome.computed += 1;
            self.outcome.checks += u64::from(assignment.is_check);
            self.outcome.checked_by_anchors += u64::from(worker.is_anchor && assignment.is_check);
            self.begin_task(agent, at);
        }
        results.sort_unstable();
        let groups = results
            .chunk_by(|(a, first, _), (b, next, _)| (a, first.job, first.attempt) == (b, next.job, next.attempt));
        facts.extend(groups.map(|group| self.received(group)));
        self.unsigned.extend(results.iter().map(|(agent, ..)| *agent));
        facts
    }

    /// Builds one fact from an agent's results for the same job and attempt number.
    fn received(&self, group: &[(AgentId, Assignment, u64)]) -> Fact {
        let (agent, Assignment { job, attempt, .. }, _) = group[0];
        let results: Vec<_> =
            group.iter().map(|(_, assignment, mark)| (assignment.shard, marked::result(*mark))).collect();
        received((agent, self.workers[&agent].epoch), (job, attempt), &results).into()
    }

    /// Starts an idle agent's next assignment, if any.
    fn begin_task(&mut self, agent: AgentId, at: Timestamp) {
        let worker = self.workers.get_mut(&agent).expect("workers are never dropped");
        let leases = self.hub.world.scheduler.leases();
        let is_leased = |assignment: &Assignment| {
            leases.holds(agent, LeaseId { job: assignment.job, shard: assignment.shard, attempt: assignment.attempt })
        };
        while worker.assignments.front().is_some_and(|assignment| !is_leased(assignment)) {
            worker.assignments.pop_front();
        }
        let Some(assignment) = worker.assignments.front() else { return };
        let ms = self.rng.between(SHARD_MS * 4 / 5, SHARD_MS * 6 / 5);
        let ms = match worker.kind {
            Kind::Slow => ms * 10,
            // A lease lasts 16 times a shard's usual duration. Taking 12 times as long delays the check without losing
            // the lease.
            Kind::DelaysChecks if assignment.is_check => ms * 12,
            _ => ms,
        };
        self.due.insert((at.after(DurationMs(ms)), agent));
    }

    fn follow(&mut self, decision: &Event) {
        match decision {
            Event::ShardAssigned(e) => {
                let shard_count = self.hub.world.jobs.get(e.job).map_or(0, |job| job.shard_count);
                let job = e.job;
                let attempt = e.attempt;
                let is_check = !e.role.is_work();
                let assignments =
                    e.shards.iter().map(|shard| Assignment { job, attempt, shard, shard_count, is_check });
                let worker = self.workers.get_mut(&e.agent).expect("workers are never dropped");
                let is_idle = worker.assignments.is_empty();
                worker.assignments.extend(assignments);
                if is_idle {
                    self.begin_task(e.agent, self.now);
                }
            }
            Event::AgentRemoved(e) => {
                let SimulatedAgent { kind, .. } = self.workers[&e.agent];
                self.outcome.honest_removed += u64::from(kind.is_honest());
                self.outcome.bad_removed += u64::from(!kind.is_honest());
                self.enrol(1, if self.scenario.returning { kind } else { Kind::Honest }, false);
            }
            Event::JobSucceeded(e) => {
                self.unfinished_jobs.remove(&e.job);
                let job = self.hub.world.jobs.get(e.job).expect("job just succeeded");
                let document = job.result.as_ref().and_then(|result| result.document.as_deref());
                self.outcome.wrong += marked::read_count(document.expect("small documents are in the state"));
                self.outcome.shards += job.shard_count;
                let (_, limit) = self.hub.world.verification.of_job(e.job).assurance(job);
                let limit: f64 = limit.parse().expect("the bound is numeric");
                self.outcome.reported_wrong_max += limit * job.shard_count as f64;
            }
            Event::JobFailed(e) => {
                self.unfinished_jobs.remove(&e.job);
                self.outcome.failed_jobs += 1;
            }
            _ => {}
        }
    }

    fn finish(mut self) -> Outcome {
        let honest = self.workers.iter().filter(|(_, worker)| worker.kind.is_honest() && !worker.is_anchor);
        let distrusted = honest.clone().filter(|(id, _)| {
            matches!(
                self.hub.world.verification.trust()[**id].trust_level,
                TrustLevel::Quarantined | TrustLevel::Removed
            )
        });
        self.outcome.honest_distrusted = distrusted.count() as u64;
        self.outcome.honest = honest.count() as u64;
        self.outcome.stalled_jobs = self.unfinished_jobs.len() as u64;
        let bad = self.workers.iter().filter(|(_, worker)| !worker.kind.is_honest());
        let bad_providers = BTreeSet::from_iter(bad.map(|(id, _)| self.hub.world.agents[*id].provider));
        let earnings = bad_providers.into_iter().map(|provider| self.hub.world.ledger.earnings(provider));
        self.outcome.bad_earnings = earnings.map(|earnings| earnings.earned - earnings.forfeited).sum();
        Outcome { rederived: self.hub.replay(), ..self.outcome }
    }
}
