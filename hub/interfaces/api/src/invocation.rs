//! All that is needed to run one task somewhere else.

use crate::resources::Resources;
use crate::tree::FileEntry;
use forge_tasks::command::Spec;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// What one task runs. A Python call is described as a command that makes the call and prints its value.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TaskInvocation {
    /// The job that defines the task. For a task that a retry has kept, that is the original.
    pub job: String,
    pub task: u32,
    /// The command, with its placeholders substituted.
    pub argv: Vec<String>,
    /// The job's variables, and the task's number, seed and parameters. The values of the job's variables are `<hidden>`
    /// unless the caller has submitted the task.
    pub env: BTreeMap<String, String>,
    /// The spec of a command job that has only this task. It names the outputs, software, secrets and volumes.
    #[schema(value_type = Object)]
    pub spec: Spec,
    pub resources: Resources,
    /// The packages that a Python call was given.
    pub packages: Vec<String>,
    /// The task's files, including those from earlier jobs. `/v1/jobs/{id}/tasks/{n}/inputs` has their contents.
    pub inputs: Vec<TaskInputFile>,
    /// The text of further input files, by path.
    pub inline_inputs: BTreeMap<String, String>,
    /// The files that were not sent, which the task can list but not read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placeholders: Vec<FileEntry>,
}

/// An input of one task.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TaskInputFile {
    #[serde(flatten)]
    pub entry: FileEntry,
    /// Whether the job's other tasks have it too.
    pub shared: bool,
    pub writable: bool,
}
