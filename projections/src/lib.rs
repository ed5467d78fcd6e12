//! The state machine of the hub: which facts the log takes, what they do to the state, and which decisions follow.
//!
//! Pure: no clock, no I/O, no randomness. The hub runs it live, auditors run it over an exported log, and the simulator runs it
//! under virtual time. All of them get the same state and the same decisions.
#![no_std]

extern crate alloc;

pub mod adapter;
pub mod admit;
pub mod command;
pub mod cow;
mod cow_list;
pub mod decide;
mod digest;
pub mod explain;
pub mod export;
pub mod genesis;
pub mod price;
mod random;
pub mod rejection;
pub mod replay;
mod state;
mod transitions;

pub use adapter::Adapters;
pub use command::{Command, CommandError, Committed, Delivery, Refusing};
pub use rejection::{FieldFault, Rejection};
pub use state::{
    EventMetadata, Payout, StateDigest, World, accounting, agents, aggregator, alert, budgets, cluster, jobs, projects,
    scheduler, verification,
};
pub use transitions::RecordedBatch;
