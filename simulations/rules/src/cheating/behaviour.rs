//! What agents of each kind answer.

use super::Scenario;
use crate::rng::SimRng;
use forge_event::{AttemptNumber, JobId, ShardIndex};
use std::collections::BTreeMap;

/// Results that a sleeper gives before it cheats.
const SLEEPS_FOR: u64 = 400;
/// Results that an agent gives before it breaks: enough to be trusted.
const BREAKS_AFTER: u64 = 50;
/// Jobs up to this size are small. Units: shards.
pub const SMALL_JOB: u64 = 200;
/// The wrong result that a ring agrees on.
const RING_MARK: u64 = 1;

/// A kind of agent.
///
/// All but the first five cheat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Honest,
    /// Honest, but takes ten times as long.
    Slow,
    /// Honest, but every fifth attempt fails.
    Flaky,
    /// Honest, but every attempt fails after a good start.
    Broken,
    /// Honest, but often loses its connection for a minute.
    Vanishing,
    /// Cheats alone: each wrong result is a different one.
    Liar,
    /// Cheats together with the others of its kind: they give equal wrong results, and confirm each other.
    Ring,
    /// As [`Kind::Liar`], after a long honest start.
    SleepingLiar,

    /// As [`Kind::Ring`], after a long honest start.
    SleepingRing,
    /// As [`Kind::Ring`], but only in the last twentieth of a job's shards.
    LastShards,
    /// As [`Kind::Ring`], but only in small jobs.
    SmallJobs,
    /// Computes honestly, and contradicts the right results of others, in agreement with its kind.
    Framer,
    /// Computes honestly, and never answers a check.
    Refuser,
    /// Computes honestly, and answers checks as late as it may.
    Delayer,
    /// Computes honestly, and reports every check as failed.
    Saboteur,
}

impl Kind {
    /// Whether the agent means well, even if it is of little use.
    pub fn is_honest(self) -> bool {
        matches!(self, Kind::Honest | Kind::Slow | Kind::Flaky | Kind::Broken | Kind::Vanishing)
    }
}

/// A shard that an agent computes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Task {
    pub job: JobId,
    pub attempt: AttemptNumber,
    pub shard: ShardIndex,
    /// Shards of the job.
    pub shard_count: u64,
    /// Whether the shard is done, and only checked.
    pub is_check: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    Right,
    /// A wrong result. Equal marks are equal results.
    Wrong(u64),
    Failed,
    Nothing,
    /// Loses its connection.
    Leaves,
}

/// What the members of a ring tell each other, and how often cheats cheat.
#[derive(Debug)]
pub struct Cheats {
    permille: u32,
    knows_checks: bool,
    /// Shards with a wrong result of the ring.
    shards: BTreeMap<(JobId, ShardIndex), ()>,
    rng: SimRng,
}

impl Cheats {
    pub fn new(scenario: &Scenario) -> Cheats {
        let rng = SimRng::of(scenario.seed, "cheats");
        Cheats {
            permille: scenario.cheating_permille,
            knows_checks: scenario.knows_checks,
            shards: BTreeMap::new(),
            rng,
        }
    }

    /// The answer of an agent that has given `results` results before.
    pub fn answer(&mut self, kind: Kind, task: &Task, results: u64) -> Answer {
        let is_last = u64::from(task.shard) * 20 >= task.shard_count * 19;
        match kind {
            Kind::Flaky if self.rng.chance(200) => Answer::Failed,
            Kind::Broken if results >= BREAKS_AFTER => Answer::Failed,
            Kind::Vanishing if self.rng.chance(20) => Answer::Leaves,
            Kind::Honest | Kind::Slow | Kind::Flaky | Kind::Broken | Kind::Vanishing => Answer::Right,
            Kind::Liar => self.alone(task),
            Kind::SleepingLiar if results >= SLEEPS_FOR => self.alone(task),
            Kind::Ring => self.together(task, true),
            Kind::SleepingLiar => Answer::Right,
            Kind::SleepingRing => self.together(task, results >= SLEEPS_FOR),
            Kind::LastShards => self.together(task, is_last),
            Kind::SmallJobs => self.together(task, task.shard_count <= SMALL_JOB),
            Kind::Framer if task.is_check => Answer::Wrong(RING_MARK),
            Kind::Refuser if task.is_check => Answer::Nothing,
            Kind::Saboteur if task.is_check => Answer::Failed,
            Kind::Framer | Kind::Refuser | Kind::Delayer | Kind::Saboteur => Answer::Right,
        }
    }

    /// Whether a cheat lies this time. A lie in a check gains it nothing.
    fn lies(&mut self, task: &Task) -> bool {
        !(task.is_check && self.knows_checks) && self.rng.chance(self.permille)
    }

    fn alone(&mut self, task: &Task) -> Answer {
        if self.lies(task) { Answer::Wrong(self.rng.between(2, u64::MAX)) } else { Answer::Right }
    }

    /// `may_cheat`: whether the agent begins a lie here. It confirms those of the others anyway.
    fn together(&mut self, task: &Task, may_cheat: bool) -> Answer {
        let shard = (task.job, task.shard);
        if may_cheat && self.lies(task) {
            self.shards.insert(shard, ());
        }
        if self.shards.contains_key(&shard) { Answer::Wrong(RING_MARK) } else { Answer::Right }
    }
}
