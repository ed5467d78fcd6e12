//! Deterministic simulation of entire clusters on one thread. The clock, network and disk are simulated; the sequencer,
//! state, session logic and Raft log are production code.
//!
//! [`run_seed`] runs one seed. The same seed always produces the same run.

#[cfg(not(tokio_unstable))]
compile_error!(
    "the simulator requires `--cfg tokio_unstable`; setting RUSTFLAGS overrides the flags in .cargo/config.toml"
);

pub mod agents;
mod blob_folder;
mod broken_kind;
pub mod churn;
pub mod clients;
pub mod clock;
pub mod cuts;
mod declared;
pub mod disk;
mod durability;
mod faults;
pub mod files;
mod holds;
mod hub_faults;
pub mod invariants;
pub mod lasting;
mod lifecycles;
pub mod long_shards;
mod matrices;
pub mod network;
mod node;
mod oracle;
mod outcomes;
mod payments;
pub mod plan;
mod report;
mod rest;
mod rollback;
mod setup;
pub mod steps;
mod storage;
pub mod trace;
mod upgrade;
mod work;
mod world;

pub use forge_rule_simulations::{cpu_count, rng, run_on_threads};
pub use report::{Corpus, Failure, Report};
pub use storage::Hang;
pub use world::{plan_of, run_seed};

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Options for a run, other than its seed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Record every step as text.
    pub keep_lines: bool,
    /// Inject no faults.
    pub without_faults: bool,
    /// Put the endpoints up to 300 ms apart, whatever the seed.
    pub wide_area: bool,
    /// Replace nodes and disks while files are uploaded, instead of running jobs.
    pub durability: bool,
    /// Found a declared cluster and replace its nodes' disks, instead of running jobs.
    pub declared: bool,
    /// Inject long outages of the hub, and no fault of any agent.
    pub hub_faults: bool,
    /// End the usual faults with some that last, and require progress meanwhile.
    pub liveness: bool,
    /// Run one pattern of lasting cuts and check the status, instead of the usual jobs and faults.
    pub cuts: bool,
    /// Upgrade the cluster to the next format, with faults at each step.
    pub upgrade: bool,
    /// Run long shards among short ones, instead of the usual jobs and faults.
    pub long_shards: Option<long_shards::LongShards>,
}

/// The workloads besides plain jobs. A large enough set of seeds must include each of them.
pub const WORKLOADS: [&str; 42] = [
    "wide-area network",
    "task moved",
    "summary read",
    "shard held back",
    "calls batched",
    "tasks added",
    "task cancelled",
    "task retried",
    "failure probed",
    "task confirmed",
    "machine set aside",
    "task outvoted",
    "task undecided",
    "task preempted",
    "preemption refused",
    "task preempted for a share",
    "task checkpointed",
    "phase observed",
    "dependent job started",
    "blob uploaded",
    "blob downloaded",
    "upload over quota",
    "work held back by the quota",
    "private blob requested",
    "failed tasks retried",
    "job reused",
    "later stage planned",
    "multi-stage job succeeded",
    "output downloaded",
    "agent retired",
    "job retired",
    "retired job read",
    "retired jobs received",
    "retired job deleted",
    "job deleted before it retired",
    "job deletion rejected",
    "retired job labelled",
    "job expired",
    "blob deleted",
    "deletion of an input rejected",
    "blob expired",
    "log pruned",
];

/// All fault types. A large enough set of seeds must trigger each of them.
pub const FAULTS: [&str; 40] = [
    "message lost",
    "message delayed",
    "message reordered",
    "message duplicated",
    "message cut by partition",
    "partition, two-way",
    "partition, one-way",
    "link cut, two-way",
    "link cut, one-way",
    "crash",
    "crash during a write",
    "crash during an election",
    "leader crashed",
    "leader transferred",
    "power cut of all nodes",
    "sector lost",
    "sector torn",
    "slow disk",
    "hanging disk",
    "request hit a bug",
    "job hit a bug",
    "clock skewed",
    "snapshot taken",
    "restart from snapshot",
    "purged log seen",
    "stale batch ignored",
    "node rolled back",
    "REST request retried",
    "agent left",
    "agent crashed",
    "salvage interrupted",
    "offer changed",
    "crashed shards reported",
    "checkpoint taken",
    "shard resumed",
    "leases resumed",
    "lease stolen",
    "message sent twice by an agent",
    "second session opened",
    "outcome unknown to client",
];

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
