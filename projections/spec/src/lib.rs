//! The tools with which every kind of job describes, checks and encodes its specs and its results.
//!
//! A kind declares the [`fields`] of its spec once. Validation, the [`faults`] that a client sees, the JSON Schema and
//! the reference manual all follow from that declaration, and the same goes for its [`results`].
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod canonical;
pub mod csv;
pub mod encoding;
pub mod extensible;
pub mod faults;
pub mod fields;
pub mod json;
pub mod results;
