//! "Retry failed": a new job that runs only the tasks that did not succeed, with higher limits where they need them.

use crate::components::confirmation;
use crate::form::{Form, GIB};
use forge_api::job::{Job, TaskProgress};
use forge_api::readable::{binary_bytes, counted, span};
use forge_api::remedy::RaisedLimit::{self, *};
use forge_api::task::{Cause, FailureGroup};
use forge_api::{Code, Problem};
use forge_event::DurationMs;
use forge_spec::fields::duration;
use forge_tasks::command::Spec;
use maud::{Html, html};
use serde_json::{Value, json};

/// A per-task limit (memory, time or disk space), as a field of the form that retries a job.
struct Limit {
    /// The cause of failure of a task that exceeds this limit.
    cause: Cause,
    name: &'static str,
    label: &'static str,
    /// The field's initial value. Empty to keep the job's current limit.
    value: String,
    /// The new limit in words, if it is higher than the job's.
    raised_to: Option<String>,
}

/// Returns the name, the label and the value of the retry form's field for a limit.
pub fn field(limit: &RaisedLimit) -> (&'static str, &'static str, String) {
    let gib = |bytes: &u64| if *bytes > 0 { (*bytes as f64 / GIB).to_string() } else { String::new() };
    match limit {
        DeadlineMs(ms) => ("deadline", "Deadline", duration::show(DurationMs(*ms))),
        MaxCredits(credits) => ("max_credits", "Credit limit", credits.clone()),
        MemoryBytes(bytes) => ("memory_bytes", "Memory (GiB)", gib(bytes)),
        DiskBytes(bytes) => ("disk_bytes", "Disk space (GiB)", gib(bytes)),
        TimeLimitMs(ms) => ("time_limit", "Time limit", duration::show(DurationMs(*ms))),
    }
}

/// The suggested retry of a job, which doubles each limit that a task has exceeded.
pub struct Retry<'j> {
    job: &'j Job,
    limits: [Limit; 3],
}

impl<'j> Retry<'j> {
    /// Prepares the limits for retrying a job: raised where one of the `failures` exceeded them, and otherwise
    /// unchanged.
    pub fn new(job: &'j Job, spec: &Spec, failures: &[FailureGroup]) -> Retry<'j> {
        let (memory, disk) = job.shard_resources.map_or((0, 0), |task| (task.memory_bytes, task.disk_bytes));
        let current = [
            (Cause::OutOfMemory, MemoryBytes(memory)),
            (Cause::Timeout, TimeLimitMs(spec.options.time_limit.0)),
            (Cause::OutOfDisk, DiskBytes(disk)),
        ];
        let limits = current.map(|(cause, current)| {
            let is_exceeded = failures.iter().any(|group| group.cause == cause);
            let raised = if is_exceeded { RaisedLimit::against(cause, job, spec) } else { None };
            let raised_to = match raised {
                Some(MemoryBytes(bytes)) => Some(format!("{} of memory", binary_bytes(bytes))),
                Some(DiskBytes(bytes)) => Some(format!("{} of disk space", binary_bytes(bytes))),
                Some(TimeLimitMs(ms)) => Some(format!("a time limit of {}", span(ms))),
                _ => None,
            };
            let (name, label, value) = field(&raised.unwrap_or(current));
            Limit { cause, name, label, value, raised_to }
        });
        Retry { job, limits }
    }

    fn action(&self) -> String {
        format!("/jobs/{}/retry", self.job.id)
    }

    /// Renders a button that opens the form, in which the limits can be changed.
    pub fn menu(&self, counts: TaskProgress) -> Html {
        let content = html! {
            input type="hidden" name="failed_only" value="true";
            p {
                "A new job runs the " (counted(counts.total - counts.succeeded, "task")) " that did not succeed."
                @if counts.succeeded > 0 { " It keeps the results of the other tasks, so its table is complete." }
            }
            @for Limit { name, label, value, raised_to, .. } in self.limits.iter().filter(|limit| !limit.value.is_empty()) {
                label {
                    (label)
                    input name=(name) value=(value) autocomplete="off" spellcheck="false";
                    @if raised_to.is_some() { small { "Doubled, because tasks exceeded it." } }
                }
            }
            button class="primary" { "Start retry" }
        };
        confirmation("Retry failed", "primary", &self.action(), content)
    }

    /// Renders a button that retries the failed tasks with higher limits, without opening a form. Returns `None` unless
    /// `cause` is an exceeded limit that can be raised.
    ///
    /// It raises the other exceeded limits too, because a retry runs all failed tasks.
    pub fn button(&self, cause: Cause) -> Option<Html> {
        let raised = || self.limits.iter().filter(|limit| limit.raised_to.is_some());
        if !raised().any(|limit| limit.cause == cause) {
            return None;
        }
        let raised_limit_phrases: Vec<&str> = raised().filter_map(|limit| limit.raised_to.as_deref()).collect();
        Some(html! {
            form method="post" action=(self.action()) {
                input type="hidden" name="failed_only" value="true";
                @for limit in raised() { input type="hidden" name=(limit.name) value=(limit.value); }
                button { "Retry failed with " (raised_limit_phrases.join(" and ")) }
            }
        })
    }
}

/// Converts the submitted retry form to the body of the API's retry request. An empty form repeats the whole job
/// unchanged.
///
/// # Errors
/// If a size is not a positive number. The API checks the rest.
pub fn request(form: &Form) -> Result<Value, Problem> {
    let mut patch = json!({"limits": form.limits(), "failed_only": form.find("failed_only").is_some()});
    for (name, label) in [("memory_bytes", "memory"), ("disk_bytes", "disk space")] {
        let Some(text) = form.non_empty(name) else { continue };
        let invalid =
            || Problem::new(Code::InvalidRequest, format!("{label} must be a number of GiB above 0, not `{text:.40}`"));
        patch["requirements"][name] = form.gib(name).filter(|bytes| *bytes > 0).ok_or_else(invalid)?.into();
    }
    if let Some(limit) = form.non_empty("time_limit") {
        patch["time_limit"] = limit.into();
    }
    Ok(patch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::resources::Resources;
    use forge_event::{JobId, JobSubmitted, Timestamp};

    #[test]
    fn only_exceeded_limits_are_doubled() {
        let mut job = Job::at_submission(JobId(5), &JobSubmitted::default(), Timestamp(0));
        job.shard_resources = Some(Resources { cpus: 1, memory_bytes: 100 << 20, gpus: 0.0, disk_bytes: 0 });
        let suggested = |spec: &Spec, cause| {
            let group = FailureGroup {
                cause,
                exit_code: None,
                signal: None,
                count: 1,
                detail: String::new(),
                suggestions: vec![],
                tasks: vec![],
            };
            let fields = Retry::new(&job, spec, &[group]).limits.map(|limit| (limit.name.to_string(), limit.value));
            let request = request(&Form(fields.into())).expect("valid form");
            (request["requirements"].clone(), request["time_limit"].clone())
        };
        let mut spec = Spec::default();
        spec.options.max_memory_bytes = Some(400 << 20);
        assert_eq!(suggested(&spec, Cause::OutOfMemory), (json!({"memory_bytes": 800 << 20}), json!("1h")));
        assert_eq!(suggested(&spec, Cause::Timeout), (json!({"memory_bytes": 100 << 20}), json!("2h")));
    }

    #[test]
    fn malformed_size_is_rejected() {
        let problem = request(&Form(vec![("memory_bytes".into(), "8G".into())])).expect_err("not a number");
        assert_eq!(problem.detail, "memory must be a number of GiB above 0, not `8G`");
    }
}
