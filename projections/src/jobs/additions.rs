//! The tasks that clients add to an open job.
//!
//! An addition is a [`Stage`] only until its last task has a row. What lasts is its record on disk, and a summary of
//! all additions whose size does not depend on their number.

use super::{Job, Jobs, Stage};
use crate::adapter::Parameter;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{EventIndex, JobId, RequestOrigin, Run, ShardIndex};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The record of an addition in the projection on disk. It never changes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Addition {
    pub job: JobId,
    pub tasks: Run,
    /// The `tasks.added` event.
    pub recorded: EventIndex,
    /// The request that made the addition, by which a repeated request is recognized.
    pub by: RequestOrigin,
    /// See [`spec_patch`].
    #[serde(serialize_with = "forge_event::byte_string::serialize")]
    pub spec_patch: Vec<u8>,
    #[serde(serialize_with = "forge_event::byte_string::serialize")]
    pub plan_body: Arc<[u8]>,
}

/// The extra state of a stage whose tasks were added to an open job.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct AddedStage {
    /// The job's spec with the addition's patch, in canonical form.
    #[serde(serialize_with = "forge_event::byte_string::serialize")]
    pub spec: Arc<[u8]>,
    /// The number of the addition's tasks that have no row yet.
    pub unfinished_count: u64,
}

/// What a job remembers about its submission and all additions together.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct AdditionSummary {
    /// The columns of the job's table, in the order in which they first appeared.
    pub parameters: Vec<Parameter>,
    /// Whether any task has a private blob, such as the values of its environment variables.
    pub has_variables: bool,
    pub has_several_submitters: bool,
}

impl AdditionSummary {
    /// Adds new columns. An existing column stays numeric only if its new values are numeric too.
    pub(crate) fn add_parameters(&mut self, parameters: Vec<Parameter>) {
        for parameter in parameters {
            match self.parameters.iter_mut().find(|existing| existing.name == parameter.name) {
                Some(existing) => existing.is_numeric &= parameter.is_numeric,
                None => self.parameters.push(parameter),
            }
        }
    }
}

impl Job {
    /// Returns the summary of the additions, or `None` if no tasks have been added.
    pub fn additions(&self) -> Option<&AdditionSummary> {
        self.tasks()?.additions.as_deref()
    }

    /// Returns the stage whose limits apply to a late upload or result of a planned shard.
    ///
    /// An attempt can outlive its task, as when a cancelled one delivers its logs. If its addition has left the state
    /// by then, the job's first stage stands in, because it has the same options.
    pub fn stage_or_first(&self, shard: ShardIndex) -> Option<&Stage> {
        match self.stage_of(shard) {
            None if u64::from(shard) < self.shard_count => self.stages.first(),
            stage => stage,
        }
    }

    /// Counts the tasks of one row as finished, if they were added to an open job. Each addition has its own stage,
    /// which is dropped once all of its tasks have finished.
    pub(super) fn finish_added_tasks(&mut self, tasks: Run) {
        let position = usize::from(self.stage_number_of(tasks.first));
        let stage = &mut self.stages[position];
        assert!(stage.shards.first <= tasks.first && tasks.last <= stage.shards.last, "a row lies within one stage");
        let Some(added) = &mut stage.added else { return };
        added.unfinished_count -= tasks.count();
        if added.unfinished_count == 0 {
            self.stages.remove(position);
        }
    }
}

impl Jobs {
    /// Adds tasks to an open job, as a stage of their own.
    pub(crate) fn add_tasks(&mut self, id: JobId, stage: Stage, summary: AdditionSummary) {
        // An addition has a record on disk, as an ended attempt does, so `has_records_on_disk` has to hold from now on.
        self.count_attempt_record();
        self.update(id, |job| {
            job.shard_count += stage.shards.count();
            job.stages.push(stage);
            job.tasks_mut().additions = Some(Arc::new(summary));
        });
    }
}

fn fields_of(object: &[u8]) -> Option<Map<String, Value>> {
    serde_json::from_slice(object).ok()
}

/// Returns the top-level fields in which an addition's spec differs from its job's, with null for those that it lacks.
///
/// # Examples
/// ```
/// use forge_projections::jobs::{patched_spec, spec_patch};
///
/// let job = br#"{"function":"f","items":[1]}"#;
/// let patch = spec_patch(job, br#"{"function":"f","items":[2]}"#);
/// assert_eq!(patch, br#"{"items":[2]}"#);
/// assert_eq!(patched_spec(job, &patch), Some(serde_json::json!({"function": "f", "items": [2]})));
/// ```
pub fn spec_patch(job_spec: &[u8], added_spec: &[u8]) -> Vec<u8> {
    let inherited = fields_of(job_spec).unwrap_or_default();
    let mut patch = fields_of(added_spec).unwrap_or_default();
    for name in inherited.keys() {
        patch.entry(name).or_insert(Value::Null);
    }
    patch.retain(|name, value| inherited.get(name) != Some(value));
    Value::Object(patch).to_string().into_bytes()
}

/// Reverses [`spec_patch`]. Returns `None` unless both arguments are JSON objects.
pub fn patched_spec(job_spec: &[u8], patch: &[u8]) -> Option<Value> {
    let mut spec = fields_of(job_spec)?;
    spec.extend(fields_of(patch)?);
    Some(spec.into())
}
