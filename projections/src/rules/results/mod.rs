//! Results: received, accepted or rejected, signed by their agent, and folded into an accumulator.

pub(super) mod admit;
pub(super) mod apply;
pub(super) mod decide;
