//! Pool events. A *pool* starts machines on demand when there is work, through an *engine* such as Slurm.
//!
//! A pool is identified by its first `pool.polled` event, and a machine by its `machine.requested` event.

use crate::{CommandConsent, Digest, DurationMs, EventIndex, ProviderId, named};
use alloc::string::String;
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The settings of a pool, which starts machines on demand. Properties of its machines that are not set here are
/// learned from its agents.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct PoolSpec {
    /// The user and host of the process that runs the pool.
    pub runner: String,
    pub engine: String,
    /// A fingerprint of the settings that the hub does not see, such as the Slurm partition. It changes whenever they
    /// do.
    pub fingerprint: String,
    /// The limit on pending and running machines together. It is 0 once the pool has been stopped.
    pub machines_max: u32,
    pub cpus: Option<u32>,
    pub memory_bytes: Option<u64>,
    /// A pool that declares GPUs starts machines only for work that needs some.
    pub gpu: Option<String>,
    pub region: Option<String>,
    pub kinds: Vec<String>,
    pub commands: CommandConsent,
    #[serde(rename = "time_limit_ms")]
    pub time_limit: Option<DurationMs>,
    /// How long the pool's agents wait for work before they leave.
    #[serde(rename = "idle_timeout_ms")]
    pub idle_timeout: DurationMs,
    /// The number of hosts that the pool is configured to use, or 0 if its engine, such as Slurm, chooses the hosts.
    #[serde(default)]
    pub host_count: u32,
}

/// The process that runs a pool has reported its state. Only polls that change something are recorded.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct PoolPolled {
    pub provider: ProviderId,
    pub name: String,
    pub spec: PoolSpec,
    /// The machines that the pool's engine (such as Slurm) has, in ascending order, or `None` if it could not list
    /// them.
    pub listed: Option<Vec<EventIndex>>,
    /// The listed machines that have failed, in ascending order.
    pub failed: Vec<EventIndex>,
    /// The engine's message about the newest failed machine.
    pub failure: Option<String>,
    /// The engine's reason why the oldest pending machine has not started.
    pub note: Option<String>,
    /// An error of the engine that concerns no single machine.
    pub error: Option<String>,
    /// The digests of new enrolment tokens, one for each machine that the hub may ask the pool to start.
    pub token_digests: Vec<Digest>,
}

impl PoolPolled {
    /// The highest value that a pool may set as its limit on machines.
    pub const MACHINES_MAX: u32 = 10_000;
    /// Maximum number of machines that one poll starts.
    pub const STARTS_MAX: u32 = 64;
    /// Maximum size of each of the engine's messages.
    pub const TEXT_BYTES_MAX: usize = 1000;
}

/// A pool has started or stopped holding off on new machines. It holds off while the machines that other pools are
/// starting will cover the waiting work.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct PoolDeferred {
    pub pool: EventIndex,
    pub is_deferring: bool,
}

/// The process that runs a pool has stopped polling the hub.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct PoolLost {
    pub pool: EventIndex,
}

/// A pool that has not polled the hub for a long time is removed from the state, together with the enrolment tokens of
/// its machines.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct PoolForgotten {
    pub pool: EventIndex,
}

/// The hub asks a pool to start a machine. The event also creates the single-use enrolment token for the machine's
/// agent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct MachineRequested {
    pub pool: EventIndex,
    pub token_digest: Digest,
}

named! {
    /// Why a pool no longer has a machine.
    pub enum MachineEnd {
        /// The machine has gone after its agent had work.
        Exited = "exited",
        /// The machine has gone, and its agent never had work.
        Unused = "unused",
        /// The machine has gone, and its agent never connected.
        Failed = "failed",
        /// The machine is still pending, but no longer needed.
        Withdrawn = "withdrawn",
    }
}

/// A pool's machine has gone or is no longer needed, so the machine and its enrolment token are removed from the state.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct MachineEnded {
    pub pool: EventIndex,
    pub machine: EventIndex,
    pub reason: MachineEnd,
}
