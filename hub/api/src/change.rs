//! The bodies of `PATCH /v1/jobs/{id}` and `POST /v1/jobs/{id}/retry`.

use crate::dependency::{self, DependencyRequest};
use crate::fields::formats::{self, line, valid, valid_duration};
use crate::fields::{self, Request, request};
use crate::submit::{LimitsRequest, PRIORITY_DEFAULT, RequirementsRequest, request_of};
use forge_adapters::faults::Faults;
use forge_adapters::fields::Type;
use forge_event::*;
use forge_projections::FieldFault;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The label that links a retry to the failed or cancelled job it repeats.
pub const RETRY_OF: &str = "retry-of";
/// The W3C trace context header, and the label that records it for a job's submission.
pub const TRACEPARENT: &str = "traceparent";

/// Returns the trace ID and span ID of a well-formed `traceparent`: `00-TRACE-SPAN-FLAGS` in lowercase hex.
pub fn trace_and_span(traceparent: &str) -> Option<(&str, &str)> {
    let is_hex = |part: &str| part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let is_id = |part: &str| is_hex(part) && part.contains(|c| c != '0');
    let mut parts = traceparent.split('-');
    let [version, trace, span, flags] = [(); 4].map(|()| parts.next().unwrap_or_default());
    let lengths = [version, trace, span, flags].map(str::len);
    let fits = lengths == [2, 32, 16, 2] && version == "00" && parts.next().is_none();
    (fits && is_id(trace) && is_id(span) && is_hex(flags)).then_some((trace, span))
}

request! {
    /// Changes to a job, as a JSON merge patch: omitted fields are unchanged, and null restores the default.
    pub struct ChangeRequest {
        /// Display name.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        name: Option<Option<String>> = optional(line("nightly")),
        /// Labels to set. A null value removes the label; labels that are not listed are unchanged.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        labels: Option<Option<BTreeMap<String, Option<String>>>> = optional(formats::labels(true)),
        /// Each step doubles the job's share of the project's agents. Takes effect immediately.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        priority: Option<Option<u8>> = optional(Type::Integer(0..=9)),
        /// Limits on cost, time and retries.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        limits: Option<Option<LimitsChangeRequest>> = optional(LimitsRequest::describe()),
    }
}

request! {
    /// What a retry does differently from the original, as a JSON merge patch: omitted fields are unchanged, and null
    /// restores the default.
    pub struct RetryRequest {
        /// Display name.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        name: Option<Option<String>> = optional(line("nightly")),
        /// Labels to set. A null value removes the label; labels that are not listed are unchanged.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        labels: Option<Option<BTreeMap<String, Option<String>>>> = optional(formats::labels(true)),
        /// Each step doubles the job's share of the project's agents.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        priority: Option<Option<u8>> = optional(Type::Integer(0..=9)),
        /// Limits on cost, time and retries.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        limits: Option<Option<LimitsChangeRequest>> = optional(LimitsRequest::describe()),
        /// The requirements to change. Those that are not listed are unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        requirements: Option<serde_json::Map<String, Value>> = optional(RequirementsRequest::describe()),
        /// The dependencies, in place of all of the original's. An empty list removes them.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<Vec<DependencyRequest>> = optional(dependency::list()),
        /// How long each task may run. Only for a job with tasks.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        time_limit: Option<String> = optional(formats::duration()),
        /// The digest of a manifest of input files, in place of the original's. Only for a command.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        inputs: Option<String> = optional(Type::Blob),
        /// Run only the tasks that did not succeed. The new job also has the rows and files of those that did.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        failed_only: Option<bool> = optional(Type::Boolean),
    }
}

/// Changes to a job's limits. An absent field is left unchanged, and null resets it to its default.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize)]
pub struct LimitsChangeRequest {
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub max_credits: Option<Option<String>>,
    /// Time limit, measured from submission.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Option<String>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<Option<u16>>,
}

/// Distinguishes an explicit null, `Some(None)`, from an absent field, `None`.
pub(crate) fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// Returns the changes that `body` makes to `job`, sorted by [`JobChange::order`].
///
/// # Errors
/// One fault per invalid field.
pub fn read(body: &Value, job: &JobSubmitted) -> Result<Vec<JobChange>, Vec<FieldFault>> {
    let ChangeRequest { name, labels, priority, limits } = Request::read(body)?;
    let mut changes = Vec::from_iter(name.map(JobChange::Name));
    if let Some(labels) = labels {
        let labels = labels.unwrap_or_else(|| job.labels.iter().map(|(name, _)| (name.clone(), None)).collect());
        changes.extend(labels.into_iter().map(|(name, value)| JobChange::Label(name, value)));
    }
    changes.extend(priority.map(|priority| JobChange::Priority(priority.unwrap_or(PRIORITY_DEFAULT))));
    if let Some(limits) = limits {
        let reset = LimitsChangeRequest { max_credits: Some(None), deadline: Some(None), max_attempts: Some(None) };
        let LimitsChangeRequest { max_credits, deadline, max_attempts } = limits.unwrap_or(reset);
        changes.extend(max_credits.map(|credits| JobChange::MaxCredits(credits.as_deref().map(valid))));
        changes.extend(deadline.map(|deadline| JobChange::Deadline(deadline.map(|text| valid_duration(&text).0))));
        changes.extend(max_attempts.map(JobChange::MaxAttempts));
    }
    changes.retain(|change| is_new(job, change));
    Ok(changes)
}

fn is_new(job: &JobSubmitted, change: &JobChange) -> bool {
    let label = |name: &str| job.labels.iter().find(|(known, _)| known == name).map(|(_, value)| value);
    match change {
        JobChange::Name(name) => job.name != *name,
        JobChange::Label(name, value) => label(name) != value.as_ref(),
        JobChange::Priority(priority) => job.priority != *priority,
        JobChange::MaxCredits(credits) => job.limits.max_credits != *credits,
        JobChange::Deadline(deadline_ms) => job.limits.deadline_ms != *deadline_ms,
        JobChange::MaxAttempts(count) => job.limits.max_attempts != *count,
        JobChange::Paused(_) => true,
    }
}

/// A validated [`RetryRequest`].
#[derive(Clone, PartialEq, Debug)]
pub struct Retry {
    /// The request that resubmits the job, patched and labelled with the original's ID.
    pub request: Value,
    pub is_failed_only: bool,
}

/// Reads the request to retry a job. Some of its fields are allowed only if the job `has_tasks`.
///
/// # Errors
/// One fault per invalid field of `body`.
pub fn retry(body: &Value, id: JobId, job: &JobSubmitted, has_tasks: bool) -> Result<Retry, Vec<FieldFault>> {
    let RetryRequest { time_limit, inputs, failed_only, .. } = Request::read(body)?;
    let is_failed_only = failed_only == Some(true);
    let mut faults = Faults::default();
    let for_tasks =
        [("/time_limit", time_limit.is_some()), ("/inputs", inputs.is_some()), ("/failed_only", is_failed_only)];
    for (pointer, is_set) in for_tasks {
        if is_set && !has_tasks {
            let detail = format!("applies only to jobs with tasks, and {id} is of kind `{}`", job.kind);
            faults.add(pointer, "out-of-range", detail, "omit it to retry the whole job");
        }
    }
    fields::finish(faults, Some(()))?;
    let mut patch = body.as_object().cloned().unwrap_or_default();
    patch.remove("failed_only");
    let of_spec = ["time_limit", "inputs"].into_iter().filter_map(|name| patch.remove_entry(name));
    let spec: serde_json::Map<String, Value> = of_spec.collect();
    if has_tasks {
        patch.insert("spec".into(), spec.into());
    }
    let mut request = request_of(job);
    if let Some(labels) = request.get_mut("labels").and_then(Value::as_object_mut) {
        // The retry does not belong to the original's trace.
        labels.remove(TRACEPARENT);
    }
    let mut request = Value::Object(request);
    merge(&mut request, &Value::Object(patch));
    merge(&mut request, &json!({"labels": {RETRY_OF: id.to_string()}}));
    Ok(Retry { request, is_failed_only })
}

/// Applies a JSON merge patch (RFC 7396).
pub fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (name, value) in patch {
        merge(&mut target[name], value);
    }
    if let Value::Object(fields) = target {
        fields.retain(|_, value| !value.is_null());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job() -> JobSubmitted {
        let labels = vec![("draft".into(), "yes".into()), ("team".into(), "ocean".into())];
        let limits = Limits { deadline_ms: Some(300_000), ..Limits::default() };
        JobSubmitted { name: Some("call".into()), priority: 5, labels, limits, ..JobSubmitted::default() }
    }

    #[test]
    fn unchanged_values_are_ignored() {
        let body = json!({"priority": 7, "name": "call", "labels": {"draft": null, "team": "ocean", "year": "2026"},
            "limits": {"deadline": "300s", "max_attempts": 2}});
        let expected = [
            JobChange::Label("draft".into(), None),
            JobChange::Label("year".into(), Some("2026".into())),
            JobChange::Priority(7),
            JobChange::MaxAttempts(Some(2)),
        ];
        assert_eq!(read(&body, &job()).expect("valid"), expected);
        assert!(expected.windows(2).all(|pair| pair[0].order() < pair[1].order()));
        assert_eq!(read(&json!({}), &job()), Ok(vec![]));
    }

    #[test]
    fn null_restores_the_default() {
        let body = json!({"name": null, "labels": null, "priority": null, "limits": null});
        let expected = [
            JobChange::Name(None),
            JobChange::Label("draft".into(), None),
            JobChange::Label("team".into(), None),
            JobChange::Deadline(None),
        ];
        assert_eq!(read(&body, &job()).expect("valid"), expected);
    }

    #[test]
    fn retry_links_to_the_original_and_keeps_unpatched_fields() {
        let mut job = JobSubmitted { kind: "null".into(), spec: br#"{"shards":3}"#.to_vec(), ..job() };
        job.labels.push((TRACEPARENT.into(), "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".into()));
        let request = retry(&json!({"limits": {"deadline": "1h"}, "labels": {"draft": null}}), JobId(7), &job, false);
        let request = request.expect("valid").request;
        assert_eq!(request["labels"], json!({"team": "ocean", "retry-of": "j7"}));
        assert_eq!((&request["limits"]["deadline"], &request["spec"]["shards"]), (&json!("1h"), &json!(3)));
        assert!(retry(&json!({"spec": {}}), JobId(7), &job, false).is_err());
    }

    #[test]
    fn retry_of_tasks_changes_only_the_listed_settings() {
        let requirements = Requirements { cpus: 2, mem_bytes_min: 100, ..Requirements::default() };
        let job = JobSubmitted { spec: br#"{"argv":["true"],"time_limit":"1h"}"#.to_vec(), requirements, ..job() };
        let inputs = Digest::of(b"[]").to_string();
        let body = json!({"failed_only": true, "time_limit": "2h", "inputs": inputs,
            "requirements": {"mem_bytes_min": 200}});
        let Retry { request, is_failed_only } = retry(&body, JobId(7), &job, true).expect("valid");
        assert!(is_failed_only && request.get("failed_only").is_none(), "{request}");
        assert_eq!(request["spec"], json!({"argv": ["true"], "time_limit": "2h", "inputs": inputs}));
        let required = &request["requirements"];
        assert_eq!((&required["cpus"], &required["mem_bytes_min"]), (&json!(2), &json!(200)));

        let faults = retry(&body, JobId(7), &job, false).expect_err("the job has no tasks");
        let pointers: Vec<&str> = faults.iter().map(|fault| fault.pointer.as_str()).collect();
        assert_eq!(pointers, ["/time_limit", "/inputs", "/failed_only"]);
    }

    #[test]
    fn immutable_and_invalid_fields_are_reported() {
        let faults = read(&json!({"spec": {}, "priority": 12, "labels": {"a": 5}}), &job()).expect_err("three faults");
        let pointers: Vec<&str> = faults.iter().map(|fault| fault.pointer.as_str()).collect();
        assert_eq!(pointers, ["/spec", "/labels/a", "/priority"]);
    }
}
