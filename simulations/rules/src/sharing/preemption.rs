//! Three projects with several people each compete for a few machines, with tasks that take up to days.
//!
//! Jobs arrive during the first hours, and most have more tasks than can ever run. So demand changes at first, and is
//! steady afterwards. These invariants are checked after every step:
//!
//! * A task is stopped only for a job that has waited for as long as the setting says, and whose owner is below their
//!   share. Nobody is pushed below their share. Agents that cannot stop a single task are left alone.
//! * When the last victim on an agent has ended, the jobs for which they were stopped have started there.
//! * If nothing is being stopped, then the rules allow no set of tasks to be stopped for a job that is overdue.
//! * There is no cycle: a task that has started after a job became overdue is never stopped for that job.
//! * A stopped task runs again, although it has no retries, however often it is stopped.

use super::Task;
use super::fleet::{self, Fleet, Running};
use super::shares::{EPSILON, Person, Shares};
use crate::rng::SimRng;
use crate::{START_MS, run_on_threads, setup};
use forge_adapters::Registry;
use forge_event::{AgentId, DurationMs, Event, JobId, SchedulingChanged, Timestamp, codec};
use forge_projections::explain::{self, Audience};
use forge_projections::{RecordedBatch, World};
use std::collections::{BTreeMap, BTreeSet};

const NAMES: [&str; 4] = ["ada", "bob", "cem", "dia"];
const HOUR_S: u64 = 3600;
/// Jobs arrive until this time.
const ARRIVALS_END_S: u64 = 6 * HOUR_S;
const END_S: u64 = 48 * HOUR_S;
/// One in this many assignments is explained afterwards.
const EXPLAINED_ONE_IN: u64 = 40;

/// What one run has counted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Run {
    pub preempted_count: u64,
    pub explained_count: u64,
}

struct Simulation {
    seed: u64,
    fleet: Fleet,
    after: Option<DurationMs>,
    owners: BTreeMap<JobId, Person>,
    /// An agent that lacks the optional feature of stopping a task, if there is one.
    unstoppable: Option<AgentId>,
    /// For each agent, the jobs for which tasks have been stopped there, and which have not started there since.
    promised: BTreeSet<(AgentId, JobId)>,
    run: Run,
}

/// Runs one seed. One seed in ten has preemption turned off.
///
/// # Panics
/// If an invariant is violated.
pub fn run(seed: u64) -> Run {
    let mut rng = SimRng::of(seed, "preemption");
    let mut hub = fleet::hub(seed);
    let projects = Vec::from_iter((0..3).map(|_| setup::funded_project(&mut hub, rng.between(1, 3) as u16)));
    let after = if seed.is_multiple_of(10) { None } else { Some(DurationMs(rng.between(0, 30) * 60_000)) };
    hub.request(SchedulingChanged { preempt_after: after }.into());
    let mut fleet = Fleet::new(hub, projects.clone());
    for _ in 0..rng.between(3, 6) {
        fleet.add_machine(*rng.pick(&[4, 8, 16]), true);
    }
    let unstoppable = if rng.chance(300) { Some(fleet.add_machine(8, false)) } else { None };

    let mut arrivals = Vec::new();
    for project in projects {
        for name in &NAMES[..rng.between(2, 4) as usize] {
            let run_s = *rng.pick(&[HOUR_S, 3 * HOUR_S, 10 * HOUR_S, 200 * HOUR_S]) + rng.below(HOUR_S);
            let task = Task { cpus: *rng.pick(&[1, 1, 1, 2, 4]), limit_s: 2 * run_s, run_s };
            let count = if rng.chance(250) && run_s < 5 * HOUR_S { rng.between(1, 3) } else { 10_000 };
            arrivals.push((time(rng.below(ARRIVALS_END_S)), (project, *name), task, count));
        }
    }
    arrivals.sort_by_key(|(at, ..)| std::cmp::Reverse(*at));

    let (owners, promised, run) = Default::default();
    let mut simulation = Simulation { seed, fleet, after, owners, unstoppable, promised, run };
    while let Some(now) = simulation.fleet.next_time().into_iter().chain(arrivals.last().map(|(at, ..)| *at)).min()
        && now < time(END_S)
    {
        simulation.fleet.step(now);
        simulation.check_step();
        if let Some((_, person, task, count)) = arrivals.pop_if(|(at, ..)| *at <= now) {
            let job = simulation.fleet.submit_as(person, task, count);
            simulation.owners.insert(job, person);
            simulation.check_step();
        }
    }
    simulation.explain_assignments(&mut rng);
    simulation.run
}

fn time(seconds: u64) -> Timestamp {
    Timestamp(START_MS + seconds * 1000)
}

impl Simulation {
    /// Lets the machines act on the hub's decisions, and checks them.
    fn check_step(&mut self) {
        let Simulation { seed, after, unstoppable, ref owners, ref mut promised, ref mut run, .. } = *self;
        let world = &self.fleet.hub.world;
        assert!(world.scheduler.has_current_claims(&world.jobs), "seed {seed}: the totals for fair shares are stale");
        let now = world.at;
        self.fleet.receive(|fleet, event| match event {
            Event::ShardAssigned(e) => _ = promised.remove(&(e.agent, e.job)),
            Event::PreemptionOrdered(e) => {
                let waited = now.since(fleet.waiting_since[&e.for_job]);
                assert!(after.is_some_and(|after| waited >= after), "seed {seed}: {e:?} after only {waited:?}");
                let lead = fleet.running[&e.lease()].started.since(fleet.waiting_since[&e.for_job]);
                assert!(Some(lead) <= after, "seed {seed}: {e:?} stops a task that started when the job was overdue");
                assert_ne!(Some(e.agent), unstoppable, "seed {seed}: the agent cannot stop a task");
                let shares = Shares::of(fleet, owners);
                let is_allowed = shares.may_take(fleet.tasks[&e.job].cpus.into(), owners[&e.job], owners[&e.for_job]);
                assert!(is_allowed, "seed {seed}: {e:?} is unfair, with {shares:#?}");
                promised.insert((e.agent, e.for_job));
                run.preempted_count += 1;
            }
            _ => {}
        });

        let stopping = self.fleet.running.values().filter(|running| running.stopped_for.is_some());
        let clearing = BTreeSet::from_iter(stopping.map(|running| running.agent));
        // A job needs no room any more if all of its tasks have started elsewhere meanwhile.
        self.promised.retain(|(_, job)| self.fleet.waiting().any(|(waiting, _)| waiting == *job));
        let broken = self.promised.iter().find(|(agent, _)| !clearing.contains(agent));
        assert_eq!(broken, None, "seed {seed}: tasks were stopped for a job that has not started in their place");
        if clearing.is_empty() {
            self.check_nobody_is_kept_waiting();
        }
    }

    fn check_nobody_is_kept_waiting(&self) {
        let Some(after) = self.after else { return };
        let fleet = &self.fleet;
        let shares = Shares::of(fleet, &self.owners);
        for (job, _) in fleet.waiting().filter(|(job, _)| fleet.hub.world.at.since(fleet.waiting_since[job]) >= after) {
            for &agent in fleet.machines.keys().filter(|agent| Some(**agent) != self.unstoppable) {
                let lacking = f64::from(fleet.tasks[&job].cpus) - f64::from(fleet.free_cpus(agent));
                let overdue_at = fleet.waiting_since[&job].after(after);
                let on_agent = fleet.running.iter().filter(|(_, it)| it.agent == agent && it.started <= overdue_at);
                let tasks = Vec::from_iter(on_agent.map(|(lease, running)| (self.owners[&lease.job], running)));
                assert!(
                    lacking <= 0.0 || !can_free(lacking, &tasks, self.owners[&job], &shares),
                    "seed {}: {job} is kept waiting, although room could be made on {agent}: {shares:?}. {:?}",
                    self.seed,
                    explain::Explainer(&fleet.hub.world).job(job, Audience::Client).map(|why| why.headline)
                );
            }
        }
    }

    /// Replays the log, and checks that the explanations of some assignments name the agents that the log names.
    fn explain_assignments(&mut self, rng: &mut SimRng) {
        let mut world = World::default();
        for batch in &self.fleet.log {
            for (index, event) in batch.events() {
                let Event::ShardAssigned(assigned) = event else { continue };
                if rng.below(EXPLAINED_ONE_IN) != 0 {
                    continue;
                }
                let found = explain::assignment(&world, (batch, index), (Audience::Operator, None), &Registry);
                let found = found.unwrap_or_else(|error| panic!("seed {}, event {index}: {error}", self.seed));
                // This list comes from the scheduler's placement, and not from the event.
                assert_eq!(found.compared[0].id, Some(assigned.agent), "seed {}: {found:?}", self.seed);
                let other_count: u64 = found.others.iter().map(|(_, count)| count).sum();
                let agent_count = found.compared.len() as u64 + other_count;
                assert_eq!(agent_count, world.agents.iter().count() as u64, "seed {}: {found:?}", self.seed);
                self.run.explained_count += 1;
            }
            world.fold(RecordedBatch::new(batch, &codec::encode_batch(batch)), &Registry).expect("the log is valid");
        }
    }
}

/// Returns whether some of `tasks` may be stopped for `claimant`, and would free `cpus`. It tries every set.
fn can_free(cpus: f64, tasks: &[(Person, &Running)], claimant: Person, shares: &Shares) -> bool {
    cpus < EPSILON
        || tasks.iter().enumerate().any(|(position, (owner, running))| {
            let size = f64::from(running.task.cpus);
            shares.may_take(size, *owner, claimant) && {
                let mut shares = shares.clone();
                shares.change(*owner, |account| account.held -= size);
                // A project holds no less when CPUs pass from one of its people to another.
                if owner.0 == claimant.0 {
                    shares.projects.entry(owner.0).or_default().held += size;
                }
                can_free(cpus - size, &tasks[position + 1..], claimant, &shares)
            }
        })
}

/// Prints the totals of these many seeds. Returns whether they have exercised preemption at all.
pub fn print_report(seed_count: u64, threads: usize) -> bool {
    let seeds = Vec::from_iter(1..=seed_count);
    let runs = run_on_threads(&seeds, threads, run);
    let sum = |of: fn(&Run) -> u64| runs.iter().map(of).sum::<u64>();
    println!("In {seed_count} seeds, every invariant has held.");
    println!("* tasks preempted: {}", sum(|run| run.preempted_count));
    println!("* assignments explained, each with the agent in the log: {}", sum(|run| run.explained_count));
    sum(|run| run.preempted_count) > 0
}
