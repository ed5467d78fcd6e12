//! Spot checks from sampling to verdict, and their consequences. See `hub/docs/explanation/verification.md`.
//!
//! In the order in which they act: [`sampling`] chooses results, [`spot_checks`] opens and closes checks, [`assign`]
//! finds agents for them, [`verdicts`] compares the answers, [`trust`] promotes and demotes agents, and [`recall`]
//! takes a discredited agent's results out of unfinished jobs. [`outsiders`] says who can confirm a result, and
//! [`doubts`] traces a failure to the results that may have caused it.
//! Clients' own programs are checked by [`tasks`](super::tasks) instead.

pub mod assign;
pub mod billing;
pub mod builds;
pub mod checkpoints;
pub mod doubts;
pub mod jobs;
pub mod outsiders;
pub mod pricing;
pub mod recall;
pub mod results;
pub mod retries;
pub mod sampling;
pub mod spot_checks;
pub mod trust;
pub mod verdicts;
