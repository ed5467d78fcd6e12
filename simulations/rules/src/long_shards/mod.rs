//! Long and large shards among short and small ones: leases across faults, agents that stall, and starvation.
//!
//! Each scenario returns figures together with the bounds that they must keep, so that the tests and the report agree.

mod fleet;
mod report;

pub use report::print_report;

use crate::rng::SimRng;
use fleet::{Fleet, JITTER_PERCENT, MACHINE, Shards};
use forge_event::{AgentId, DurationMs, ProjectId, Resources, Verify};

pub const SIX_HOURS_S: u64 = 6 * 3_600;
/// Verifies half of all shards, so that spot checks compete with other work for reservations.
pub const SPOT_CHECKS: Verify = Verify::Redundant { percent: 50 };

const ONE_CPU: Resources = Resources::one_cpu(0);
const DISCONNECT: DurationMs = DurationMs(60_000);
/// A lease's timeout, as a multiple of the shard's estimate.
const TIMEOUT_FACTOR: u64 = 16;
/// Seconds added to each bound, to allow for queues of prefetched shards, signatures and the like.
const SLACK_S: u64 = 5;

fn seconds(duration: DurationMs) -> u64 {
    duration.0 / 1000
}

/// The outcome of [`run_mixed`].
#[derive(Clone, Copy, Debug)]
pub struct Mixed {
    pub job_count: u64,
    pub succeeded_count: u64,
    pub leader_kill_count: u64,
    pub disconnect_count: u64,
    /// Runs of long shards, including spot checks, whose work was lost or duplicated.
    pub restart_count: u64,
    pub renewals_per_agent_hour: f64,
    /// The longest that any shard waited in an agent's queue.
    pub queue_wait_s_max: u64,
    /// The longest that a short job took.
    pub short_job_s_max: u64,
}

impl Mixed {
    /// Returns whether every job succeeded, no long shard ran twice, and the long shards held up neither the short ones
    /// nor the log.
    pub fn is_within_bounds(&self) -> bool {
        (self.succeeded_count, self.restart_count) == (self.job_count, 0)
            && self.renewals_per_agent_hour <= 5.0
            && self.queue_wait_s_max <= 2 * SLACK_S
            && self.short_job_s_max <= 2 * seconds(DISCONNECT)
    }
}

/// Runs shards of six hours and a stream of jobs with shards of one second, while leaders are killed and agents are cut
/// off for a minute.
pub fn run_mixed(seed: u64, verify: Verify) -> Mixed {
    const AGENT_COUNT: u64 = 4;
    /// The mean time between two events of each type.
    const SHORT_JOB_EVERY_S: u64 = 900;
    const LEADER_KILL_EVERY_S: u64 = 2_400;
    const DISCONNECT_EVERY_S: u64 = 900;

    let mut fleet = Fleet::new(seed, verify);
    let mut rng = SimRng::of(seed, "faults");
    let agents: Vec<AgentId> = (0..AGENT_COUNT).map(|_| fleet.add_agent(false)).collect();
    fleet.tick();
    // Memory limits the long shards to two per agent, so some have to wait, and CPUs are left for the short ones.
    let needs = Resources::one_cpu(MACHINE.memory_bytes * 2 / 5);
    let long = fleet.submit(None, Shards { count: 2 * AGENT_COUNT + 1, seconds: SIX_HOURS_S, needs });
    let began = fleet.now;
    let mut leader_kill_count = 0;
    let mut disconnect_count = 0;
    let mut short_job_at = began;
    let mut is_first_result = true;
    while !fleet.unfinished.is_empty() && seconds(fleet.now.since(began)) < 8 * SIX_HOURS_S {
        let mut is_due = |every_s| fleet.unfinished.contains(&long) && rng.below(every_s) == 0;
        let short_job = is_due(SHORT_JOB_EVERY_S);
        let leader_kill = is_due(LEADER_KILL_EVERY_S);
        let disconnect = is_due(DISCONNECT_EVERY_S);
        // A job also arrives just before each fault, so that short shards are affected too.
        if (short_job || leader_kill || disconnect) && fleet.has_leader() && short_job_at < fleet.now {
            fleet.submit(None, Shards { count: rng.between(1, 20), seconds: 1, needs: ONE_CPU });
            fleet.tick();
            short_job_at = fleet.now;
        }
        if leader_kill {
            fleet.kill_leader(DurationMs(rng.between(1_000, 20_000)));
            leader_kill_count += 1;
        }
        if disconnect {
            fleet.disconnect(*rng.pick(&agents), DISCONNECT);
            disconnect_count += 1;
        }
        // Disconnect all agents right after the long job's first result. That is the worst moment: the result is not
        // signed yet, and is voided if its signature comes too late.
        if fleet.jobs[&long].result_count > 0 && std::mem::take(&mut is_first_result) {
            agents.iter().for_each(|agent| fleet.disconnect(*agent, DISCONNECT));
            disconnect_count += AGENT_COUNT;
        }
        fleet.tick();
    }
    let short_jobs = fleet.jobs.iter().filter(|(id, _)| **id != long).map(|(_, job)| job);
    let agent_hours = (AGENT_COUNT * seconds(fleet.now.since(began))) as f64 / 3_600.0;
    let mixed = Mixed {
        job_count: fleet.jobs.len() as u64,
        succeeded_count: fleet.jobs.values().filter(|job| job.succeeded.is_some()).count() as u64,
        leader_kill_count,
        disconnect_count,
        restart_count: fleet.jobs[&long].run_count - fleet.jobs[&long].result_count,
        renewals_per_agent_hour: fleet.renewal_count as f64 / agent_hours,
        queue_wait_s_max: seconds(fleet.queue_wait_max),
        short_job_s_max: short_jobs
            .filter_map(|job| Some(seconds(job.succeeded?.since(job.submitted))))
            .max()
            .unwrap_or(0),
    };
    fleet.replay();
    mixed
}

/// A wait and its bound.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    /// How long the wait took. `None` if the simulation gave up, which it does at twice the bound.
    pub took_s: Option<u64>,
    pub bound_s: u64,
}

impl Wait {
    pub fn is_within_bounds(&self) -> bool {
        self.took_s.is_some_and(|took_s| took_s <= self.bound_s)
    }
}

/// Jobs of one-CPU shards that arrive whenever the queue gets short, so that no CPU is ever idle for lack of work.
struct Stream {
    project: ProjectId,
    shards: Shards,
}

impl Stream {
    fn new(fleet: &mut Fleet, agent_count: u64, seconds: u64) -> Stream {
        let shards = Shards { count: agent_count * u64::from(MACHINE.cpus), seconds, needs: ONE_CPU };
        Stream { project: fleet.add_project(), shards }
    }

    /// Advances time until `step` returns true, or for at most `limit_s`. Returns the time taken in the former case.
    fn run(&self, fleet: &mut Fleet, limit_s: u64, mut step: impl FnMut(&mut Fleet) -> bool) -> Option<u64> {
        (1..=limit_s).find(|_| {
            while fleet.backlog() < 2 * self.shards.count {
                fleet.submit(Some(self.project), self.shards);
            }
            fleet.tick();
            step(fleet)
        })
    }
}

/// What a stalling agent holds, and how it tries to keep it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stall {
    /// A shard of one CPU, for which a speculative attempt soon finds room.
    OneCpu,
    /// A shard that needs a whole machine, so that no speculative attempt finds room.
    WholeMachine,
    /// Like `WholeMachine`, but the agent leaves just before its lease's timeout is used up, which does not count as
    /// a failed attempt.
    Evasive,
}

/// Returns how long a job of one shard takes on a busy cluster if it goes to an agent that claims progress for ever.
///
/// # Panics
/// If the shard does not go to that agent.
pub fn run_staller(seed: u64, verify: Verify, stall: Stall, shard_s: u64) -> Wait {
    const HONEST_COUNT: u64 = 2;

    let mut fleet = Fleet::new(seed, verify);
    let staller = fleet.add_agent(true);
    let needs = if stall == Stall::OneCpu { ONE_CPU } else { MACHINE };
    let job = fleet.submit(None, Shards { count: 1, seconds: shard_s, needs });
    fleet.victim = Some(job);
    fleet.tick();
    assert!(fleet.held_for(staller, job).is_some(), "the only agent gets the shard");
    for _ in 0..HONEST_COUNT {
        fleet.add_agent(false);
    }

    // The bound is a multiple of the shard's estimated run time. `stalled` is how long the stalling agent can hold the
    // job up. A further 3 are allowed for finding room on an honest agent and running the shard there.
    let stalled = match stall {
        Stall::OneCpu => 4,
        Stall::WholeMachine => TIMEOUT_FACTOR,
        Stall::Evasive => 2 * TIMEOUT_FACTOR,
    };
    // The stalling agent may also be given the spot check, which then has to be run elsewhere.
    let checked = if verify == Verify::None { 0 } else { 8 + 3 + 3 };
    let bound_s = (stalled + 3 + checked) * shard_s;
    let took_s = Stream::new(&mut fleet, HONEST_COUNT, shard_s).run(&mut fleet, 2 * bound_s, |fleet| {
        let is_late = |held| seconds(held) + SLACK_S >= TIMEOUT_FACTOR * shard_s;
        if stall == Stall::Evasive && fleet.held_for(staller, job).is_some_and(is_late) {
            fleet.leave_and_return(staller);
        }
        fleet.jobs[&job].succeeded.is_some()
    });
    Wait { took_s, bound_s }
}

/// Returns how long a shard that needs a whole machine waits to start while shards of `small_s` keep arriving.
pub fn run_whole_machine(seed: u64, verify: Verify, small_s: u64, is_same_project: bool) -> Wait {
    const AGENT_COUNT: u64 = 8;

    let mut fleet = Fleet::new(seed, verify);
    for _ in 0..AGENT_COUNT {
        fleet.add_agent(false);
    }
    // After a few rounds the shards of an agent no longer end together, so it never becomes empty by chance.
    let stream = Stream::new(&mut fleet, AGENT_COUNT, small_s);
    stream.run(&mut fleet, 6 * small_s, |_| false);
    let project = is_same_project.then_some(stream.project);
    let job = fleet.submit(project, Shards { count: 1, seconds: SIX_HOURS_S, needs: MACHINE });

    // The large shard waits for at most two run times of a small shard: one to reach the head of the queue, and one for
    // the shards on some agent to finish.
    let bound_s = 2 * (small_s * (100 + JITTER_PERCENT) / 100) + SLACK_S;
    let took_s = stream.run(&mut fleet, 2 * bound_s, |fleet| fleet.jobs[&job].started.is_some());
    Wait { took_s, bound_s }
}
