//! Black-box tests for the state machine: property tests, exports, placement and scripts with golden transcripts.

#![allow(clippy::unwrap_used)]

mod additions;
mod blob_quota;
mod dependencies;
mod estimates;
mod export;
mod harness;
mod imported;
mod manual;
mod moves;
mod outages;
mod pacing;
mod placement;
mod properties;
mod queue;
mod script;
mod scripts;
