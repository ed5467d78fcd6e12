//! Spot checks from sampling to verdict, and their consequences. See `hub/docs/explanation/verification.md`.
//!
//! In the order in which they act: [`sampling`] chooses results, [`spot_checks`] opens and closes checks, [`verifiers`]
//! finds agents for them, [`verdicts`] compares the answers, [`trust`] promotes and demotes agents, and [`recall`]
//! takes a discredited agent's results out of unfinished jobs. [`independence`] says who can confirm a result, and
//! [`suspect_inputs`] traces a failure to the results that may have caused it.
//! Clients' own programs are checked by [`tasks`](super::tasks) instead.

pub mod billing;
pub mod builds;
pub mod checkpoints;
pub mod independence;
pub mod jobs;
pub mod pricing;
pub mod recall;
pub mod results;
pub mod retries;
pub mod sampling;
pub mod spot_checks;
pub mod suspect_inputs;
pub mod trust;
pub mod verdicts;
pub mod verifiers;
