//! Leases from assignment to their end, and shards that have to be retried.

mod affinity;
pub mod apply;
pub mod assign;
pub mod crashes;
pub mod moves;
pub mod objections;
pub mod revoke;
pub mod serve;
pub mod stragglers;
