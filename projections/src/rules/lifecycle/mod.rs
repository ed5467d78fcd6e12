//! The life cycle of jobs, leases and results, which is the same for built-in kinds and for jobs of tasks.
//!
//! A job is submitted, planned and funded in [`jobs`]. Its shards are leased to agents in [`scheduling`], which also
//! ends those leases and requeues the shards. What the agents deliver is accepted or rejected in [`results`].
//!
//! Wherever the next step depends on which of the two a job is, this code calls [`execution`](super::execution).

pub mod blobs;
pub mod credits;
pub mod jobs;
pub mod outages;
pub mod results;
pub mod scheduling;
pub mod trust;
