//! Verifies an exported log by admitting every fact and deriving every decision again.
//!
//! A build can do that only for the batches of its own cluster format and rules. It checks the others as far as it can,
//! and the [`Report`] says which release has to do the rest.
//!
//! This runs offline, with the same code as the hub. A forged log can cause a panic, for example with a plan that its
//! adapter cannot decode, so callers that replay untrusted logs must catch panics.

mod coverage;
mod difference;
mod recheck;
mod report;
mod verifier;

pub use coverage::{Check, CheckedRange, CheckedUpgrade, Restore};
pub use report::{Fault, FaultCode, Report};
pub use verifier::{Options, SignatureCheck, Snapshot, Source, Verifier, verify};
