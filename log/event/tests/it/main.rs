//! Tests of the encoding of events.

mod bytes;
mod golden;
mod samples;
