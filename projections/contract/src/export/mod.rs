//! The public JSON form of events.

mod data;
pub mod json;
mod request;

pub use data::{Context, EventData, LedgerPosting, PaidShards, VerificationCounts};
pub use request::{canonical_request, verify_mode};
