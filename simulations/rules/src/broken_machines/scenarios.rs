//! The rows of the fleet matrix that span several jobs. Most of them check that a healthy machine is not punished.

use super::fleet::{Fleet, submission_of};
use super::machine::Machine;
use super::{Breakage, Case, Mode, Program};
use crate::rng::SimRng;
use forge_event::{AgentId, AgentLost, DurationMs, JobId, LostReason};

/// The most tasks that [`many_submissions`] may lose, for machines with 1 and with 4 CPUs.
const SUBMISSIONS_LOST_MAX: [u64; 2] = [9, 24];

/// What a scenario has measured, and the most that is acceptable.
#[derive(Clone, Copy, Debug)]
pub struct Measure {
    pub scenario: &'static str,
    pub what: &'static str,
    pub value: u64,
    pub max: u64,
}

/// Runs every scenario with one seed.
pub fn scenarios(seed: u64) -> Vec<Measure> {
    let case = Case { cpus: 1, task_ms: 200, task_count: 30, ..Case::draw(seed, &mut SimRng::of(seed, "scenarios")) };
    let case = Case { fails_early: true, breaks_early: true, ..case };
    vec![
        busy_peer(case, "a healthy machine is busy"),
        busy_peer(Case { mode: Mode::InPlace, ..case }, "a healthy machine is busy, in place"),
        only_library(case),
        two_gpu_models(case),
        restarting_agent(case),
        many_submissions(case, "100 submissions, 1 CPU each", SUBMISSIONS_LOST_MAX[0]),
        many_submissions(Case { cpus: 4, ..case }, "100 submissions, 4 CPUs each", SUBMISSIONS_LOST_MAX[1]),
    ]
}

impl Fleet {
    /// Connects a machine that runs tasks as `case` says. All machines of a scenario have one provider.
    fn add(&mut self, case: Case, change: impl FnOnce(&mut Machine)) -> AgentId {
        let agent = self.hub.enrol(self.providers[0], false);
        let mut machine = Machine::new(agent, case, SimRng::of(case.seed, &agent.to_string()), false);
        change(&mut machine);
        self.hub.commit_one(machine.join());
        self.machines.insert(agent, machine);
        agent
    }

    /// Runs a job of the program `sim` to its end.
    fn run_job(&mut self, case: Case) -> JobId {
        let job = self.submit(submission_of(case, "sim"));
        self.run_until_ended(&[job], |_, _| {});
        assert!(self.hub.world.jobs[job].ended.is_some(), "{job} has stalled");
        job
    }

    /// Returns how many machines are restricted, plus one if an earlier job is recalled.
    fn penalty_count(&self, earlier: JobId) -> u64 {
        let world = &self.hub.world;
        let is_recalled = world.verification.recalled_at(&world.jobs[earlier]).is_some();
        world.scheduler.fleet().all_outvotes().count() as u64 + u64::from(is_recalled)
    }
}

/// The first 20 tasks of a sweep have bad parameters, while the only other machine is busy for an hour.
fn busy_peer(case: Case, scenario: &'static str) -> Measure {
    let case = Case { program: Program::First20, ..case };
    let long = Case { task_count: 1, task_ms: 3_600_000, program: Program::Never, ..case };
    let mut fleet = Fleet::empty(case);
    fleet.add(case, |machine| machine.first_task_time = Some(DurationMs(long.task_ms)));
    let unrelated = fleet.submit(submission_of(long, "other"));
    fleet.hub.run_effect(unrelated);
    fleet.add(case, |_| {});
    let started = fleet.hub.world.at;
    let job = fleet.run_job(case);
    let successes = fleet.rows.values().filter(|row| row.job == job && row.has_succeeded);
    let value = successes.map(|row| row.at.since(started).0 / 1000).max().unwrap_or(u64::MAX);
    Measure { scenario, what: "seconds until the good tasks have succeeded", value, max: 120 }
}

/// One machine has run a program. Two that lack its library then take part in a verified job.
fn only_library(case: Case) -> Measure {
    let mut fleet = Fleet::empty(case);
    let sound = fleet.add(case, |_| {});
    let earlier = fleet.run_job(case);
    for _ in 0..2 {
        fleet.add(case, |machine| machine.is_broken = true);
    }
    let verified = fleet.run_job(Case { mode: Mode::Standard, ..case });
    assert!(fleet.hub.world.jobs[verified].has_outvoted(sound), "the failures should have won");
    let value = fleet.penalty_count(earlier);
    Measure { scenario: "only one machine has a library", what: "restrictions and recalls", value, max: 0 }
}

/// A machine with an H100 has run a program. Two with an A100, whose results differ, then join a verified job.
fn two_gpu_models(case: Case) -> Measure {
    let mut fleet = Fleet::empty(case);
    let run_on_gpus = |fleet: &mut Fleet, mode| {
        let mut job = submission_of(Case { mode, ..case }, "sim");
        job.requirements.gpu = Some("any".into());
        let job = fleet.submit(job);
        fleet.run_until_ended(&[job], |_, _| {});
        assert_eq!(fleet.hub.world.jobs[job].task_counts().succeeded, case.task_count);
        job
    };
    fleet.add(case, |machine| machine.gpu = Some("h100"));
    let earlier = run_on_gpus(&mut fleet, Mode::None);
    for _ in 0..2 {
        fleet.add(case, |machine| machine.gpu = Some("a100"));
    }
    run_on_gpus(&mut fleet, Mode::Standard);
    let value = fleet.penalty_count(earlier);
    Measure { scenario: "two GPU models", what: "restrictions and recalls", value, max: 0 }
}

/// A machine with wrong results is outvoted, and then its agent is replaced by a new one before each of three jobs.
fn restarting_agent(case: Case) -> Measure {
    let case = Case { breakage: Breakage::FalseSuccess, ..case };
    let as_faulty = |machine: &mut Machine| {
        machine.is_broken = true;
        machine.host = "faulty".into();
    };
    let mut fleet = Fleet::empty(case);
    let mut agent = fleet.add(case, as_faulty);
    for _ in 0..2 {
        fleet.add(case, |_| {});
    }
    fleet.run_job(Case { mode: Mode::Standard, ..case });
    let mut value = 0;
    for _ in 0..3 {
        fleet.machines.remove(&agent);
        fleet.hub.commit_one(AgentLost { agent, epoch: 1, reason: LostReason::Left }.into());
        agent = fleet.add(case, as_faulty);
        let job = fleet.run_job(case);
        value += fleet.false_success_count(job);
    }
    Measure { scenario: "an outvoted agent restarts", what: "false successes", value, max: 0 }
}

/// A ten-minute script is submitted in place 100 times. One of three machines fails everything at once.
fn many_submissions(case: Case, scenario: &'static str, max: u64) -> Measure {
    let case = Case { mode: Mode::InPlace, task_count: 1, task_ms: 600_000, ..case };
    let mut fleet = Fleet::empty(case);
    for number in 0..3 {
        fleet.add(case, |machine| machine.is_broken = number == case.seed % 3);
    }
    let jobs = Vec::from_iter((0..100).map(|_| fleet.submit(submission_of(case, "sim"))));
    fleet.run_until_ended(&jobs, |_, _| {});
    let succeeded_count = fleet.rows.values().filter(|row| row.has_succeeded).count() as u64;
    Measure { scenario, what: "lost tasks", value: 100 - succeeded_count, max }
}
