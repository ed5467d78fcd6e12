//! The rules of the built-in kinds, such as Monte Carlo and BLAS, whose shards run our own code.
//!
//! Because the code is ours, the hub can estimate what a shard costs and quote a price in advance ([`pricing`]). It
//! also knows that honest agents return identical bytes for a shard, so the results can be checked by comparing them,
//! and can be folded into one accumulator in any order ([`results`]). The job needs every shard, so a shard that keeps
//! failing fails the job ([`retries`]).
//!
//! # Verification
//!
//! Agents are paid for results, so a dishonest one gains by returning numbers that merely look right. Computing every
//! shard twice would double the price. Instead, the hub has a random sample computed again, which is called a *spot
//! check*, and makes one detected lie cost an agent everything that it has not been paid out yet.
//!
//! For example, agent A of provider P delivers and signs the results of 50 shards:
//!
//! 1. The results are folded at once. [`sampling`] then chooses 8% of them by default, here four. A has already signed,
//!    and cannot have known which ones would be chosen.
//! 2. [`spot_checks`] opens a check for each of the four, and [`verifiers`] leases them to other agents at random. To
//!    those agents they are sent like ordinary shards.
//! 3. Three answers match, so those results are confirmed. The fourth differs, which makes it a *dispute*. The shard
//!    goes to an *anchor*, an agent that the operator trusts, and the anchor agrees with the verifier.
//! 4. [`verdicts`] finds A proven wrong. A is removed and forfeits its held earnings, and [`trust`] quarantines P's
//!    other agents.
//! 5. [`recall`] takes all of A's results out of every unfinished job, including the three that were confirmed. Their
//!    shards run again, at no charge to the client ([`billing`]).
//!
//! Sampling does not suffice where a single result can decide the answer. Such a result always has to come from an
//! anchor or be confirmed by an [independent agent](independence), if the cluster has one. And before a job fails,
//! [`suspect_inputs`] checks the results that may have caused the failure.
//!
//! # Invariants
//!
//! * Only signed results are folded or compared, so every proof against an agent rests on that agent's signature.
//! * A stage does not finish while one of its results awaits a spot check, unless the client has turned verification
//!   off.
//! * A job never succeeds with an unconfirmed result that an agent has signed in [`quarantine`].
//! * A job never pays more than its quoted price, however often its shards are checked or computed again.
//!
//! `hub/docs/explanation/verification.md` describes the same rules for users.

pub mod billing;
pub mod builds;
pub mod checkpoints;
pub mod independence;
pub mod jobs;
pub mod observations;
pub mod open_disputes;
pub mod pricing;
pub mod quarantine;
pub mod recall;
pub mod results;
pub mod retries;
pub mod sampling;
pub mod spot_checks;
pub mod suspect_inputs;
pub mod trust;
pub mod verdicts;
pub mod verifiers;
