//! What the index of groups keeps about each job, so that totalling a group reads none of its records.

use forge_api::change::RETRY_OF;
use forge_event::{JobId, Timestamp};
use forge_projections::jobs::{Job, JobState};
use serde::{Deserialize, Serialize};

/// The few facts about one job that are needed to summarise its group of jobs.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Member {
    pub id: JobId,
    pub state: JobState,
    /// The job's total charge, in micro-credits.
    pub charged: u128,
    pub created_at: Timestamp,
    pub ended_at: Option<Timestamp>,
    pub retry_of: Option<JobId>,
}

impl Member {
    /// Extracts the fields of a job that its group's summary needs.
    pub fn of(id: JobId, job: &Job) -> Member {
        let retried = job.submitted.labels.iter().find(|(name, _)| name == RETRY_OF);
        Member {
            id,
            state: job.reported_state(),
            charged: job.charged,
            created_at: job.created_at,
            ended_at: job.ended_at,
            retry_of: retried.and_then(|(_, id)| id.parse().ok()),
        }
    }
}
