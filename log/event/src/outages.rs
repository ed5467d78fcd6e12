//! Events about outages of the hub itself: stalls, lost contact with agents, and full or unavailable storage.

use crate::{NodeId, named};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The leader is working again after a stall. As after an election, the time since the last batch does not count
/// towards the deadline of any lease.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct LeaderResumed {
    pub node: NodeId,
}

/// Records the current time in an otherwise idle log, because the wall clock has jumped or timers are running.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ClockRead {
    pub node: NodeId,
}

/// The hub has lost contact with all of its agents at once, which is probably the hub's own fault. No lease expires
/// until `LeasesResumed`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct LeasesPaused {
    /// The number of lost agents that have work.
    pub missing: u64,
}

/// Leases can expire again, because the lost agents have reconnected or the time allowed for that has passed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct LeasesResumed {
    /// The number of agents with work that are still lost.
    pub missing: u64,
}

named! {
    /// Why the cluster cannot store or serve files, in ascending order of severity.
    pub enum StorageFault {
        StoreUnavailable = "store_unavailable",
        DiskFailing = "disk_failing",
        /// There is no room for files.
        DiskFull = "disk_full",
        /// The little space that is left is kept for deletions, so no work is accepted or started.
        LogFull = "log_full",
    }
}

impl StorageFault {
    /// Describes the fault to a user whose job waits for it to end.
    pub fn describe(self) -> &'static str {
        match self {
            StorageFault::StoreUnavailable => "The hub's object store is unavailable; work that needs files waits",
            StorageFault::DiskFailing => "The hub's disk is failing; work that needs files waits",
            StorageFault::DiskFull => "The hub's disk is full; outputs wait on their agents until space is freed",
            StorageFault::LogFull => "The hub's disk is full; no work starts until space is freed",
        }
    }
}

/// A fault of the cluster's storage has begun, changed or ended. The duration of a fault does not count against any
/// attempt's timeout.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct StorageChanged {
    pub fault: Option<StorageFault>,
}
