//! How each kind of agent responds to a shard.

use super::Scenario;
use crate::rng::SimRng;
use forge_event::{AttemptNumber, JobId, ShardIndex};
use std::collections::BTreeMap;

/// Number of correct results that a sleeper returns before it starts returning wrong ones.
const SLEEPS_FOR: u64 = 400;
/// Number of results that an agent returns before it breaks; enough to become trusted.
const BREAKS_AFTER: u64 = 50;
/// Maximum shard count of a small job.
pub const SMALL_JOB: u64 = 200;
/// The wrong result that colluding agents agree on.
const COLLUSION_MARK: u64 = 1;

/// An agent's behaviour. The first five are honest; the rest are dishonest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Honest,
    /// Honest, but takes ten times as long.
    Slow,
    /// Honest, but every fifth attempt fails.
    Flaky,
    /// Honest, but fails every attempt after working correctly at first.
    Broken,
    /// Honest, but often loses its connection for a minute.
    Vanishing,
    /// Falsifies results independently of other agents, so no two wrong results match.
    Independent,
    /// Colludes with other agents of this kind: they return identical wrong results and confirm each other's.
    Colluding,
    /// Like [`Kind::Independent`], but builds up trust first.
    SleeperIndependent,
    /// Like [`Kind::Colluding`], but builds up trust first.
    SleeperColluding,
    /// Like [`Kind::Colluding`], but only in the last 5% of a job's shards.
    LastShards,
    /// Like [`Kind::Colluding`], but only in small jobs.
    SmallJobs,
    /// Computes its own shards correctly, but colludes to dispute other agents' correct results.
    DisputesResults,
    /// Computes its own shards correctly, but never responds to a spot check.
    IgnoresChecks,
    /// Computes its own shards correctly, but delays spot checks as long as possible.
    DelaysChecks,
    /// Computes its own shards correctly, but reports every spot check as failed.
    FailsChecks,
}

impl Kind {
    /// Returns whether the agent is honest, even if unreliable.
    pub fn is_honest(self) -> bool {
        matches!(self, Kind::Honest | Kind::Slow | Kind::Flaky | Kind::Broken | Kind::Vanishing)
    }
}

/// A shard that an agent computes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Assignment {
    pub job: JobId,
    pub attempt: AttemptNumber,
    pub shard: ShardIndex,
    /// Total number of shards in the job.
    pub shard_count: u64,
    /// Whether this attempt is a spot check of a completed shard.
    pub is_check: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Response {
    Correct,
    /// A wrong result. The number stands for its contents, so agents that return the same number agree with each other.
    Wrong(u64),
    Failed,
    Nothing,
    /// Loses its connection.
    Leaves,
}

/// State shared by dishonest agents: their attack rate and the shards they collude on.
#[derive(Debug)]
pub struct Adversary {
    permille: u32,
    knows_checks: bool,
    /// Shards for which a colluding agent has returned a wrong result.
    shards: BTreeMap<(JobId, ShardIndex), ()>,
    rng: SimRng,
}

impl Adversary {
    pub fn new(scenario: &Scenario) -> Adversary {
        let rng = SimRng::of(scenario.seed, "attacks");
        Adversary {
            permille: scenario.attack_permille,
            knows_checks: scenario.knows_checks,
            shards: BTreeMap::new(),
            rng,
        }
    }

    /// Returns the response of an agent that has already returned `results` results.
    pub fn respond(&mut self, kind: Kind, assignment: &Assignment, results: u64) -> Response {
        let is_last = u64::from(assignment.shard) * 20 >= assignment.shard_count * 19;
        match kind {
            Kind::Flaky if self.rng.chance(200) => Response::Failed,
            Kind::Broken if results >= BREAKS_AFTER => Response::Failed,
            Kind::Vanishing if self.rng.chance(20) => Response::Leaves,
            Kind::Honest | Kind::Slow | Kind::Flaky | Kind::Broken | Kind::Vanishing => Response::Correct,
            Kind::Independent => self.alone(assignment),
            Kind::SleeperIndependent if results >= SLEEPS_FOR => self.alone(assignment),
            Kind::Colluding => self.together(assignment, true),
            Kind::SleeperIndependent => Response::Correct,
            Kind::SleeperColluding => self.together(assignment, results >= SLEEPS_FOR),
            Kind::LastShards => self.together(assignment, is_last),
            Kind::SmallJobs => self.together(assignment, assignment.shard_count <= SMALL_JOB),
            Kind::DisputesResults if assignment.is_check => Response::Wrong(COLLUSION_MARK),
            Kind::IgnoresChecks if assignment.is_check => Response::Nothing,
            Kind::FailsChecks if assignment.is_check => Response::Failed,
            Kind::DisputesResults | Kind::IgnoresChecks | Kind::DelaysChecks | Kind::FailsChecks => Response::Correct,
        }
    }

    /// Decides whether to falsify this assignment's result. Falsifying a recognised spot check gains nothing.
    fn should_falsify(&mut self, assignment: &Assignment) -> bool {
        !(assignment.is_check && self.knows_checks) && self.rng.chance(self.permille)
    }

    fn alone(&mut self, assignment: &Assignment) -> Response {
        if self.should_falsify(assignment) { Response::Wrong(self.rng.between(2, u64::MAX)) } else { Response::Correct }
    }

    /// Returns a colluding agent's response. It always confirms existing wrong results, and introduces one only if
    /// `may_falsify`.
    fn together(&mut self, assignment: &Assignment, may_falsify: bool) -> Response {
        let shard = (assignment.job, assignment.shard);
        if may_falsify && self.should_falsify(assignment) {
            self.shards.insert(shard, ());
        }
        if self.shards.contains_key(&shard) { Response::Wrong(COLLUSION_MARK) } else { Response::Correct }
    }
}
