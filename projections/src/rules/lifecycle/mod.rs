//! The life cycle of jobs, leases and results.

pub mod jobs;
pub mod outages;
pub mod results;
pub mod scheduling;
