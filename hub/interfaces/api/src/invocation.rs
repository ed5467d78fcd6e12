//! A full description of what one task runs, with which it can be reproduced on another machine.

use crate::resources::Resources;
use crate::tree::FileEntry;
use forge_tasks::command::Spec;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// What one task runs. A Python call is described as a command that makes the call and prints its value.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TaskInvocation {
    /// The ID of the job that defines the task. If a retry has reused the task's result, this is the original job.
    pub job: String,
    pub task: u32,
    /// The command, with its placeholders substituted.
    pub argv: Vec<String>,
    /// The task's environment variables: those that the job sets, and those with the task's number, seed and
    /// parameters. The values of the job's variables are `<hidden>` unless the caller has submitted the task.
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
    /// Files that were left out of the upload. The task sees them in directory listings, but cannot read them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placeholders: Vec<FileEntry>,
}

/// An input of one task.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TaskInputFile {
    #[serde(flatten)]
    pub entry: FileEntry,
    /// Whether all tasks of the job get this file, rather than only this task.
    pub shared: bool,
    pub writable: bool,
}
