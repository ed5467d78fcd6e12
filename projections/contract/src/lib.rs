//! The types that the state machine shares with the code around it: job kinds, the REST API and its clients.
//!
//! This crate holds no state and makes no decisions, so using it does not link the scheduler.

#![no_std]

extern crate alloc;

pub mod adapter;
pub mod command;
pub mod export;
pub mod ledger;
pub mod limits;
pub mod message;
pub mod random;
pub mod rejection;
pub mod remedy;
pub mod states;
pub mod units;

pub use adapter::Adapters;
pub use command::{CommandError, NotAccepting};
pub use rejection::{FieldFault, Rejection};
pub use remedy::Remedy;

/// Returns the digest of a small value's binary encoding.
fn digest_of(value: &impl serde::Serialize) -> forge_event::Digest {
    forge_event::Digest::of(&postcard::to_vec(value).expect("the value is serializable"))
}
