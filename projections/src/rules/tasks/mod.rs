//! Tasks: shards that run the client's own program. See [`TaskAdapter`](crate::adapter::TaskAdapter).
//!
//! A task is what the client submitted, a row or a call, and it is the unit of outcome, retry and cancellation. It ends
//! in one of three ways: its program has a result, it is abandoned because no attempt produces one, or it is cancelled.
//! It then gets its row, which is final.

pub(super) mod additions;
pub(super) mod attempts;
pub(super) mod cancel;
pub(super) mod in_place;
pub(super) mod interruptions;
pub(super) mod machines;
pub(super) mod phases;
pub(super) mod resumption;
pub(super) mod reuse;
pub(super) mod rows;
pub(super) mod time_limit;
