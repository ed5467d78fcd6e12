//! The rules of tasks: shards that run the client's own program. See [`TaskAdapter`](crate::adapter::TaskAdapter).
//!
//! A task is one command line or one Python call. The hub knows neither how long it will take nor what its result
//! should be, which leads to three differences from a built-in kind:
//!
//! * A task is paid for by the time that it takes, from an [`escrow`] that is topped up as it runs ([`metering`]).
//! * A task has an outcome of its own, and can fail, be retried or be cancelled without its job ([`attempts`],
//!   [`cancel`]). It ends when it gets its *row*, the record of that outcome ([`rows`]).
//! * A failure may be the fault of the program or of the machine, and a success may be wrong. The hub finds out by
//!   running some tasks again on other agents, and letting the agents vote.
//!
//! # Voting
//!
//! The [judge](crate::judge) decides which outcomes are checked, which result stands, and which agents get less work.
//! Start there. These modules tell it what has happened, and carry out its answers:
//!
//! 1. [`outcomes`] records how an agent says that its attempt has ended, and decides whether to check that.
//! 2. [`verifiers`] says which agents may run the task again.
//! 3. [`verdicts`] decides which result stands.
//! 4. [`consequences`] deals with the agents that were contradicted.
//!
//! A program can recognize a machine and behave differently there on purpose. So a vote on a task never changes an
//! agent's trust level, and has no effect outside the task's project.
//!
//! # Invariants
//!
//! * A task has at most one row. Only a verified job replaces rows, and it hides them from the client until it ends.
//! * No payment exceeds the job's escrow, so no limit on credits is ever exceeded.
//! * A task that runs [in place](in_place), and may have started, is never run again unless the client has asked for
//!   that.
//!
//! `hub/docs/explanation/broken-machines.md` describes the same rules for users.

pub mod additions;
pub mod attempts;
pub mod cancel;
pub mod consequences;
pub mod escrow;
pub mod hand_backs;
pub mod in_place;
pub mod interruptions;
pub mod jobs;
pub mod metering;
pub mod objections;
pub mod outcomes;
pub mod phases;
pub mod recall;
pub mod results;
pub mod resumption;
pub mod reuse;
pub mod reviews;
pub mod rows;
pub mod time_limit;
pub mod uploads;
pub mod vanishing;
pub mod verdicts;
pub mod verifiers;
