//! How many wrong results get into finished jobs? Agents that cheat in many ways work beside honest ones, under the hub's real rules.
//!
//! Only the replicated state runs: no disk, no network. A shard takes about ten seconds of simulated time.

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
use crate::state_only::{StateOnly, joined, received, submission};
use behaviour::{Answer, Cheats, SMALL_JOB, Task};
use forge_event::*;
use forge_projections::genesis::PROJECT;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Time between two turns. Units: ms.
const TICK_MS: u64 = 1_000;
/// Units: ms.
const SHARD_MS: u64 = 10_000;
/// How long a vanished agent stays away. Units: ms.
const AWAY_MS: u64 = 60_000;
/// After this much simulated time, a job that has not ended hangs. Units: ms.
const TIME_MAX_MS: u64 = 30 * 86_400_000;
/// Honest agents that belong to one provider.
const HONEST_PER_PROVIDER: usize = 4;
const RARE_CLASS: &str = "avx512";

/// Who works, and how much.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub seed: u64,
    pub agents: usize,
    /// Agents of the hub's operator, beside the others.
    pub anchors: usize,
    /// Shards for each agent on average.
    pub shards_per_agent: u64,
    pub bad: Kind,
    pub bad_percent: usize,
    /// Cheats that belong to one provider.
    pub bad_per_provider: usize,
    /// How often a cheat cheats where it could. Units: permille.
    pub cheating_permille: u32,
    /// Whether liars know which of their shards are checks of others. Else they lie in checks too, and are caught twice as fast.
    pub knows_checks: bool,
    /// Whether removed agents return at once under new names. Else honest ones take their places.
    pub returning: bool,
    /// Agents of a class that no anchor has, and that all small jobs need. Every second one cheats.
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
            cheating_permille: 0,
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

/// What came of it.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Outcome {
    /// Shards of jobs that succeeded.
    pub shards: u64,
    /// Those with a wrong result.
    pub wrong: u64,
    /// Wrong results that the hub held possible: the sum of the limits that it stated for the jobs.
    pub stated_wrong_max: f64,
    /// Results that agents computed.
    pub computed: u64,
    /// Those that were checks.
    pub checks: u64,
    /// Results that anchors computed for checks.
    pub checked_by_anchors: u64,
    pub honest: u64,
    pub honest_removed: u64,
    /// Honest agents that had lost all trust at the end or were removed.
    pub honest_distrusted: u64,
    pub bad_removed: u64,
    pub failed_jobs: u64,
    /// Jobs that had not ended after thirty days.
    pub hanging_jobs: u64,
    /// Decisions that were derived again from the log. All are equal.
    pub rederived: u64,
}

impl Outcome {
    /// Share of wrong results in jobs that succeeded.
    pub fn wrong_share(&self) -> f64 {
        self.wrong as f64 / self.shards.max(1) as f64
    }

    /// The limit that the hub stated for it.
    pub fn stated_share(&self) -> f64 {
        self.stated_wrong_max / self.shards.max(1) as f64
    }

    /// Results that were computed beyond one for each shard, as a share of the shards.
    pub fn extra_share(&self) -> f64 {
        self.computed as f64 / self.shards.max(1) as f64 - 1.0
    }
}

#[derive(Debug)]
struct Worker {
    kind: Kind,
    is_anchor: bool,
    epoch: Epoch,
    /// Shards to do; it computes the first one.
    tasks: VecDeque<Task>,
    results: u64,
    is_away: bool,
}

struct Simulation {
    scenario: Scenario,
    hub: StateOnly<Marked>,
    now: Timestamp,
    workers: BTreeMap<AgentId, Worker>,
    /// When agents finish their first task, or return.
    due: BTreeSet<(Timestamp, AgentId)>,
    /// Agents with results that they have not signed.
    unsigned: BTreeSet<AgentId>,
    open_jobs: BTreeSet<JobId>,
    submitted_shards: u64,
    cheats: Cheats,
    rng: SimRng,
    outcome: Outcome,
}

/// Runs a scenario under the hub's rules, and verifies its log.
///
/// # Panics
/// If a decision cannot be derived again.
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
            hub: StateOnly::with_log(scenario.seed, &Marked),
            now: Timestamp(START_MS),
            workers: BTreeMap::new(),
            due: BTreeSet::new(),
            unsigned: BTreeSet::new(),
            open_jobs: BTreeSet::new(),
            submitted_shards: 0,
            cheats: Cheats::new(&scenario),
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

    /// Enrols an agent, and lets it join again with the rare class.
    fn enrol_rare(&mut self, kind: Kind) {
        self.enrol(1, kind, false);
        let (agent, worker) = self.workers.iter_mut().next_back().expect("enrolled just now");
        worker.epoch += 1;
        let mut rejoined = joined(*agent, worker.epoch, 1);
        if let Event::AgentJoined(e) = &mut rejoined {
            e.capabilities.cpu_class = RARE_CLASS.into();
        }
        self.hub.batch(self.now, vec![rejoined.into()]);
    }

    fn enrol(&mut self, count: usize, kind: Kind, is_anchor: bool) {
        let mut provider = None;
        for number in 0..count {
            let provider = match provider {
                Some(provider) if number % self.scenario.agents_per_provider(kind) != 0 || is_anchor => provider,
                _ => *provider.insert(self.hub.provider()),
            };
            let id = self.hub.agent(provider, is_anchor, 1);
            let worker = Worker { kind, is_anchor, epoch: 1, tasks: VecDeque::new(), results: 0, is_away: false };
            self.workers.insert(id, worker);
        }
    }

    fn is_done(&self) -> bool {
        self.submitted_shards >= self.scenario.agents as u64 * self.scenario.shards_per_agent
            && self.open_jobs.is_empty()
    }

    /// Keeps enough work waiting for all agents.
    fn submit_jobs(&mut self) {
        let all = self.scenario.agents as u64 * self.scenario.shards_per_agent;
        let waiting = |hub: &StateOnly<Marked>| hub.world.jobs.load(PROJECT).remaining_count;
        while self.submitted_shards < all && waiting(&self.hub) < 8 * self.scenario.agents as u64 {
            let size = match self.rng.chance(500) {
                true => self.rng.between(SMALL_JOB / 2, SMALL_JOB),
                false => self.rng.between(1_000, 5_000),
            };
            let size = size.min(all - self.submitted_shards);
            let mut submitted = submission(marked::KIND, 1, marked::spec(size), self.scenario.verify);
            submitted.requirements.cpu_class =
                (self.scenario.rare_agents > 0 && size <= SMALL_JOB).then(|| RARE_CLASS.into());
            let job = JobId::from_event(self.hub.request(submitted.into()));
            self.hub.run_effect(job);
            self.open_jobs.insert(job);
            self.submitted_shards += size;
        }
    }

    fn tick(&mut self) {
        self.now = self.now.after(DurationMs(TICK_MS));
        let mut facts = self.signatures();
        facts.extend(self.answers());
        self.hub.batch(self.now, facts);
        self.open_jobs.iter().for_each(|job| self.hub.run_effect(*job));
        loop {
            let decisions = self.hub.take_decisions();
            if decisions.is_empty() {
                return;
            }
            decisions.iter().for_each(|decision| self.follow(decision));
        }
    }

    /// Agents sign what they gave in the last turn.
    fn signatures(&mut self) -> Vec<Fact> {
        core::mem::take(&mut self.unsigned).into_iter().map(|agent| self.hub.signature(agent)).collect()
    }

    /// What agents finish until now.
    fn answers(&mut self) -> Vec<Fact> {
        let (mut facts, mut results) = (Vec::new(), Vec::new());
        while let Some((at, agent)) = self.due.first().copied().filter(|(at, _)| *at <= self.now) {
            self.due.remove(&(at, agent));
            let worker = self.workers.get_mut(&agent).expect("agents stay known");
            if std::mem::take(&mut worker.is_away) {
                worker.epoch += 1;
                facts.push(joined(agent, worker.epoch, 1).into());
                continue;
            }
            let Some(task) = worker.tasks.pop_front() else { continue };
            let Task { job, attempt, shard, .. } = task;
            let epoch = worker.epoch;
            match self.cheats.answer(worker.kind, &task, worker.results) {
                Answer::Right => results.push((agent, task, 0)),
                Answer::Wrong(mark) => results.push((agent, task, mark)),
                Answer::Nothing => {}
                Answer::Failed => {
                    let (shards, code) = (Runs::one(shard), "crashed".into());
                    facts.push(ShardReportedFailed { job, agent, epoch, attempt, shards, code }.into());
                }
                Answer::Leaves => {
                    facts.push(AgentLost { agent, epoch, reason: LostReason::Disconnected }.into());
                    worker.is_away = true;
                    worker.tasks.clear();
                    self.due.insert((self.now.after(DurationMs(AWAY_MS)), agent));
                    continue;
                }
            }
            worker.results += 1;
            self.outcome.computed += 1;
            self.outcome.checks += u64::from(task.is_check);
            self.outcome.checked_by_anchors += u64::from(worker.is_anchor && task.is_check);
            self.begin_task(agent, at);
        }
        results.sort_unstable();
        let groups = results
            .chunk_by(|(a, first, _), (b, next, _)| (a, first.job, first.attempt) == (b, next.job, next.attempt));
        facts.extend(groups.map(|group| self.received(group)));
        self.unsigned.extend(results.iter().map(|(agent, ..)| *agent));
        facts
    }

    /// Results of one agent for attempts with the same number at one job.
    fn received(&self, group: &[(AgentId, Task, u64)]) -> Fact {
        let (agent, Task { job, attempt, .. }, _) = group[0];
        let results: Vec<_> = group.iter().map(|(_, task, mark)| (task.shard, marked::result(*mark))).collect();
        received((agent, self.workers[&agent].epoch), (job, attempt), &results).into()
    }

    /// An idle agent begins its next task, if it has one.
    fn begin_task(&mut self, agent: AgentId, at: Timestamp) {
        let worker = self.workers.get_mut(&agent).expect("agents stay known");
        let leases = self.hub.world.scheduler.leases();
        let is_leased =
            |task: &Task| leases.holds(agent, LeaseId { job: task.job, shard: task.shard, attempt: task.attempt });
        while worker.tasks.front().is_some_and(|task| !is_leased(task)) {
            worker.tasks.pop_front();
        }
        let Some(task) = worker.tasks.front() else { return };
        let ms = self.rng.between(SHARD_MS * 4 / 5, SHARD_MS * 6 / 5);
        let ms = match worker.kind {
            Kind::Slow => ms * 10,
            // A lease of a known job lasts sixteen times as long as its shards take.
            Kind::Delayer if task.is_check => ms * 12,
            _ => ms,
        };
        self.due.insert((at.after(DurationMs(ms)), agent));
    }

    fn follow(&mut self, decision: &Event) {
        match decision {
            Event::ShardAssigned(e) => {
                let shard_count = self.hub.world.jobs.get(e.job).map_or(0, |job| job.shard_count);
                let (job, attempt, is_check) = (e.job, e.attempt, !e.role.is_work());
                let tasks = e.shards.iter().map(|shard| Task { job, attempt, shard, shard_count, is_check });
                let worker = self.workers.get_mut(&e.agent).expect("agents stay known");
                let is_idle = worker.tasks.is_empty();
                worker.tasks.extend(tasks);
                if is_idle {
                    self.begin_task(e.agent, self.now);
                }
            }
            Event::AgentRemoved(e) => {
                let Worker { kind, .. } = self.workers[&e.agent];
                self.outcome.honest_removed += u64::from(kind.is_honest());
                self.outcome.bad_removed += u64::from(!kind.is_honest());
                self.enrol(1, if self.scenario.returning { kind } else { Kind::Honest }, false);
            }
            Event::JobSucceeded(e) => {
                self.open_jobs.remove(&e.job);
                let job = self.hub.world.jobs.get(e.job).expect("it succeeded just now");
                let document = job.result.as_ref().and_then(|result| result.document.as_deref());
                self.outcome.wrong += marked::read_count(document.expect("small documents are in the state"));
                self.outcome.shards += job.shard_count;
                let (_, limit) = self.hub.world.verification.of_job(e.job).assurance(job);
                let limit: f64 = limit.parse().expect("a limit is a number");
                self.outcome.stated_wrong_max += limit * job.shard_count as f64;
            }
            Event::JobFailed(e) => {
                self.open_jobs.remove(&e.job);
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
        self.outcome.hanging_jobs = self.open_jobs.len() as u64;
        Outcome { rederived: self.hub.replay(), ..self.outcome }
    }
}
