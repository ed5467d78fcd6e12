//! Verifies an exported log by admitting every fact and deriving every decision again.
//!
//! This runs offline, with the same code as the hub. A forged log can cause a panic, for example with a plan that its
//! adapter cannot decode, so callers that replay untrusted logs must catch panics.

mod report;
mod verifier;

pub use report::{Fault, FaultCode, Report};
pub use verifier::{Options, SOURCE_BYTES_MIN, SignatureCheck, Source, Verifier, verify};
