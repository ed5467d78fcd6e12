//! What a job builds on, so that a recall of earlier results reaches it even after their jobs have been deleted.

use crate::{AgentId, EventIndex, JobId};
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A hash of a program. When a machine is outvoted, only its results of the same program are recalled.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ProgramId(pub u64);

/// The results of one job that rest on one agent's word.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct Contribution {
    pub agent: AgentId,
    pub source: JobId,
    pub has_tasks: bool,
    /// The program of those tasks, unless they were imported.
    pub program: Option<ProgramId>,
    /// A verdict against the agent recalls the results if it follows this event.
    pub since: EventIndex,
}

/// Names the agents behind what a job takes from earlier jobs. It precedes the plan or the addition that takes it,
/// and adds to what has been recorded.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct LineageRecorded {
    pub job: JobId,
    /// The contributions to the rows that the job reuses.
    pub reused: Vec<Contribution>,
    /// The number of all its reused rows that are confirmed.
    pub confirmed_count: u64,
    /// The contributions to the jobs whose files or values it reads, and to their inputs in turn.
    pub inputs: Vec<Contribution>,
}

impl LineageRecorded {
    /// Maximum length of `reused`, and of `inputs`.
    pub const PART_MAX: usize = 1024;
}
