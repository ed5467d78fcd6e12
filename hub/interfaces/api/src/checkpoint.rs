//! The checkpoints of commands, and the retries that start from them.

use crate::readable::counted;
use crate::task::TaskOutput;
use forge_event::JobId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The latest checkpoint of a task that has reached the hub: files from which a later attempt can resume. It is kept
/// however the task ends.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Checkpoint {
    /// ID of the job that saved the checkpoint. In a retry, this is an earlier job until the task saves a new
    /// checkpoint.
    pub job: String,
    pub saved_at: String,
    /// The files in the checkpoint: those under the job's checkpoint paths, and the task's outputs at that time. Absent
    /// unless the task was requested with `checkpoint=true`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<TaskOutput>,
}

/// How many tasks of a retried job resume from the original job's checkpoints. The counts are 0 until the retry has
/// been planned.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Resumption {
    /// The job that is retried.
    pub job: String,
    /// The number of tasks that start from a checkpoint.
    pub tasks: u32,
    /// The number of tasks whose newest checkpoint never reached the hub. They start from an older checkpoint, or from
    /// the beginning.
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
