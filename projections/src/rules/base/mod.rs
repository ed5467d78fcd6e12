//! What both execution models need.

pub mod agents;
pub mod blobs;
pub mod decider;
pub mod obstacle;
pub mod payments;
