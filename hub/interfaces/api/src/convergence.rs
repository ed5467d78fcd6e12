//! How a job's estimate converges as results arrive.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The estimate from the first `shards` results of a job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Estimate {
    /// Number of results included, in order of acceptance.
    pub shards: u64,
    pub samples: u64,
    pub value: f64,
    /// Standard error.
    pub error: f64,
}

/// Successive estimates of a job's result.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Convergence {
    /// Estimates after 1, 2, 4, … results and after all of them. Empty if the job kind has no running estimate.
    pub data: Vec<Estimate>,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
}
