//! The forms that retry a job, with higher limits where it needs them.
//!
//! A request has only the limits that the form has filled in. With none, it is that of `forge job retry`.

use crate::forms::Form;
use crate::forms::action::Action;
use crate::forms::input::{self, Input};
use crate::forms::syntax::Syntax;
use crate::session::Session;
use forge_api::Problem;
use forge_api::job::{Job, TaskProgress};
use forge_api::readable::{binary_bytes, counted, span};
use forge_api::remedy::RaisedLimit::{self, *};
use forge_api::task::{Cause, FailureGroup};
use forge_event::DurationMs;
use forge_spec::fields::duration;
use forge_tasks::command::Spec;
use maud::{Html, html};
use serde_json::{Value, json};

/// Returns the retry form's field for a limit, and the text for that limit's value.
pub fn field(limit: &RaisedLimit) -> (Input, String) {
    let time = |ms: &u64| json!(duration::show(DurationMs(*ms)));
    let (name, label, syntax, value) = match limit {
        DeadlineMs(ms) => ("limits/deadline", "Deadline", Syntax::Duration, time(ms)),
        MaxCredits(credits) => ("limits/max_credits", "Credit limit", Syntax::Credits, json!(credits)),
        MemoryBytes(bytes) => ("requirements/memory_bytes", "Memory (GiB)", Syntax::Gib, json!(bytes)),
        DiskBytes(bytes) => ("requirements/disk_bytes", "Disk space (GiB)", Syntax::Gib, json!(bytes)),
        TimeLimitMs(ms) => ("time_limit", "Time limit", Syntax::Duration, time(ms)),
    };
    (Input::new(name, label, syntax), syntax.show(&value))
}

/// Converts a submitted retry form to the body of the API's request.
///
/// # Errors
/// If a field cannot be read. The API checks the rest.
pub fn request(form: &Form) -> Result<Value, Problem> {
    let limits = [DeadlineMs(0), MaxCredits(String::new()), MemoryBytes(0), DiskBytes(0), TimeLimitMs(0)];
    let unchanged = json!({"failed_only": form.find("failed_only").is_some()});
    input::apply(&unchanged, &limits.map(|limit| field(&limit).0), form)
}

/// Returns the form that retries a job unchanged.
pub fn action(job: &Job) -> Action {
    Action::new(format!("/jobs/{}/retry", job.id))
}

/// A limit of each task: memory, time or disk space.
struct Limit {
    /// The cause of failure of a task that exceeds this limit.
    cause: Cause,
    /// The field, whose placeholder says what the limit is now.
    input: Input,
    /// The suggested value, if tasks have exceeded the limit and it can be doubled.
    raised: Option<RaisedLimit>,
}

/// The suggested retry of a job's unsuccessful tasks, which doubles each limit that a task has exceeded.
pub struct Retry<'j> {
    job: &'j Job,
    limits: Vec<Limit>,
}

impl<'j> Retry<'j> {
    pub fn new(job: &'j Job, spec: &Spec, failures: &[FailureGroup]) -> Retry<'j> {
        let (memory, disk) = job.shard_resources.map_or((0, 0), |task| (task.memory_bytes, task.disk_bytes));
        // Each limit comes with the parameter from which the tasks take their own values, if any.
        let current = [
            (Cause::OutOfMemory, MemoryBytes(memory), spec.memory_from.as_ref()),
            (Cause::Timeout, TimeLimitMs(spec.options.time_limit.0), spec.time_limit_from.as_ref()),
            (Cause::OutOfDisk, DiskBytes(disk), None),
        ];
        let limits =
            current.into_iter().filter(|(_, limit, _)| *limit != DiskBytes(0)).map(|(cause, limit, parameter)| {
                let (input, text) = field(&limit);
                let placeholder = parameter.map_or(text, |name| format!("Each task’s {name}"));
                let is_exceeded = failures.iter().any(|group| group.cause == cause);
                let raised = if is_exceeded { RaisedLimit::against(cause, job, spec) } else { None };
                Limit { cause, input: Input { placeholder, ..input }, raised }
            });
        Retry { job, limits: limits.collect() }
    }

    /// Renders a button that opens the form, in which the limits can be changed.
    pub fn menu(&self, session: &Session, counts: TaskProgress) -> Html {
        let mut action = action(self.job).hidden("failed_only", "true").note(html! {
            "A new job runs the " (counted(counts.total - counts.succeeded, "task")) " that did not succeed."
            @if counts.succeeded > 0 { " It keeps the results of the other tasks, so its table is complete." }
            " A blank limit stays as it is."
        });
        for Limit { input, raised, .. } in &self.limits {
            action = match raised {
                Some(raised) => {
                    action.input(input.clone().help("Doubled, because tasks exceeded it."), field(raised).1)
                }
                None => action.input(input.clone(), ""),
            };
        }
        action.menu(session, "Retry failed", "Start retry", "primary")
    }

    /// Renders a button that retries the failed tasks with higher limits, without opening a form. Returns `None` unless
    /// `cause` is an exceeded limit that can be raised.
    ///
    /// It raises the other exceeded limits too, because a retry runs all failed tasks.
    pub fn button(&self, session: &Session, cause: Cause) -> Option<Html> {
        self.limits.iter().find(|limit| limit.cause == cause)?.raised.as_ref()?;
        let mut action = action(self.job).variant(cause.name()).hidden("failed_only", "true");
        let mut phrases = Vec::new();
        for raised in self.limits.iter().filter_map(|limit| limit.raised.as_ref()) {
            let (input, text) = field(raised);
            action = action.hidden(&input.name, text);
            phrases.extend(match raised {
                MemoryBytes(bytes) => Some(format!("{} of memory", binary_bytes(*bytes))),
                DiskBytes(bytes) => Some(format!("{} of disk space", binary_bytes(*bytes))),
                TimeLimitMs(ms) => Some(format!("a time limit of {}", span(*ms))),
                DeadlineMs(_) | MaxCredits(_) => None,
            });
        }
        Some(action.form(session, &format!("Retry failed with {}", phrases.join(" and ")), ""))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::resources::Resources;
    use forge_event::{JobId, JobSubmitted, Timestamp};

    /// Returns the request that the menu sends if the user changes nothing.
    fn suggested(spec: &Spec, cause: Cause) -> Value {
        let mut job = Job::at_submission(JobId(5), &JobSubmitted::default(), Timestamp(0));
        job.shard_resources = Some(Resources { cpus: 1, memory_bytes: 100 << 20, gpus: 0.0, disk_bytes: 0 });
        let group = FailureGroup {
            cause,
            exit_code: None,
            signal: None,
            count: 1,
            detail: String::new(),
            suggestions: vec![],
            tasks: vec![],
        };
        let text = |limit: &Limit| limit.raised.as_ref().map(|raised| field(raised).1).unwrap_or_default();
        let limits = Retry::new(&job, spec, &[group]).limits;
        request(&Form(limits.iter().map(|limit| (limit.input.name.clone(), text(limit))).collect()))
            .expect("valid form")
    }

    #[test]
    fn only_exceeded_limits_are_sent() {
        let mut spec = Spec::default();
        spec.options.max_memory_bytes = Some(400 << 20);
        let more_memory = json!({"failed_only": false, "requirements": {"memory_bytes": 800 << 20}});
        assert_eq!(suggested(&spec, Cause::OutOfMemory), more_memory);
        assert_eq!(suggested(&spec, Cause::Timeout), json!({"failed_only": false, "time_limit": "2h"}));
    }

    #[test]
    fn limits_from_a_parameter_are_left_alone() {
        let spec = Spec { memory_from: Some("mem".into()), ..Spec::default() };
        assert_eq!(suggested(&spec, Cause::OutOfMemory), json!({"failed_only": false}));
    }
}
