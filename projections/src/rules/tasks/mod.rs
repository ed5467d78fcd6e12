//! Tasks: shards that run the client's own program. See [`TaskAdapter`](crate::adapter::TaskAdapter).
//!
//! A task is what the client submitted, a row or a call, and it is the unit of outcome, retry and cancellation. It ends
//! in one of three ways: its program has a result, it is abandoned because no attempt produces one, or it is cancelled.
//! It then gets its row, which is final.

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
