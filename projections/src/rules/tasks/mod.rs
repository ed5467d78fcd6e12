//! Tasks: shards that run the client's own program. See [`TaskPolicy`](crate::adapter::TaskPolicy).
//!
//! A task fails alone, in one of two ways. Either its program fails, which is an ordinary result, or no attempt produces
//! a result, and the task is abandoned. Every task that ends gets a row, and a job with a failed row fails in the end.

pub(super) mod attempts;
pub(super) mod reuse;
pub(super) mod rows;
