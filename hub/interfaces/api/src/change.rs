//! The bodies of `PATCH /v1/jobs/{id}` and `POST /v1/jobs/{id}/retry`.

use crate::fields::{self, Request, formats, request};
use crate::group;
use crate::submit::{JobRequest, PRIORITY_DEFAULT, amount, request_of};
use forge_contract::FieldFault;
use forge_event::limits::{CANCELLED_TASKS_MAX, OPEN_JOB_TASKS_MAX};
use forge_event::{FailureCode, JobChange, JobId, JobLimit, JobSubmitted, Reuse};
use forge_spec::faults::Faults;
use forge_spec::fields::{Field, Presence, Type, duration, list, optional};
use forge_tasks::command::TaskOptions;
use serde::Deserialize;
use serde_json::{Map, Value, json};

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
    if lengths != [2, 32, 16, 2] || version != "00" || parts.next().is_some() {
        return None;
    }
    if is_id(trace) && is_id(span) && is_hex(flags) { Some((trace, span)) } else { None }
}

/// A merge patch of the settings of a job.
#[derive(Debug, Deserialize)]
pub struct ChangeRequest(Map<String, Value>);

request!(
    @impl ChangeRequest,
    "Changes to a job, as a JSON merge patch: omitted fields are unchanged, and null restores the default.",
    patch(settings(&[]).chain(time_limit_field()))
);

/// A merge patch of the request that submitted a job. Fields of its spec are at the top level.
#[derive(Debug, Deserialize)]
pub struct RetryRequest(Map<String, Value>);

request!(
    @impl RetryRequest,
    "What a retry does differently from the original, as a JSON merge patch: omitted fields are unchanged, a list is \
     replaced as a whole, and null restores the default. The options of tasks apply only to a job that has tasks.",
    patch(settings(&["requirements", "allow_wait", "after"]).chain(task_fields()))
);

/// Returns the fields of a submission that can change while the job is active, and those named in `others`.
fn settings(others: &[&str]) -> impl Iterator<Item = Field> {
    let names = ["name", "labels", "priority", "limits"].iter().chain(others);
    let fields = JobRequest::fields();
    names.filter_map(move |name| fields.iter().find(|field| field.name == *name).cloned())
}

/// Returns the description of the `time_limit` field in a patch. It is the only task option that can change while a
/// job's tasks run.
fn time_limit_field() -> Option<Field> {
    let field = TaskOptions::fields().into_iter().find(|field| field.name == "time_limit")?;
    let description = "Raise the time limit of all tasks, including running ones. It cannot be lowered or reset.";
    Some(optional(field.name, field.value, description))
}

/// Returns the fields of a retry that apply only to a job with tasks.
fn task_fields() -> impl Iterator<Item = Field> {
    let inputs = "The digest of a manifest of input files, in place of the original's. Only for a command.";
    let failed =
        "Run only the tasks that did not succeed. The new job keeps the results and files of the tasks that did.";
    let from_start = "Start every task from the beginning instead of its last checkpoint.";
    let spec = "A merge patch of a Python job's spec, with corrected calls. With `failed_only`, `items` must have one \
        entry for each task of the original job, including added tasks.";
    let retry_only_fields = [
        optional("spec", Type::Variants, spec),
        optional("inputs", Type::Blob, inputs),
        optional("failed_only", Type::Boolean, failed),
        optional("from_start", Type::Boolean, from_start),
    ];
    // A retry cannot change the software, because the job's requirements are derived from it.
    TaskOptions::fields()
        .into_iter()
        .filter(|field| !matches!(field.name, "image" | "conda" | "wheels" | "in_place"))
        .chain(retry_only_fields)
}

/// Describes a merge patch of an object with these fields.
fn patch(fields: impl Iterator<Item = Field>) -> Type {
    let patched = fields.map(|field| match field.name {
        "labels" => optional("labels", formats::labels(true), "Labels to set. A null value removes the label."),
        _ => Field { presence: Presence::Optional, ..field },
    });
    Type::Object(patched.collect())
}

/// Returns the changes that `body` makes to `job`, sorted by [`JobChange::order`].
///
/// # Errors
/// One fault per invalid field.
pub fn read(body: &Value, job: &JobSubmitted) -> Result<Vec<JobChange>, Vec<FieldFault>> {
    let ChangeRequest(mut patch) = Request::read(body)?;
    // The time limit is not a field of the job's request, so it is handled apart from the rest of the patch.
    let time_limit = patch.remove("time_limit");
    let mut faults = Faults::default();
    if time_limit == Some(Value::Null) {
        faults.add("/time_limit", FailureCode::OutOfRange, "cannot be reset", "give a higher limit, or omit it");
    }
    fields::finish(faults, Some(()))?;
    let time_limit = time_limit.and_then(|limit| duration::parse(limit.as_str()?).ok());

    // Apply the patch to the job's request. The changes are the differences between the result and the job.
    let mut patched = Value::Object(request_of(job));
    merge(&mut patched, &patch.into());
    let patched: JobRequest = serde_json::from_value(patched).expect("a valid patch leaves a request valid");
    let labels = patched.labels.unwrap_or_default();
    let limits = patched.limits.unwrap_or_default();
    let priority = patched.priority.unwrap_or(PRIORITY_DEFAULT);

    let mut changes = Vec::new();
    if patched.name != job.name {
        changes.push(JobChange::Name(patched.name));
    }
    let removed = job.labels.iter().filter(|(name, _)| !labels.contains_key(name));
    changes.extend(removed.map(|(name, _)| JobChange::Label(name.clone(), None)));
    let new_or_changed = labels.into_iter().filter(|label| !job.labels.contains(label));
    changes.extend(new_or_changed.map(|(name, value)| JobChange::Label(name, Some(value))));
    if priority != job.priority {
        changes.push(JobChange::Priority(priority));
    }
    for limit in JobLimit::ALL {
        let amount = limits.get(&limit).and_then(|value| amount(limit, value));
        if amount != job.limits.get(limit) {
            changes.push(JobChange::Limit(limit, amount));
        }
    }
    changes.extend(time_limit.map(JobChange::TimeLimit));
    changes.sort_by(|a, b| a.order().cmp(&b.order()));
    Ok(changes)
}

/// A validated [`RetryRequest`].
#[derive(Clone, PartialEq, Debug)]
pub struct Retry {
    /// The request that resubmits the job, patched and labelled with the original's ID.
    pub request: Value,
    /// With `failed_only`, the job whose successful tasks are reused instead of running again. `None` if all tasks run.
    pub reused: Option<JobId>,
    /// Whether tasks start from their last checkpoints.
    pub resumes: bool,
}

/// Reads the request to retry a job. `succeeded` is the number of its successful tasks, or `None` if its kind has no
/// tasks, in which case the fields about tasks are rejected.
///
/// # Errors
/// One fault per invalid field of `body`.
pub fn retry(body: &Value, id: JobId, job: &JobSubmitted, succeeded: Option<u64>) -> Result<Retry, Vec<FieldFault>> {
    let has_tasks = succeeded.is_some();
    let RetryRequest(mut patch) = Request::read(body)?;
    // The fields about tasks are given at the top level, but they patch the job's spec.
    let mut spec_patch: Map<String, Value> = task_fields().filter_map(|field| patch.remove_entry(field.name)).collect();
    let mut faults = Faults::default();
    match spec_patch.remove("spec").unwrap_or_default() {
        Value::Null => {}
        Value::Object(corrected) if job.kind == forge_tasks::python::KIND => spec_patch.extend(corrected),
        _ => {
            let detail = "must be an object, and applies only to Python jobs";
            faults.add("/spec", FailureCode::NotApplicable, detail, "omit it, or submit a new job");
        }
    }
    // For a job without tasks, reject every such field that is set.
    for (name, _) in
        spec_patch.iter().filter(|(_, value)| !has_tasks && !matches!(value, Value::Null | Value::Bool(false)))
    {
        let detail = format!("applies only to jobs with tasks, and {id} is of kind `{}`", job.kind);
        faults.add(format!("/{name}"), FailureCode::OutOfRange, detail, "omit it to retry the whole job");
    }
    fields::finish(faults, Some(()))?;

    let is_failed_only = spec_patch.remove("failed_only") == Some(true.into());
    let is_from_start = spec_patch.remove("from_start") == Some(true.into());
    // A value in the patch replaces the per-task values that the original job took from a parameter column.
    let patches_requirement =
        |name: &str| patch.get("requirements").is_some_and(|required| required.get(name).is_some());
    let columns = [
        ("cpus_from", patches_requirement("cpus")),
        ("memory_from", patches_requirement("memory_bytes")),
        ("time_limit_from", spec_patch.contains_key("time_limit")),
    ];
    spec_patch.extend(
        columns.into_iter().filter(|(_, is_replaced)| *is_replaced).map(|(name, _)| (name.into(), Value::Null)),
    );
    let has_volumes = spec_patch.get("volumes").and_then(Value::as_array).is_some_and(|volumes| !volumes.is_empty());
    let reads_outside_data = has_volumes || spec_patch.get("network") == Some(&Value::Bool(true));
    if has_tasks {
        patch.insert("spec".into(), spec_patch.into());
    }

    let mut job = job.clone();
    if reads_outside_data {
        // Data in volumes or on the network may have changed unnoticed. Cancel any reuse that relies on detecting
        // changes, so that those tasks run again.
        for after in &mut job.after {
            after.reuse.take_if(|reuse| *reuse == Reuse::Unchanged);
        }
    }
    // If `job` is itself a retry and ended before it was planned, it has no results. The results to reuse are then
    // those of the job that it retried.
    let retried = job.after.iter().find(|after| after.reuse == Some(Reuse::Succeeded)).map(|after| after.job);
    let job_with_results = if succeeded > Some(0) { Some(id) } else { retried };
    let reused = if is_failed_only { job_with_results } else { None };
    if reused.is_some() {
        // The original job already holds the results that it reused. Clear `reuse` on every dependency, and drop those
        // that served only for reuse and supply no folder.
        job.after.retain_mut(|after| after.reuse.take().is_none() || after.folder.is_some());
    }

    let mut request = repeated(request_of(&job));
    merge(&mut request, &Value::Object(patch));
    merge(&mut request, &json!({"labels": {RETRY_OF: id.to_string()}}));
    let resumes = !is_from_start && request["spec"]["checkpoint"].as_array().is_some_and(|paths| !paths.is_empty());
    Ok(Retry { request, reused, resumes })
}

/// Returns a job's request without what is true only of its own submission: its trace, the job that it retried, and
/// that it was open.
fn repeated(request: Map<String, Value>) -> Value {
    let mut request = Value::Object(request);
    merge(&mut request, &json!({"labels": {TRACEPARENT: null, RETRY_OF: null}, "open": null}));
    request
}

/// Returns the request for a clone of the job that was submitted with `request`.
///
/// Unlike a retry, a clone does not take the original's place. It is not part of the original's group or sweep, and its
/// outputs are not saved where the original's were.
pub fn clone_of(request: Map<String, Value>) -> Value {
    let mut request = repeated(request);
    merge(&mut request, &json!({"group": null}));
    if let Some(labels) = request["labels"].as_object_mut() {
        labels.retain(|name, _| name != group::SIZE_LABEL && !name.starts_with(group::PARAMETER_PREFIX));
    }
    if let Some(client) = request.pointer_mut("/spec/client").and_then(Value::as_object_mut) {
        client.remove("save");
    }
    request
}

request! {
    /// Body of `POST /v1/jobs/{id}/tasks`.
    pub struct AddTasksRequest {
        /// The number that the first of the added tasks gets. It must equal the number of tasks that the job has so
        /// far.
        first: u32 = required(Type::Integer(0..=OPEN_JOB_TASKS_MAX)),
        /// A random string that makes the request unique. Without it, if two clients with the same API key add the same
        /// spec with the same `first`, the hub takes the second request for a repeat of the first.
        nonce: Option<String> = optional(Type::String),
        /// A spec of the job's kind. It inherits the job's options, such as `time_limit` and `retries`, and cannot
        /// change them.
        spec: Value = required(Type::Variants),
    }
}

impl AddTasksRequest {
    /// Returns the request that would submit these tasks as a new job, with the kind and the task options of `job`.
    pub fn as_submission(&self, job: &JobSubmitted) -> Value {
        let mut inherited: Map<String, Value> = serde_json::from_slice(&job.spec).unwrap_or_default();
        let options = TaskOptions::fields();
        // Of the job's spec, the new tasks inherit only the task options and the settings named here.
        inherited.retain(|name, _| {
            ["batch_size", "workdir", "speculate", "unnumbered", "seed", "cpus_from", "memory_from", "time_limit_from"]
                .contains(&name.as_str())
                || options.iter().any(|option| option.name == name)
                || (job.kind == forge_tasks::command::KIND && matches!(name.as_str(), "packages" | "python"))
        });
        let mut request = json!({"kind": job.kind, "spec": inherited});
        merge(&mut request["spec"], &self.spec);
        request
    }
}

/// The outcome of a request to stop a group of Python worker processes that agents keep running between calls.
#[derive(Clone, Copy, PartialEq, Debug, serde::Serialize, Deserialize, utoipa::ToSchema)]
pub struct RetiredWorkers {
    /// Whether every connected agent that may have had such worker processes confirmed, in time, that it has stopped
    /// them.
    pub confirmed: bool,
}

/// The task numbers that were given to the tasks added to a job: `count` consecutive numbers, starting at `first`.
#[derive(Clone, Copy, PartialEq, Debug, serde::Serialize, Deserialize, utoipa::ToSchema)]
pub struct AddedTasks {
    pub first: u32,
    pub count: u32,
}

request! {
    /// Body of `POST /v1/jobs/{id}/tasks/cancel`.
    pub struct CancelTasksRequest {
        /// The numbers of the tasks.
        tasks: Vec<u32> = required(list(Type::Integer(0..=OPEN_JOB_TASKS_MAX - 1), 1..=CANCELLED_TASKS_MAX as usize)),
    }
}

/// Applies a JSON merge patch (RFC 7396).
pub fn merge(target: &mut Value, patch: &Value) {
    // Anything but an object replaces the target. If it is null, the enclosing call then removes the field.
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
    use forge_event::{Dependency, Digest, Limits, Requirements};

    use super::*;

    fn job() -> JobSubmitted {
        let labels = vec![("draft".into(), "yes".into()), ("team".into(), "ocean".into())];
        let limits = Limits(vec![(JobLimit::Deadline, 300_000)]);
        JobSubmitted {
            name: Some("call".into()),
            priority: 5,
            labels,
            limits,
            spec: b"{}".into(),
            ..JobSubmitted::default()
        }
    }

    #[test]
    fn unchanged_values_are_ignored() {
        let body = json!({"priority": 7, "name": "call", "labels": {"draft": null, "team": "ocean", "year": "2026"},
            "limits": {"deadline": "300s", "agent_retries": 1}});
        let expected = [
            JobChange::Label("draft".into(), None),
            JobChange::Label("year".into(), Some("2026".into())),
            JobChange::Priority(7),
            JobChange::Limit(JobLimit::AgentRetries, Some(1)),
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
            JobChange::Limit(JobLimit::Deadline, None),
        ];
        assert_eq!(read(&body, &job()).expect("valid"), expected);
    }

    #[test]
    fn retry_links_to_the_original_and_keeps_unpatched_fields() {
        let mut job = JobSubmitted { kind: "null".into(), spec: br#"{"shards":3}"#.to_vec(), ..job() };
        job.labels.push((TRACEPARENT.into(), "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".into()));
        let request = retry(&json!({"limits": {"deadline": "1h"}, "labels": {"draft": null}}), JobId(7), &job, None);
        let request = request.expect("valid").request;
        assert_eq!(request["labels"], json!({"team": "ocean", "retry-of": "j7"}));
        assert_eq!((&request["limits"]["deadline"], &request["spec"]["shards"]), (&json!("1h"), &json!(3)));
        assert!(retry(&json!({"spec": {}}), JobId(7), &job, None).is_err());
    }

    #[test]
    fn clone_keeps_only_the_users_own_labels() {
        let labels = json!({"sites": "paris,rome", "retry-of": "j7", "each.n": "1", "sweep.size": "2"});
        let request = json!({"spec": {"client": {"home": "/h", "save": "/h/out"}}, "group": "g", "labels": labels});
        let expected = json!({"spec": {"client": {"home": "/h"}}, "labels": {"sites": "paris,rome"}});
        assert_eq!(clone_of(request.as_object().cloned().expect("an object")), expected);
    }

    #[test]
    fn retry_of_tasks_changes_only_the_listed_settings() {
        let requirements = Requirements { cpus: 2, memory_bytes: 100, ..Requirements::default() };
        let job = JobSubmitted { spec: br#"{"argv":["true"],"time_limit":"1h"}"#.to_vec(), requirements, ..job() };
        let inputs = Digest::of(b"[]").to_string();
        let body = json!({"failed_only": true, "time_limit": "2h", "retries": 2, "inputs": inputs,
            "requirements": {"memory_bytes": 200}});
        let Retry { request, reused, .. } = retry(&body, JobId(7), &job, Some(1)).expect("valid");
        assert!(reused == Some(JobId(7)) && request.get("failed_only").is_none(), "{request}");
        assert_eq!(request["spec"], json!({"argv": ["true"], "time_limit": "2h", "retries": 2, "inputs": inputs}));
        let required = &request["requirements"];
        assert_eq!((&required["cpus"], &required["memory_bytes"]), (&json!(2), &json!(200)));

        let faults = retry(&body, JobId(7), &job, None).expect_err("the job has no tasks");
        let pointers: Vec<&str> = faults.iter().map(|fault| fault.pointer.as_str()).collect();
        assert_eq!(pointers, ["/time_limit", "/retries", "/failed_only", "/inputs"]);
    }

    #[test]
    fn only_a_python_job_is_retried_with_a_corrected_spec() {
        let spec = br#"{"function":{"base64":"AA=="},"seed":7}"#.to_vec();
        let python = JobSubmitted { kind: "python".into(), spec, ..job() };
        let body = json!({"retries": 2, "spec": {"function": "corrected"}});
        let Retry { request, .. } = retry(&body, JobId(7), &python, Some(1)).expect("valid");
        assert_eq!(request["spec"], json!({"function": "corrected", "seed": 7, "retries": 2}));

        let command = JobSubmitted { kind: "command".into(), ..job() };
        let faults = retry(&body, JobId(7), &command, Some(1)).expect_err("not a Python job");
        assert_eq!(faults[0].pointer, "/spec");
    }

    #[test]
    fn retry_that_gains_the_network_or_a_volume_compares_with_no_job() {
        let after = vec![Dependency { reuse: Some(Reuse::Unchanged), ..Dependency::default() }];
        let job = JobSubmitted { after, ..job() };
        let reuses =
            |body: Value| retry(&body, JobId(7), &job, Some(0)).expect("valid").request["after"][0]["reuse"] == true;
        assert_eq!([json!({}), json!({"network": true}), json!({"volumes": ["a"]})].map(reuses), [true, false, false]);
    }

    #[test]
    fn immutable_and_invalid_fields_are_reported() {
        let faults = read(&json!({"spec": {}, "priority": 12, "labels": {"a": 5}}), &job()).expect_err("three faults");
        let pointers: Vec<&str> = faults.iter().map(|fault| fault.pointer.as_str()).collect();
        assert_eq!(pointers, ["/spec", "/labels/a", "/priority"]);
    }
}
