//! The hub's state machine: which facts the log accepts, how events change the state, and which decisions follow.
//!
//! The crate has no clock, I/O or source of randomness. The hub runs it live, auditors run it over an exported log and
//! the simulator runs it in virtual time, and all of them reach the same state and the same decisions.
//!
//! It has three layers, and each depends only on the ones listed before it:
//!
//! 1. The subsystems own the state: [`cluster`], [`tenants`], [`agents`], [`jobs`], [`ledger`], [`scheduler`],
//!    [`aggregation`] and [`verification`]. Their fields are private. The scheduler also keeps the records of the
//!    [`judge`].
//! 2. [`World`] holds them side by side and answers queries that need several of them.
//! 3. [`rules`] admits facts, routes events to the subsystems and derives decisions. [`explain`], [`export`] and
//!    [`replay`] build on it.

#![no_std]

extern crate alloc;

pub mod agents;
pub mod aggregation;
pub mod cluster;
mod collections;
pub mod demand;
mod digest;
pub mod explain;
pub mod export;
pub mod genesis;
pub mod jobs;
pub mod judge;
pub mod ledger;
pub mod replay;
pub mod rules;
pub mod scheduler;
pub mod tenants;
pub mod verification;
mod world;

pub use forge_contract::{adapter, command, random, rejection, remedy};

pub use adapter::Adapters;
pub use command::{Command, CommandError, Committed, Delivery, NotAccepting};
pub use rejection::{FieldFault, Rejection};
pub use remedy::Remedy;
pub use rules::{Agenda, Incompatible, RULES_VERSION, RecordedBatch, leader_started};
pub use world::{
    AccumulatorUsage, EndedAttempt, EventMetadata, Relabelling, RetiredChange, RetiredJob, RowOutcome, ShardPart,
    StateDigest, TaskBlob, TaskRow, World, job_of,
};
