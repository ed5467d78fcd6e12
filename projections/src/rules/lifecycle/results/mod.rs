//! Results: received, accepted or rejected, signed by their agent, and folded into an accumulator.

pub mod admit;
pub mod apply;
pub mod decide;
