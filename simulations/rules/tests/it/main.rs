//! Tests of verification, scheduling and scale against the hub's rules.

mod cheating;
mod scale;
mod scheduling;
