//! Leases from assignment to their end, and shards that have to be retried.

mod affinity;
pub(super) mod apply;
pub(super) mod assign;
pub(super) mod crashes;
pub(super) mod moves;
pub(super) mod objections;
pub(super) mod retry;
pub(super) mod revoke;
pub(super) mod serve;
pub(super) mod stragglers;
