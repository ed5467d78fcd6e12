//! Events, and the bytes in which they are stored. `README.md` describes every event and format.
#![no_std]

extern crate alloc;

mod agents;
pub mod archive;
pub mod batch;
pub mod chain;
mod cluster;
pub mod codec;
pub mod digest;
pub mod event;
pub mod gpu;
pub mod id;
mod jobs;
mod json;
mod ledger;
pub mod limits;
mod read;
mod results;
pub mod runs;
mod scheduler;
pub mod signing;
mod tenants;
pub mod time;
mod trust;
pub mod unit;
pub mod verification;

pub use agents::*;
pub use batch::{EventBatch, Fact, RequestOrigin, RulesVersion};
pub use chain::Head;
pub use cluster::*;
pub use digest::Digest;
pub use event::{Category, Event};
pub use gpu::Gpus;
pub use id::*;
pub use jobs::*;
pub use ledger::*;
pub use results::*;
pub use runs::{Run, Runs};
pub use scheduler::*;
pub use tenants::*;
pub use time::{DurationMs, Timestamp};
pub use trust::*;
pub use unit::{Credits, Rate};
pub use verification::{VerificationChanged, VerificationSetting};
