//! Results: received, accepted or rejected, and signed by their agent.

pub mod admit;
pub mod apply;
pub mod decide;
