//! Leases from assignment to their end, and shards that have to be retried.

mod affinity;
pub mod apply;
pub mod assign;
pub mod crashes;
pub mod entitled;
pub mod moves;
pub mod objections;
pub mod preemption;
pub mod revoke;
mod ruled_out;
pub mod serve;
mod shares;
pub mod stragglers;
