//! The events of the replicated log, and their binary encoding.
//!
//! `README.md` specifies every event and file format.
//!
//! # Examples
//!
//! Encode an [`EventBatch`], advance the hash chain, and decode the batch again:
//!
//! ```
//! use forge_event::{Elapsed, EventBatch, Head, ProviderCreated, RulesVersion, Timestamp, Version, codec};
//!
//! let batch = EventBatch {
//!     version: Version::CURRENT,
//!     expected: Head::default(),
//!     at: Timestamp(0),
//!     elapsed: Elapsed(0),
//!     salt: [0; 32],
//!     rules_version: RulesVersion(1),
//!     facts: vec![ProviderCreated { name: "acme".into() }.into()],
//!     decisions: Vec::new(),
//! };
//! let frame = codec::encode_batch(&batch);
//! let head = batch.expected.after(&frame, batch.len());
//! assert_eq!((head.batches, head.events), (1, 1));
//! assert_eq!(codec::decode_batch(&frame), Ok((batch, frame.len())));
//! ```
#![no_std]

extern crate alloc;

mod agents;
pub mod archive;
pub mod batch;
pub mod byte_string;
pub mod chain;
mod cluster;
pub mod codec;
pub mod digest;
pub mod earlier;
mod endings;
pub mod event;
mod failure;
mod failure_code;
mod features;
pub mod gpu;
pub mod id;
mod job_limits;
mod jobs;
mod json;
mod ledger;
pub mod limits;
mod lineage;
mod outages;
mod permissions;
mod pools;
mod resources;
mod results;
mod rule_faults;
pub mod runs;
mod scheduler;
pub mod signing;
mod tasks;
mod tenants;
pub mod time;
mod trust;
pub mod unit;
pub mod verification;
mod version;

// For `named!`, whose callers may not have these in scope.
#[doc(hidden)]
pub use {alloc::borrow::Cow, schemars};

pub use agents::*;
pub use batch::{EventBatch, Fact, RequestOrigin, RulesVersion};
pub use chain::Head;
pub use cluster::*;
pub use digest::Digest;
pub use earlier::{DisputeEnded, FailuresConfirmed};
pub use endings::{AttemptLimit, Blame, Ending, NextAttempt, Payer, RequeueReason};
pub use event::{Category, Event, ProjectRef, ProviderRef};
pub use failure::*;
pub use failure_code::FailureCode;
pub use features::Features;
pub use gpu::{GpuLoad, GpuSet, GpuUse, Gpus};
pub use id::*;
pub use job_limits::{JobLimit, LimitUnit, Limits};
pub use jobs::*;
pub use json::{deserialize_name, schema_of_names};
pub use ledger::*;
pub use lineage::*;
pub use outages::*;
pub use permissions::{Credential, Grantee, Permission, Reach};
pub use pools::*;
pub use resources::Resources;
pub use results::*;
pub use rule_faults::{RulesFaulted, Step};
pub use runs::{Run, Runs};
pub use scheduler::*;
pub use tasks::*;
pub use tenants::*;
pub use time::{Clocks, DurationMs, Elapsed, Timestamp};
pub use trust::*;
pub use unit::{Credits, Rate};
pub use verification::{VerificationChanged, VerificationSetting};
pub use version::{CLUSTER_FORMAT, RELEASE, Release, Version, applies_format, imports_format};
