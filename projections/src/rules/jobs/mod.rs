//! Jobs from submission to their end.

pub(super) mod admit;
pub(super) mod apply;
pub(super) mod decide;
pub(super) mod dependencies;
pub(super) mod escrow;
pub(super) mod funding;
pub(super) mod obstacle;
pub(super) mod retirement;
