//! Machines on demand: two pools with queue delays, measured against an ideal allocator.
//!
//! Every run asserts that no pool exceeds its maximum, that no running machine is cancelled, that each start has runnable
//! work, that all such work finishes, that dead pools leave nothing behind, and that every decision follows from the log.
//! A task that outlasts every machine has to wait with an explanation, instead of being preempted for ever.

mod engine;
mod invariants;
mod report;

pub use report::print_report;

use crate::START_MS;
use crate::rng::SimRng;
use crate::setup;
use engine::{Engine, Site};
use forge_adapters::Registry;
use forge_event::{
    Dependency, JobCancelRequested, JobChange, JobChanged, JobId, JobLimit, JobSubmitted, LeaseId, Requirements,
    Timestamp,
};
use forge_memory_hub::MemoryHub;
use forge_memory_hub::facts::submission;
use forge_projections::Adapters;
use forge_projections::genesis::PROJECT;
use forge_tasks::command;
use serde_json::json;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// The CPUs of every machine. Each task needs one.
const CPUS: u32 = 8;
/// A batch system, and a cluster that starts pods quickly.
const SITES: [Site; 2] = [
    Site { machines_max: 12, delay_s: (30, 150), gpu: None, lifetime_s: None },
    Site { machines_max: 8, delay_s: (10, 30), gpu: None, lifetime_s: None },
];
/// A pool of GPU machines, which no job needs.
const GPU_SITE: Site = Site { machines_max: 4, delay_s: (10, 30), gpu: Some("a100:8"), lifetime_s: None };
/// This pool claims any work, and never delivers a machine.
const HOSTILE_SITE: Site = Site { machines_max: 1000, delay_s: (10 * DAY_S, 10 * DAY_S), gpu: None, lifetime_s: None };
const DAY_S: u64 = 86_400;

/// Jobs of one size that arrive at random.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    pub job_count: u64,
    /// The mean time between two jobs.
    pub interval_s: u64,
    pub task_count: u64,
    /// The mean time of a task. Each takes between half and one and a half times as long.
    pub task_s: u64,
}

/// The time and the machine time that a workload has taken.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    /// The time from the first submission to the last result.
    pub duration_s: f64,
    pub machine_s: f64,
    /// The mean time from a job's submission to its last result.
    pub turnaround_s: f64,
}

impl Figures {
    /// `spans` has the times at which each job was submitted and finished.
    fn of(spans: &[(u64, u64)], machine_s: u64) -> Figures {
        Figures {
            duration_s: spans.iter().map(|(_, end)| *end).max().unwrap_or(0) as f64,
            machine_s: machine_s as f64,
            turnaround_s: spans.iter().map(|(start, end)| end - start).sum::<u64>() as f64 / spans.len() as f64,
        }
    }
}

/// A job of a workload.
#[derive(Clone)]
struct Arrival {
    at_s: u64,
    tasks_s: Vec<u64>,
}

impl Workload {
    fn arrivals(self, seed: u64) -> Vec<Arrival> {
        let mut rng = SimRng::of(seed, "workload");
        let mut arrivals = Vec::new();
        let mut at_s = 0;
        for _ in 0..self.job_count {
            let tasks_s = (0..self.task_count).map(|_| rng.between(self.task_s / 2, self.task_s * 3 / 2)).collect();
            arrivals.push(Arrival { at_s, tasks_s });
            at_s += rng.between(0, 2 * self.interval_s);
        }
        arrivals
    }

    /// Returns the figures of an allocator that requests every machine at the first submission, waits in the same kind of
    /// queue, runs the tasks in order, and pays only for busy CPUs.
    pub fn ideal(self, seed: u64) -> Figures {
        let mut rng = SimRng::of(seed, "ideal delays");
        let mut free_at = BinaryHeap::new();
        for site in SITES {
            for _ in 0..site.machines_max {
                free_at.extend([Reverse(rng.between(site.delay_s.0, site.delay_s.1)); CPUS as usize]);
            }
        }
        let mut spans = Vec::new();
        let mut cpu_s = 0;
        for Arrival { at_s, tasks_s } in self.arrivals(seed) {
            let mut end_s = at_s;
            for task_s in tasks_s {
                let mut cpu = free_at.peek_mut().expect("the sites have CPUs");
                cpu.0 = cpu.0.max(at_s) + task_s;
                end_s = end_s.max(cpu.0);
                cpu_s += task_s;
            }
            spans.push((at_s, end_s));
        }
        Figures::of(&spans, cpu_s / u64::from(CPUS))
    }

    /// Runs the workload on two new pools, which have yet to learn what their machines offer.
    pub fn run(self, seed: u64) -> Figures {
        Simulation::new(seed, &SITES).finish(self.arrivals(seed), 0)
    }

    /// Runs the workload with faulty engines, a hostile pool, a GPU pool, and jobs for which no machine may start.
    pub fn run_with_faults(self, seed: u64) -> Figures {
        let mut simulation = Simulation::new(seed, &[SITES[0], SITES[1], GPU_SITE, HOSTILE_SITE]);
        simulation.engines[..SITES.len()].iter_mut().for_each(|engine| engine.has_faults = true);
        let paused = simulation.submit(job(1_000_000));
        let changes = vec![JobChange::Paused(true)];
        simulation.hub.request(JobChanged { project: PROJECT, job: paused, changes, reason: None }.into());
        simulation
            .submit(JobSubmitted { after: vec![Dependency { job: paused, ..Dependency::default() }], ..job(1000) });
        let requirements = Requirements { cpus: CPUS + 1, ..Requirements::default() };
        simulation.submit(JobSubmitted { requirements, allow_wait: true, ..job(1000) });
        simulation.finish(self.arrivals(seed), 300)
    }
}

/// Runs tasks that outlast every machine of a faulty pool until they wait, and then adds a pool that can finish them.
pub fn run_with_time_limit(seed: u64) {
    /// The tasks have to be waiting after this many lifetimes of a machine.
    const LIFETIMES_MAX: u64 = 20;

    let mut rng = SimRng::of(seed, "time limit");
    let lifetime_s = rng.between(200, 400);
    let mut simulation = Simulation::new(seed, &[Site { lifetime_s: Some(lifetime_s), ..SITES[1] }]);
    simulation.engines[0].has_faults = true;
    // Other work comes first, so that some of the long tasks get only the rest of a machine's life.
    simulation.arrive(vec![lifetime_s * 2 / 3; 20]);
    simulation.run_for(rng.below(lifetime_s));
    let task_count = rng.between(1, 20);
    let long = simulation.arrive((0..task_count).map(|_| rng.between(lifetime_s + 1, 3 * lifetime_s)).collect());
    simulation.run_for(LIFETIMES_MAX / 2 * lifetime_s);
    simulation.engines[0].has_faults = false;
    simulation.run_for(LIFETIMES_MAX / 2 * lifetime_s);
    invariants::assert_outlasting_tasks_wait(&simulation.hub.world, &simulation.engines[0], long, task_count);

    let unlimited = Engine::new(&mut simulation.hub, SITES[0], rng);
    simulation.engines.push(unlimited);
    simulation.finish(Vec::new(), 0);
}

fn job(task_count: usize) -> JobSubmitted {
    let adapter = Registry.newest(command::KIND).expect("the kind is built in");
    let spec = json!({"argv": ["sim"], "each": [{"name": "n", "from": 1, "to": task_count}]});
    let checked = adapter.check_spec(&spec, None).expect("the spec is valid");
    submission(command::KIND, adapter.version(), checked.spec, None)
}

struct Simulation {
    hub: MemoryHub,
    engines: Vec<Engine>,
    /// The jobs of the workload that have unfinished tasks.
    unfinished: BTreeMap<JobId, Arrival>,
    now_s: u64,
    rng: SimRng,
}

impl Simulation {
    fn new(seed: u64, sites: &[Site]) -> Simulation {
        let mut hub = setup::hub(seed, &Registry);
        let mut rng = SimRng::of(seed, "engines");
        let engines = sites.iter().map(|site| Engine::new(&mut hub, *site, rng.fork())).collect();
        Simulation { hub, engines, unfinished: BTreeMap::new(), now_s: 0, rng }
    }

    fn submit(&mut self, job: JobSubmitted) -> JobId {
        let id = JobId::from_event(self.hub.request(job.into()));
        self.hub.run_effect(id);
        id
    }

    /// Submits a job whose tasks take these times.
    fn arrive(&mut self, tasks_s: Vec<u64>) -> JobId {
        let id = self.submit(job(tasks_s.len()));
        self.unfinished.insert(id, Arrival { at_s: self.now_s, tasks_s });
        id
    }

    fn run_for(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.advance(1));
    }

    fn advance(&mut self, seconds: u64) {
        self.now_s += seconds;
        self.hub.step(Timestamp(START_MS + self.now_s * 1000), Vec::new());
        let task_s = |lease: LeaseId| self.unfinished[&lease.job].tasks_s[lease.shard as usize];
        for engine in &mut self.engines {
            engine.tick(&mut self.hub, self.now_s, &task_s);
        }
        self.hub.take_decisions();
    }

    /// Runs jobs until they have finished, and then winds the pools down. `capped_permille` of the jobs have a
    /// `max_concurrency`.
    fn finish(mut self, mut arrivals: Vec<Arrival>, capped_permille: u32) -> Figures {
        arrivals.reverse();
        let mut spans = Vec::new();
        while !arrivals.is_empty() || !self.unfinished.is_empty() {
            assert!(self.now_s < DAY_S, "jobs {:?} are stuck", self.unfinished.keys());
            while let Some(arrival) = arrivals.pop_if(|arrival| arrival.at_s <= self.now_s) {
                let mut job = job(arrival.tasks_s.len());
                if self.rng.chance(capped_permille) {
                    job.limits.set(JobLimit::MaxConcurrency, Some(5));
                }
                let id = self.submit(job);
                self.unfinished.insert(id, arrival);
            }
            self.advance(1);
            self.unfinished.retain(|id, arrival| {
                let is_done = self.hub.world.jobs[*id].accepted_count == arrival.tasks_s.len() as u64;
                if is_done {
                    spans.push((arrival.at_s, self.now_s));
                }
                !is_done
            });
        }
        Figures::of(&spans, self.wind_down())
    }

    /// Kills the pools' loops, checks that nothing is left a day later, and returns the machine time.
    fn wind_down(mut self) -> u64 {
        self.engines.retain(|engine| engine.site.delay_s.0 < DAY_S);
        self.engines.iter_mut().for_each(|engine| engine.next_poll_s = u64::MAX);
        while self.engines.iter().any(|engine| !engine.machines.is_empty()) {
            self.advance(1);
        }
        // This simulation runs no reduce step, so the jobs have to be ended explicitly.
        for job in Vec::from_iter(self.hub.world.jobs.iter().map(|(id, _)| id)) {
            if self.hub.world.jobs[job].ended.is_none() {
                self.hub.request(JobCancelRequested { job, reason: None }.into());
            }
        }
        // Agents outlast their held earnings.
        self.advance(4 * DAY_S);
        invariants::assert_nothing_is_left(&self.hub.world);
        self.hub.replay();
        self.engines.iter().map(|engine| engine.machine_s).sum()
    }
}
