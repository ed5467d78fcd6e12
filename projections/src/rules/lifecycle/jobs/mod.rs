//! Jobs from submission to their end.

pub mod admit;
pub mod apply;
pub mod decide;
pub mod dependencies;
pub mod funding;
pub mod retirement;
