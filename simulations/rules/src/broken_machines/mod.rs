//! The fleet matrix: how a job of commands fares when its program cannot run on some of the machines.

mod fleet;
mod machine;
mod report;

pub use fleet::Run;
pub use report::print_report;

use crate::rng::SimRng;
use forge_event::ShardIndex;
use std::fmt;

const TASK_COUNT: u64 = 1_000;
/// How many tasks a job may lose to each machine that breaks midway.
const LOST_PER_MACHINE_MAX: u64 = 5;
/// How many more tasks may end differently than on a sound fleet, if the program has failures of its own.
const DIFFERING_MAX: u64 = TASK_COUNT / 20;
const SOUND_ATTEMPTS_MAX: u64 = TASK_COUNT * 5 / 4;

/// When the broken machines start to fail tasks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Onset {
    Start,
    /// They are broken when they join, which is after the job has started.
    Late,
    Midway,
}

/// The inputs for which the program fails on every machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BadInputs {
    None,
    Tenth,
    First20,
    All,
}

/// The way in which a task fails on a broken machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Breakage {
    Exits,
    Hangs,
    CannotBuild,
}

/// A cell of the matrix, with the details that a seed has chosen.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub seed: u64,
    pub machine_count: u64,
    pub broken_count: u64,
    pub onset: Onset,
    pub bad_inputs: BadInputs,
    pub breakage: Breakage,
    pub cpus: u32,
    /// The mean duration of a task.
    pub task_ms: u64,
    /// Whether a bad input fails at once, rather than after a task's usual duration.
    pub fails_early: bool,
    /// Whether machines break or join one after another, rather than together.
    pub is_staggered: bool,
}

impl Case {
    /// Returns the cells that have broken machines. Nine consecutive seeds pair every breakage with every CPU count.
    pub fn matrix(seed: u64) -> Vec<Case> {
        let mut rng = SimRng::of(seed, "cases");
        let mut cases = Vec::new();
        for (machine_count, broken_count) in [(2, 1), (3, 1), (50, 1), (50, 17)] {
            for onset in [Onset::Start, Onset::Late, Onset::Midway] {
                for bad_inputs in [BadInputs::None, BadInputs::Tenth, BadInputs::First20, BadInputs::All] {
                    let variant = seed as usize + cases.len();
                    cases.push(Case {
                        seed,
                        machine_count,
                        broken_count,
                        onset,
                        bad_inputs,
                        breakage: [Breakage::Exits, Breakage::Hangs, Breakage::CannotBuild][variant % 3],
                        cpus: [1, 4, 16][variant / 3 % 3],
                        task_ms: *rng.pick(&[200, 20_000]),
                        fails_early: rng.chance(500),
                        is_staggered: rng.chance(500),
                    });
                }
            }
        }
        cases
    }

    /// Runs the job on this fleet, and on as many sound machines.
    ///
    /// # Panics
    /// If a decision cannot be derived again from the log.
    pub fn compare(self) -> Comparison {
        let sound = fleet::run(Case { broken_count: 0, ..self }, |_, _| {});
        Comparison { case: self, broken: fleet::run(self, |_, _| {}), sound }
    }

    fn time_limit_ms(self) -> u64 {
        10 * self.task_ms
    }

    fn is_bad_input(self, task: ShardIndex) -> bool {
        match self.bad_inputs {
            BadInputs::None => false,
            BadInputs::Tenth => SimRng::of(self.seed, &format!("input {task}")).chance(100),
            BadInputs::First20 => task < 20,
            BadInputs::All => true,
        }
    }
}

/// Formats the case's name, such as `17of50/midway/tenth/3`, which ends with its seed.
impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Case { broken_count, machine_count, onset, bad_inputs, seed, .. } = self;
        f.write_str(&format!("{broken_count}of{machine_count}/{onset:?}/{bad_inputs:?}/{seed}").to_lowercase())
    }
}

/// The same job with and without broken machines.
#[derive(Clone, Copy, Debug)]
pub struct Comparison {
    pub case: Case,
    pub broken: Run,
    pub sound: Run,
}

impl Comparison {
    /// Returns the number of tasks that end differently. A bad input succeeds nowhere, so these are the lost successes.
    pub fn lost_count(&self) -> u64 {
        self.sound.succeeded_count.abs_diff(self.broken.succeeded_count)
    }

    fn lost_count_max(&self) -> u64 {
        let midway_count = if self.case.onset == Onset::Midway { self.case.broken_count } else { 0 };
        let differing = if self.case.bad_inputs == BadInputs::None { 0 } else { DIFFERING_MAX };
        midway_count * LOST_PER_MACHINE_MAX + differing
    }

    /// Returns the first bound that does not hold.
    pub fn violation(&self) -> Option<&'static str> {
        let good_inputs = (0..TASK_COUNT as ShardIndex).filter(|task| !self.case.is_bad_input(*task));
        if !self.sound.has_ended || !self.broken.has_ended {
            Some("the job is stuck")
        } else if self.sound.succeeded_count != good_inputs.count() as u64 {
            Some("the sound fleet lost tasks")
        } else if self.lost_count() > self.lost_count_max() {
            Some("too many tasks were lost")
        } else if self.sound.attempt_count > SOUND_ATTEMPTS_MAX {
            Some("the sound fleet made too many attempts")
        } else {
            None
        }
    }
}
