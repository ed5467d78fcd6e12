//! The life cycle of jobs, leases and results.

pub mod blobs;
pub mod credits;
pub mod jobs;
pub mod outages;
pub mod results;
pub mod scheduling;
pub mod trust;
