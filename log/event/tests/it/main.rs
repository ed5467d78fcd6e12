//! Tests of the encoding of events.

mod bytes;
mod failure_codes;
mod golden;
mod released;
mod samples;
