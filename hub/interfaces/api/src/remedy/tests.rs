//! Tests of the table of remedies.

use super::*;
use crate::resources::Resources;
use forge_event::{Diagnostic, Expense, ProjectId, Timestamp};
use serde_json::{Value, json};

fn first_step(failure: Failure) -> Suggestion {
    let job = FailedJob {
        submitted: &JobSubmitted::default(),
        has_added_tasks: false,
        has_succeeded_tasks: false,
        memory_bytes_of: &|_| 448 << 20,
    };
    of_job(JobId(5), &failure, &job, &forge_adapters::Registry).remove(0)
}

#[test]
fn exceeded_limit_is_doubled_in_each_readers_terms() {
    let limit = CreditLimit::Job { max: Credits(350_000), spent: Credits(0) };
    let credits = Failure::Credits { project: ProjectId(4), expense: Expense::Job, cost: Credits(400_000), limit };
    for (failure, flag, argument) in [
        (Failure::Deadline(DurationMs(30 * 60_000)), "--deadline 1h", "deadline='1h'"),
        (credits, "--max-credits 0.8", "max_credits='0.8'"),
        (Failure::ShardCrashed(0), "--memory 896MiB", "memory='896MiB'"),
    ] {
        let step = first_step(failure);
        assert_eq!(step.command, Some(format!("forge job retry j5 {flag}")));
        assert_eq!(step.python, Some(format!("hub.job('j5').retry({argument})")));
        assert_eq!(step.retry.map(|limits| limits.len()), Some(1));
    }
}

#[test]
fn storage_failure_is_retried_but_bad_input_is_not() {
    let retry = |code: FailureCode| {
        let last = Diagnostic { code, text: String::new() };
        first_step(Failure::Permanent { shard: 0, attempts: 2, last }).retry
    };
    assert_eq!((retry(FailureCode::BlobUnreadable), retry(FailureCode::InputUnreadable)), (Some(Vec::new()), None));
}

#[test]
fn retry_doubles_the_limits_that_tasks_exceeded() {
    let mut job = Job::at_submission(JobId(5), &JobSubmitted::default(), Timestamp(0));
    job.shard_resources = Some(Resources { cpus: 1, memory_bytes: 1 << 30, gpus: 0.0, disk_bytes: 0 });
    let raised = Cause::ALL.into_iter().filter_map(|cause| RaisedLimit::against(cause, &job, &Spec::default()));
    let retry = Suggestion::retry("retry", "j5", TaskScope::FailedOnly, raised.collect());
    assert_eq!(retry.for_cli(), "retry: forge job retry j5 --failed --time-limit 2h --memory 2GiB");
}

#[test]
fn every_cause_has_a_remedy() {
    assert_eq!(Cause::ALL.into_iter().find(|cause| of_cause(*cause).is_empty()), None);
}

#[test]
fn missing_output_may_have_been_meant_for_stdout() {
    let steps = of_cause(Cause::MissingOutput);
    assert!(steps.iter().any(|step| step.for_cli().ends_with("--stdout PATH")), "{steps:?}");
}

#[test]
fn python_package_has_the_current_remedies_for_calls() {
    let rows = [Cause::Timeout, Cause::OutOfMemory, Cause::OutOfDisk].map(|cause| {
        let steps = of_cause(cause).into_iter().map(|step| json!({"change": step.change, "python": step.python}));
        (cause.name(), json!({"suggestions": Value::from_iter(steps)}))
    });
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../python/forge_hub/functions/_remedies.json");
    let current = format!("{}\n", Value::from_iter(rows));
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, &current).expect("the package is writable");
    }
    assert_eq!(std::fs::read_to_string(path).ok(), Some(current), "rerun with UPDATE_GOLDEN=1");
}
