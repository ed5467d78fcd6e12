//! What verification compares and delivers, and which jobs run the same program.

use forge_contract::adapter::{Adapter, Product, TaskAdapter};
use forge_event::Digest;
use forge_tasks::command::undeclared::Discarded;
use forge_tasks::command::{Command, Log, Outcome, Outputs, TaskResult, TaskValue, TreeEntry};
use forge_tasks::python::Python;
use serde_json::{Value, json};

fn product(options: &Value, result: &TaskResult) -> Product {
    let mut spec = options.clone();
    spec["argv"] = json!(["true"]);
    let spec = Command.check_spec(&spec, None).expect("a valid spec").spec;
    let policy = Command.policy(&spec).tasks.expect("a command has tasks");
    Command.product(&policy, 0, &result.encode().into())
}

fn printed(text: &str) -> TaskResult {
    TaskResult { stdout: Some(Log { digest: Digest::of(text.as_bytes()), ..Log::default() }), ..TaskResult::default() }
}

/// Returns a success for each thing other than stdout that a task can produce.
fn successes() -> [TaskResult; 4] {
    let file = TreeEntry::of_blob("statistics.py".into(), Digest([1; 32]), 1);
    [
        TaskResult { outputs: Outputs::Inline(vec![file]), ..TaskResult::default() },
        TaskResult { deleted: Discarded::of(&["data.csv".into()]), ..TaskResult::default() },
        TaskResult { fields: Some("{}".into()), ..TaskResult::default() },
        TaskResult { value: Some(TaskValue::Inline(vec![0; 9])), ..TaskResult::default() },
    ]
}

#[test]
fn stdout_is_only_a_log_with_declared_outputs_or_in_a_batch_script() {
    for (options, is_a_log) in [
        (json!({}), false),
        (json!({"workdir": true}), false),
        (json!({"outputs": ["out"]}), true),
        (json!({"optional_outputs": ["out"]}), true),
        (json!({"workdir": true, "env": {"SBATCH_LAUNCH": "launch"}}), true),
    ] {
        let [first, second] = ["1 s", "2 s"].map(|text| product(&options, &printed(text)));
        assert_eq!((first.digest == second.digest, first.is_empty), (is_a_log, is_a_log), "{options}");
        assert_eq!(TaskResult::decode(&first.result).expect("a result").stdout, printed("1 s").stdout);
        let [first, second] = [first, second].map(|row| Command.document(1, &mut std::iter::once((0, row.result))));
        assert_eq!(first == second, is_a_log, "{options}");
    }
}

#[test]
fn agent_cannot_exempt_its_stdout_from_the_comparison() {
    let exempted = TaskResult { is_stdout_a_log: true, ..printed("41") };
    assert_eq!(product(&json!({}), &exempted), product(&json!({}), &printed("41")));
}

#[test]
fn files_fields_and_values_count_only_in_a_success() {
    let options = json!({"outputs": ["out"]});
    let failed = |result| product(&options, &TaskResult { outcome: Outcome::Exited(1), ..result });
    for result in successes() {
        assert!(!product(&options, &result).is_empty, "{result:?}");
        assert_eq!(failed(result), failed(TaskResult::default()));
    }
}

#[test]
fn failures_are_compared_by_their_cause() {
    let digest = |outcome, text| product(&json!({}), &TaskResult { outcome, ..printed(text) }).digest;
    let raised = |summary: &str| Outcome::Raised(summary.into());
    assert_eq!(digest(raised("KeyError: 1"), "here"), digest(raised("KeyError: 2"), "there"));
    for (one, other) in [
        (raised("KeyError: 1"), raised("OSError: 1")),
        (Outcome::Exited(1), Outcome::Exited(2)),
        (Outcome::Signalled(9), Outcome::Signalled(11)),
        (Outcome::Timeout, Outcome::OutOfMemory),
    ] {
        assert_ne!(digest(one, ""), digest(other, ""));
    }
}

#[test]
fn command_is_identified_by_its_arguments() {
    let program = |script: &str, count: u32| {
        let spec = json!({"argv": ["sh", script], "each": [{"name": "n", "from": 1, "to": count}], "retries": count});
        Command.program(&Command.check_spec(&spec, None).expect("a valid spec").spec)
    };
    assert_eq!(program("fit.sh", 1), program("fit.sh", 2));
    assert_ne!(program("fit.sh", 1), program("plot.sh", 1));
}

#[test]
fn function_is_identified_by_its_name_and_a_lambda_by_its_pickle() {
    let program = |name: &str, pickle: &str| {
        let spec = json!({"python": "3.12", "name": name, "function": {"base64": pickle}, "items": {"base64": "AAAA"}});
        Python.program(&Python.check_spec(&spec, None).expect("a valid spec").spec)
    };
    assert_eq!(program("fit", "AAAA"), program("fit", "BBBB"));
    assert_ne!(program("fit", "AAAA"), program("plot", "AAAA"));
    assert_ne!(program("<lambda>", "AAAA"), program("<lambda>", "BBBB"));
}
