//! What both execution models need.

pub mod access;
pub mod agents;
pub mod blobs;
pub mod candidates;
pub mod decider;
pub mod funding;
pub mod history;
pub mod jobs;
pub mod leases;
pub mod obstacle;
pub mod payments;
pub mod recall;
pub mod results;
pub mod retries;
pub mod trust;
