//! Records which agents computed the earlier results that a job builds on. If such an agent is later found wrong, the
//! job can then be marked as affected, even after the earlier jobs have been deleted.

use crate::{AgentId, EventIndex, JobId};
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A hash that identifies a job's program. When other agents outvote an agent on a task's result, only that agent's
/// results for the same program are taken back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ProgramId(pub u64);

/// Says that `agent` computed or confirmed some results of the job `source`, which are therefore in doubt if that agent
/// is found wrong.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct Contribution {
    pub agent: AgentId,
    pub source: JobId,
    pub has_tasks: bool,
    /// The program that the source job's tasks ran. `None` if the job has no tasks, or was carried over from an earlier
    /// release.
    pub program: Option<ProgramId>,
    /// The results are taken back only if the agent is found wrong after this event.
    pub since: EventIndex,
}

/// Records which agents computed the results that a job takes from earlier jobs, so that the job can be marked as
/// affected if one of them is found wrong. The event precedes the plan, or the added tasks, that use those results. It
/// adds to any earlier such events of the job.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct LineageRecorded {
    pub job: JobId,
    /// The agents, and their source jobs, behind the task results that the job reuses.
    pub reused: Vec<Contribution>,
    /// How many of all the task results that the job reuses were confirmed by another agent.
    pub confirmed_count: u64,
    /// The agents behind the results of the jobs whose files or values this job reads, and behind those jobs' own
    /// inputs in turn.
    pub inputs: Vec<Contribution>,
}

impl LineageRecorded {
    /// Maximum length of `reused`, and of `inputs`.
    pub const PART_MAX: usize = 1024;
}
