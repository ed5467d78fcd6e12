//! Judges the outcomes of tasks, and the agents that report them.
//!
//! A task runs the client's own program, so the hub cannot know what its outcome should be. When a task fails, the
//! program may be wrong, or the machine may be broken. Believing every machine does not work: a broken one fails its
//! tasks at once, is therefore always free, and gets most of the job. Avoiding every machine that fails does not work
//! either, because a run of bad parameters looks just the same.
//!
//! So the judge only ever *compares*. Suppose that task 7 fails on agent A. The hub runs it again on agent B. If it
//! fails there too, the program is at fault, and the task has failed. If it succeeds, that success stands, and A has
//! been *contradicted*. An agent that is contradicted much more often than its peers gets no tasks of that job for a
//! while. If the client has asked for verification, successes are compared in the same way.
//!
//! The judge answers three questions:
//!
//! | Question | Where |
//! |---|---|
//! | Does this outcome have to be checked on another agent? | `TrackRecords::check_failure` and `check_success` |
//! | Is the task settled, and which result stands? | `Poll::verdict` |
//! | Should this agent get less work? | `TrackRecords::exclusion`, `Poll::penalty` and `FailureRuns::delay` |
//!
//! It knows nothing about jobs, leases or the fleet. The rules in `rules/tasks` tell it the outcomes, and carry out its
//! answers. Where an answer depends on a search of the fleet, they pass a function, which is called only if needed. All
//! numbers are in `thresholds.rs`.
//!
//! # Invariants
//!
//! * An agent is kept from work for more than a few seconds only if another agent has done better on the same work.
//! * If a task succeeds on one agent and fails on the others, their failures never count against that agent outside the
//!   job.
//! * An agent is restricted to verified work only if it is outvoted by agents with its own CPU class and GPU model.
//! * If a task's results allow no clear verdict, the task fails as undecided. The judge never guesses.

mod failure_runs;
mod poll;
mod records;
mod reports;
#[cfg(test)]
mod tests;
mod thresholds;

pub(crate) use failure_runs::{Delay, FailureRuns, Work};
pub(crate) use poll::{Class, Penalty, Poll, Prospect, Verdict, Vote, Voter, has_quorum};
pub(crate) use records::{Health, Need};
pub use records::{TrackRecord, TrackRecords};
pub use reports::{OutcomeKind, ReportedOutcome, ReportedOutcomes};
pub(crate) use thresholds::{AGREEMENTS_MIN, FIRST_DISPUTES_MAX, REQUESTS_MAX};
