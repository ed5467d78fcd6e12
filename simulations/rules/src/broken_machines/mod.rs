//! The fleet matrix: how a job of commands fares when some of its machines fail its tasks, or succeed falsely.

mod bounds;
mod cover;
mod fleet;
mod machine;
mod report;
mod scenarios;

pub use bounds::Run;
pub use report::print_report;
pub use scenarios::{Measure, scenarios};

use crate::rng::SimRng;
use forge_event::{ShardIndex, Verify};
use std::fmt;

const VERIFIED_MODES: [Mode; 4] = [Mode::Standard, Mode::Redundant, Mode::Critical, Mode::Quorum];
const MACHINE_COUNTS: [u64; 3] = [3, 5, 50];
const PROVIDER_COUNTS: [u64; 3] = [1, 2, 3];
const TASK_COUNTS: [u64; 2] = [100, 5_000];
const ONSETS: [Onset; 3] = [Onset::Always, Onset::Midway, Onset::Seventh];
const PROGRAMS: [Program; 4] = [Program::Never, Program::Tenth, Program::First20, Program::Always];
const BREAKAGES: [Breakage; 14] = [
    Breakage::Exit,
    Breakage::Signal,
    Breakage::Timeout,
    Breakage::OutOfMemory,
    Breakage::RefusedOutputs,
    Breakage::Preemption,
    Breakage::CannotStart,
    Breakage::CannotBuild,
    Breakage::Shortage,
    Breakage::Crash,
    Breakage::InvalidResult,
    Breakage::Silence,
    Breakage::HandBack,
    Breakage::FalseSuccess,
];

/// How the job is verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    None,
    Standard,
    Redundant,
    Critical,
    Quorum,
    /// Unverified, and never repeated.
    InPlace,
}

impl Mode {
    fn verify(self) -> Verify {
        match self {
            Mode::None | Mode::InPlace => Verify::None,
            Mode::Standard => Verify::Standard,
            Mode::Redundant => Verify::Redundant { percent: 30 },
            Mode::Critical => Verify::Critical,
            Mode::Quorum => Verify::Quorum { agree: 3 },
        }
    }

    fn providers_min(self) -> u64 {
        match self {
            Mode::None | Mode::InPlace | Mode::Standard | Mode::Redundant => 1,
            Mode::Critical => 2,
            Mode::Quorum => 3,
        }
    }
}

/// Which of a broken machine's attempts go wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Onset {
    Always,
    /// All of them, on a machine that joins after the job has started.
    Late,
    /// Those after half of the machine's share of the tasks.
    Midway,
    Seventh,
}

/// When the program fails on a sound machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Program {
    Never,
    Tenth,
    First20,
    Always,
    /// In three of ten attempts, whatever their input.
    Random,
}

/// How an attempt goes wrong on a broken machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Breakage {
    Exit,
    Signal,
    Timeout,
    OutOfMemory,
    RefusedOutputs,
    Preemption,
    /// An error that the hub expects to pass.
    CannotStart,
    /// An error that the hub expects to recur anywhere.
    CannotBuild,
    Shortage,
    /// The agent restarts, and loses all of its running tasks.
    Crash,
    InvalidResult,
    Silence,
    HandBack,
    FalseSuccess,
}

/// A cell of the matrix, with the details that a seed has chosen.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub seed: u64,
    pub mode: Mode,
    pub machine_count: u64,
    pub broken_count: u64,
    pub provider_count: u64,
    pub task_count: u64,
    pub onset: Onset,
    pub breakage: Breakage,
    pub program: Program,
    pub cpus: u32,
    /// The mean duration of a task.
    pub task_ms: u64,
    /// Whether the program's own failures come at once, rather than after a task's usual duration.
    pub fails_early: bool,
    /// The same for those of a broken machine.
    pub breaks_early: bool,
}

impl Case {
    /// Returns all of a seed's cells.
    pub fn matrix(seed: u64) -> Vec<Case> {
        [Case::one_broken(seed), Case::many_broken(seed), Case::none_broken(seed), Case::in_place(seed)].concat()
    }

    /// Returns cells with one broken machine that cover every pair of values, both with and without verification.
    pub fn one_broken(seed: u64) -> Vec<Case> {
        let rng = &mut SimRng::of(seed, "one broken");
        let mut cases = Vec::new();
        for modes in [&[Mode::None][..], &VERIFIED_MODES[..]] {
            let sizes = [
                BREAKAGES.len(),
                PROGRAMS.len(),
                modes.len(),
                ONSETS.len(),
                MACHINE_COUNTS.len(),
                PROVIDER_COUNTS.len(),
                TASK_COUNTS.len(),
            ];
            for [breakage, program, mode, onset, machines, providers, tasks] in cover::pairwise(sizes, rng) {
                let case = Case {
                    mode: modes[mode],
                    machine_count: MACHINE_COUNTS[machines],
                    broken_count: 1,
                    provider_count: PROVIDER_COUNTS[providers],
                    task_count: TASK_COUNTS[tasks],
                    onset: ONSETS[onset],
                    breakage: BREAKAGES[breakage],
                    program: PROGRAMS[program],
                    ..Case::draw(seed, rng)
                };
                cases.push(case);
                // Such a job can only wait, which would leave the cell's other pairs untested.
                if case.provider_count < case.mode.providers_min() {
                    cases.push(Case { provider_count: case.mode.providers_min(), ..case });
                }
            }
        }
        cases
    }

    /// Returns cells in which half or a third of the machines are broken.
    fn many_broken(seed: u64) -> Vec<Case> {
        let rng = &mut SimRng::of(seed, "many broken");
        let mut cases = Vec::new();
        for (broken_count, machine_count) in [(1, 2), (17, 50)] {
            for onset in [Onset::Always, Onset::Late, Onset::Midway] {
                for program in [Program::Never, *rng.pick(&PROGRAMS[1..])] {
                    let breakage = *rng.pick(&[Breakage::Exit, Breakage::Timeout, Breakage::CannotBuild]);
                    cases.push(Case { machine_count, broken_count, onset, breakage, program, ..Case::draw(seed, rng) });
                }
            }
        }
        cases
    }

    /// Returns cells whose tasks run in place: one for each fault that can be noticed, and one for each program.
    pub fn in_place(seed: u64) -> Vec<Case> {
        let rng = &mut SimRng::of(seed, "in place");
        let mut cases = Vec::new();
        let mut draw =
            || Case { mode: Mode::InPlace, provider_count: 2, task_count: 400, cpus: 4, ..Case::draw(seed, rng) };
        for breakage in BREAKAGES.into_iter().filter(|it| !matches!(it, Breakage::CannotBuild | Breakage::FalseSuccess))
        {
            cases.push(Case { broken_count: 1, breakage, ..draw() });
        }
        cases.extend(PROGRAMS.map(|program| Case { program, ..draw() }));
        cases
    }

    fn none_broken(seed: u64) -> Vec<Case> {
        let rng = &mut SimRng::of(seed, "none broken");
        let mut cases = Vec::new();
        for machine_count in MACHINE_COUNTS {
            for program in PROGRAMS.into_iter().chain([Program::Random]) {
                let task_count = *rng.pick(&TASK_COUNTS);
                cases.push(Case { machine_count, task_count, program, ..Case::draw(seed, rng) });
            }
        }
        cases
    }

    /// Returns an unverified job on a sound fleet, with random details.
    fn draw(seed: u64, rng: &mut SimRng) -> Case {
        Case {
            seed,
            mode: Mode::None,
            machine_count: 3,
            broken_count: 0,
            provider_count: 1,
            task_count: 1_000,
            onset: Onset::Always,
            breakage: Breakage::Exit,
            program: Program::Never,
            cpus: *rng.pick(&[1, 4, 16]),
            task_ms: *rng.pick(&[200, 20_000]),
            fails_early: rng.chance(500),
            breaks_early: rng.chance(750),
        }
    }

    /// Runs the job until it ends or stalls.
    ///
    /// # Panics
    /// If a decision of a small job cannot be derived again from the log.
    pub fn run(self) -> Run {
        fleet::run(self, |_, _| {})
    }

    fn time_limit_ms(self) -> u64 {
        10 * self.task_ms
    }

    fn is_bad_input(self, task: ShardIndex) -> bool {
        match self.program {
            Program::Never | Program::Random => false,
            Program::Tenth => SimRng::of(self.seed, &format!("input {task}")).chance(100),
            Program::First20 => task < 20,
            Program::Always => true,
        }
    }
}

/// Formats the case's name, such as `100/none/1of3/2/tenth/midway-exit/1`. The report's heading names its parts.
impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Case { task_count, mode, broken_count, machine_count, provider_count, program, seed, .. } = *self;
        let fault = if broken_count == 0 { "sound".into() } else { format!("{:?}-{:?}", self.onset, self.breakage) };
        let fleet = format!("{broken_count}of{machine_count}/{provider_count}");
        f.write_str(&format!("{task_count}/{mode:?}/{fleet}/{program:?}/{fault}/{seed}").to_lowercase())
    }
}
