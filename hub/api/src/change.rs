//! Reads the changes of a job that a client asks for.

use crate::fields::{self, Fields, integer, label, object, parsed};
use crate::requests::AMOUNT;
use crate::submit::{ATTEMPTS_MAX, PRIORITY_DEFAULT, label_changes, request_of};
use crate::text;
use forge_event::*;
use forge_projections::FieldFault;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The label of a retried job. Its value is the id of the job that failed or was cancelled.
pub const RETRY_OF: &str = "retry-of";
/// Label with the W3C trace context of the request that submitted the job. Also the name of the header.
pub const TRACEPARENT: &str = "traceparent";

/// The ids of a trace and of a span in it, if `traceparent` is well-formed: `00-TRACE-SPAN-FLAGS` in lower-case hexadecimal
/// digits.
pub fn trace_and_span(traceparent: &str) -> Option<(&str, &str)> {
    let is_hex = |part: &str| part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let is_id = |part: &str| is_hex(part) && part.contains(|c| c != '0');
    let mut parts = traceparent.split('-');
    let [version, trace, span, flags] = [(); 4].map(|()| parts.next().unwrap_or_default());
    let lengths = [version, trace, span, flags].map(str::len);
    let fits = lengths == [2, 32, 16, 2] && version == "00" && parts.next().is_none();
    (fits && is_id(trace) && is_id(span) && is_hex(flags)).then_some((trace, span))
}

/// Changes to a job, as a JSON merge patch: an absent field is left unchanged, and null resets it to its default.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct ChangeRequest {
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub name: Option<Option<String>>,
    /// Only the listed labels change. A null value removes the label.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>, example = json!({"team": "ocean", "draft": null}))]
    pub labels: Option<Option<BTreeMap<String, Option<String>>>>,
    /// 0 to 9. Each step doubles the job's share within its project. Takes effect immediately.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub priority: Option<Option<u8>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<LimitsChangeRequest>)]
    pub limits: Option<Option<LimitsChangeRequest>>,
}

/// Changes to a job's limits. An absent field is left unchanged, and null resets it to its default.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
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
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// What differs from `job`, in the order of [`JobChange::order`].
///
/// # Errors
/// Every fault found.
pub fn read(body: &Value, job: &JobSubmitted) -> Result<Vec<JobChange>, Vec<FieldFault>> {
    fields::body(body, &["name", "labels", "priority", "limits"], |fields| {
        let mut changes = Vec::new();
        if fields.names("name") {
            changes.push(JobChange::Name(label(fields, "name")));
        }
        if fields.optional("labels").is_some() {
            changes.extend(label_changes(fields).into_iter().map(|(name, value)| JobChange::Label(name, value)));
        } else if fields.names("labels") {
            changes.extend(job.labels.iter().map(|(name, _)| JobChange::Label(name.clone(), None)));
        }
        if fields.names("priority") {
            changes.push(JobChange::Priority(
                integer(fields, "priority", 0, 9).map_or(PRIORITY_DEFAULT, |priority| priority as u8),
            ));
        }
        match object(fields, "limits", &["max_credits", "deadline", "max_attempts"], limits) {
            Some(limits) => changes.extend(limits),
            None if fields.names("limits") => {
                changes.extend([JobChange::MaxCredits(None), JobChange::Deadline(None), JobChange::MaxAttempts(None)]);
            }
            None => {}
        }
        changes.retain(|change| is_new(job, change));
        Some(changes)
    })
}

fn limits(fields: &mut Fields<'_, '_>) -> Vec<JobChange> {
    let mut changes = Vec::new();
    if fields.names("max_credits") {
        changes.push(JobChange::MaxCredits(parsed(fields, "max_credits", AMOUNT, str::parse::<Credits>)));
    }
    if fields.names("deadline") {
        let deadline = parsed(fields, "deadline", "a span such as \"300s\" or \"2h\"", text::duration);
        changes.push(JobChange::Deadline(deadline.map(|span| span.0)));
    }
    if fields.names("max_attempts") {
        let count = integer(fields, "max_attempts", 1, ATTEMPTS_MAX);
        changes.push(JobChange::MaxAttempts(count.map(|count| count as u16)));
    }
    changes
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

/// The request that submits a job again: with the changes of `body`, and labelled with the job's id.
///
/// # Errors
/// Every fault found in `body`.
pub fn retry(body: &Value, id: JobId, job: &JobSubmitted) -> Result<Value, Vec<FieldFault>> {
    read(body, job)?;
    let mut request = request_of(job);
    if let Some(labels) = request.get_mut("labels").and_then(Value::as_object_mut) {
        // This request has a trace of its own, or none.
        labels.remove(TRACEPARENT);
    }
    let mut request = Value::Object(request);
    merge(&mut request, body);
    merge(&mut request, &json!({"labels": {RETRY_OF: id.to_string()}}));
    Ok(request)
}

/// Applies a JSON merge patch (RFC 7396).
fn merge(target: &mut Value, patch: &Value) {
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
    fn only_what_differs_is_a_change() {
        let body = json!({"priority": 7, "name": "call", "labels": {"draft": null, "team": "ocean", "year": "2026"},
            "limits": {"deadline": "300s", "max_attempts": 2}});
        let due = [
            JobChange::Label("draft".into(), None),
            JobChange::Label("year".into(), Some("2026".into())),
            JobChange::Priority(7),
            JobChange::MaxAttempts(Some(2)),
        ];
        assert_eq!(read(&body, &job()).expect("it fits"), due);
        assert!(due.windows(2).all(|pair| pair[0].order() < pair[1].order()));
        assert_eq!(read(&json!({}), &job()), Ok(vec![]));
    }

    #[test]
    fn null_sets_the_default() {
        let body = json!({"name": null, "labels": null, "priority": null, "limits": null});
        let due = [
            JobChange::Name(None),
            JobChange::Label("draft".into(), None),
            JobChange::Label("team".into(), None),
            JobChange::Deadline(None),
        ];
        assert_eq!(read(&body, &job()).expect("it fits"), due);
    }

    #[test]
    fn a_retry_names_the_job_and_keeps_what_the_client_does_not_change() {
        let mut job = JobSubmitted { kind: "null".into(), spec: br#"{"shards":3}"#.to_vec(), ..job() };
        job.labels.push((TRACEPARENT.into(), "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".into()));
        let request = retry(&json!({"limits": {"deadline": "1h"}, "labels": {"draft": null}}), JobId(7), &job);
        let request = request.expect("it fits");
        assert_eq!(request["labels"], json!({"team": "ocean", "draft": null, "retry-of": "j7"}));
        assert_eq!((&request["limits"]["deadline"], &request["spec"]["shards"]), (&json!("1h"), &json!(3)));
        assert!(retry(&json!({"spec": {}}), JobId(7), &job).is_err());
    }

    #[test]
    fn a_setting_that_cannot_change_is_named() {
        let faults = read(&json!({"spec": {}, "priority": 12, "labels": {"a": 5}}), &job()).expect_err("three faults");
        let pointers: Vec<&str> = faults.iter().map(|fault| fault.pointer.as_str()).collect();
        assert_eq!(pointers, ["/spec", "/labels/a", "/priority"]);
    }
}
