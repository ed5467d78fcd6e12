//! The checkpoints of commands, and the retries that start from them.

use crate::readable::counted;
use crate::task::TaskOutput;
use forge_event::JobId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The last state that a task has saved and delivered. It is kept however the task ends.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Checkpoint {
    /// ID of the job that saved the checkpoint. In a retry, this is an earlier job until the task saves a new
    /// checkpoint.
    pub job: String,
    pub saved_at: String,
    /// The checkpoint paths and the outputs at that time. Absent unless the task was requested with `checkpoint=true`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<TaskOutput>,
}

/// The checkpoints from which a retry starts. The counts are 0 until it has been planned.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Resumption {
    /// The job that is retried.
    pub job: String,
    /// The number of tasks that start from a checkpoint.
    pub tasks: u32,
    /// The number of tasks whose newest checkpoint did not arrive. They start from an older one, or from the beginning.
    pub undelivered: u32,
    /// A human-readable warning about the `undelivered` checkpoints. Null if there are none.
    pub warning: Option<String>,
}

impl Resumption {
    /// Creates the response, with a warning if the last checkpoints of `undelivered` tasks did not arrive.
    pub fn new(job: JobId, tasks: u32, undelivered: u32) -> Resumption {
        let mut warning = None;
        if undelivered > 0 {
            let tasks = counted(undelivered.into(), "task");
            warning = Some(format!(
                "the last checkpoint of {tasks} of {job} did not arrive, so the work that it had saved is repeated"
            ));
        }
        Resumption { job: job.to_string(), tasks, undelivered, warning }
    }
}
