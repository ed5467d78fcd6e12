//! The tasks that clients add to an open job.
//!
//! An *open* job accepts more tasks after its submission, and an *addition* is the tasks that one request has added. An
//! addition is kept in the state, as a [`Stage`], only until its last task has finished. What remains is its record on
//! disk, and a summary of all additions whose size does not depend on their number.

use super::{Job, Jobs, Stage};
use crate::adapter::Parameter;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{EventIndex, JobId, RequestOrigin, Run, ShardIndex};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The on-disk record of one request that added tasks to an open job. It never changes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Addition {
    pub job: JobId,
    pub tasks: Run,
    /// The `tasks.added` event.
    pub recorded: EventIndex,
    /// The request that made the addition, by which a repeated request is recognized.
    pub by: RequestOrigin,
    /// The fields in which the spec of the added tasks differs from the job's spec. See [`spec_patch`].
    #[serde(serialize_with = "forge_event::byte_string::serialize")]
    pub spec_patch: Vec<u8>,
    #[serde(serialize_with = "forge_event::byte_string::serialize")]
    pub plan_body: Arc<[u8]>,
}

/// The extra state of a stage whose tasks were added to an open job.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct AddedStage {
    /// The spec of the added tasks as canonical JSON: the job's spec, with the fields that the request has changed.
    #[serde(serialize_with = "forge_event::byte_string::serialize")]
    pub spec: Arc<[u8]>,
    /// The number of the added tasks that have not finished yet.
    pub unfinished_count: u64,
}

/// A summary of all tasks of an open job, both those submitted with it and those added later.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct AdditionSummary {
    /// The parameters of the job's tasks, in the order in which they first appeared. They are the columns of the job's
    /// table of tasks.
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
    /// Returns the summary that an open job keeps once tasks have been added to it, or `None` if none have been added.
    pub fn additions(&self) -> Option<&AdditionSummary> {
        self.tasks()?.additions.as_deref()
    }

    /// Returns the stage that a shard belongs to, or `None` if the shard has not been planned.
    ///
    /// Tasks that were added to an open job lose their stage once they have all finished. An attempt can still upload
    /// files after that, as when a cancelled attempt delivers its logs. The job's first stage is returned in that case,
    /// because it has the same options and limits.
    pub fn stage_or_first(&self, shard: ShardIndex) -> Option<&Stage> {
        match self.stage_of(shard) {
            None if u64::from(shard) < self.shard_count => self.stages.first(),
            stage => stage,
        }
    }

    /// Counts `tasks` as finished, if they were added to an open job. The tasks that one request has added form a stage
    /// of their own, which is dropped once all of them have finished.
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

/// Returns a JSON object of the top-level fields in which the spec of added tasks differs from their job's spec. A
/// field that only the job's spec has is set to `null`.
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
