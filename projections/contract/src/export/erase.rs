//! What the members of a project no longer see of a job's events once the job has been deleted.
//!
//! The log cannot change. It still has the results of built-in kinds' shards and the hub's error messages, and it has
//! the pickles and values that earlier releases and other agents have put there.

use super::EventData;
use serde_json::Value;

/// Returns whether a spec, or a part of one, has a function or arguments inline.
fn has_pickles(spec: &Value) -> bool {
    ["function", "items"].into_iter().any(|field| spec[field].is_object())
}

impl EventData {
    /// Empties the fields that can hold a job's data, if the job `is_deleted`, which gets the job's ID.
    pub fn erase_if(&mut self, mut is_deleted: impl FnMut(&str) -> bool) {
        match self {
            EventData::JobSubmitted { job, body, body_json, .. }
                if body_json.as_ref().is_some_and(|body| has_pickles(&body["spec"])) && is_deleted(job) =>
            {
                body.clear();
                *body_json = None;
            }
            EventData::TasksAdded { job, spec_patch, .. } if has_pickles(spec_patch) && is_deleted(job) => {
                *spec_patch = Value::Null;
            }
            EventData::JobReduced { job, document, document_json, summary, .. } if is_deleted(job) => {
                (*document, *document_json, *summary) = (None, None, None);
            }
            EventData::ResultReceived { job, inline, .. } if is_deleted(job) => inline.fill(None),
            EventData::StagePlanned { job, plan_body: text, .. }
            | EventData::CheckpointReceived { job, inline: text, .. }
            | EventData::AttemptSalvaged { job, result: text, .. }
            | EventData::AttemptLogged { job, text, .. }
            | EventData::EffectFailed { job, detail: text, .. }
            | EventData::ShardAbandoned { job, detail: text, .. }
            | EventData::JobFailed { job, detail: text, .. }
                if is_deleted(job) =>
            {
                text.clear();
            }
            _ => {}
        }
    }
}
