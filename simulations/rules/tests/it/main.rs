//! Tests of verification, scheduling and scale against the hub's rules.

mod attacks;
mod scale;
mod scheduling;
