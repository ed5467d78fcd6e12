//! Agent sessions against a fake hub and a real one.

mod counted;
mod hub;
mod loopback;
pub mod support;
