//! Tests of the wire format, and of both state machines against each other.

mod golden;
mod pair;
