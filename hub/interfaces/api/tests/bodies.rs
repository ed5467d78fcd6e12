//! Validation of request bodies, and golden files for response bodies. `UPDATE_GOLDEN=1` rewrites the files.

use forge_api::job::Job;
use forge_api::{Code, Problem, agent, key, page, project, submit};
use forge_contract::adapter::{
    Accumulator, Adapter, Adapters, Blobs, CheckedSpec, ExecutionModel, Fault, JobProgress, Plan, PlanHints, Reducer,
    SpecFault,
};
use forge_contract::{FieldFault, Rejection};
use forge_event::{Credits, FailureCode, JobId, KeyId, Limits, ProjectId, Scope, ShardIndex, Timestamp, Verify};
use serde_json::{Value, json};

/// An adapter whose spec is `{"shards": n}`.
#[derive(Debug)]
struct NullAdapter;

impl Adapter for NullAdapter {
    fn kind(&self) -> &'static str {
        "null"
    }
    fn version(&self) -> u16 {
        1
    }

    fn model(&self) -> ExecutionModel<'_> {
        ExecutionModel::BuiltIn(self)
    }
    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let fault = |pointer: &str, code| SpecFault { pointer: pointer.into(), code, detail: "no".into(), fix: None };
        if shard_cells.is_some() {
            return Err(vec![fault("/shard_cells", FailureCode::OutOfRange)]);
        }
        match spec.get("shards").and_then(Value::as_u64) {
            Some(n) => Ok(CheckedSpec { spec: format!("{{\"shards\":{n}}}").into_bytes(), inputs: vec![] }),
            None => Err(vec![fault("/spec/shards", FailureCode::MissingField)]),
        }
    }
    fn plan(&self, _: &JobProgress<'_>, _: PlanHints, _: &dyn Blobs) -> Result<Plan, Fault> {
        Ok(Plan { shard_count: 1, body: vec![], last: true })
    }
    fn payload(&self, _: &[u8], _: &[u8], _: ShardIndex) -> Vec<u8> {
        vec![]
    }
    fn check_result(&self, _: &[u8], _: &[u8], _: ShardIndex, _: &[u8]) -> u32 {
        0
    }
}

impl Reducer for NullAdapter {
    fn new_accumulator(&self, _: &[u8], _: &[u8]) -> Box<dyn Accumulator> {
        unreachable!("no result is applied here")
    }

    fn decode_accumulator(&self, _: &[u8], _: &[u8], _: &[u8]) -> Option<Box<dyn Accumulator>> {
        None
    }
}

struct OneAdapter;

impl Adapters for OneAdapter {
    fn newest(&self, kind: &str) -> Option<&dyn Adapter> {
        if kind == "null" { Some(&NullAdapter) } else { None }
    }
    fn adapter(&self, kind: &str, _: u16) -> Option<&dyn Adapter> {
        self.newest(kind)
    }
    fn kinds(&self) -> Vec<&'static str> {
        vec!["null"]
    }
}

fn read(body: Value) -> Result<submit::Submission, Vec<FieldFault>> {
    submit::read(&body, ProjectId(3), &OneAdapter)
}

fn fault_of(body: Value) -> (String, String) {
    let faults = read(body.clone()).expect_err("invalid");
    let problem = Problem::fields(faults);
    assert_eq!(problem.status, 422, "{body}");
    (problem.code.name().into(), problem.errors[0].pointer.clone())
}

#[test]
fn minimal_submission_gets_defaults() {
    let fact = read(json!({"kind": "null", "spec": {"shards": 5}})).expect("valid").fact;
    assert_eq!((fact.priority, fact.allow_wait, fact.verify), (5, false, None));
    assert_eq!(fact.limits, Limits::default());
    assert_eq!(fact.spec, b"{\"shards\":5}");
}

#[test]
fn full_submission_round_trips() {
    let submission = read(json!({
        "kind": "null", "name": "call", "spec": {"shards": 1}, "shard_cells": null,
        "requirements": {"cpu_class": "avx2", "gpu": null, "memory_bytes": 0, "regions": ["us", "eu", "eu"], "software": []},
        "verify": {"mode": "standard"},
        "limits": {"max_credits": "25.000000", "deadline": "300s", "agent_retries": 4},
        "priority": 9, "labels": {"team": "ocean", "area": "north"}, "expect_plan": "blake3:41c7", "allow_wait": true
    }));
    let submission = submission.expect("valid");
    let fact = submission.fact;
    assert_eq!(fact.requirements.regions, ["eu", "us"]);
    assert_eq!(fact.limits.deadline_ms(), Some(300_000));
    assert_eq!(fact.limits.max_credits(), Some(Credits(25_000_000)));
    assert_eq!(fact.labels[0].0, "area");
    assert_eq!(fact.verify, Some(Verify::Standard));
    assert_eq!(submission.expect_plan.as_deref(), Some("41c7"));
    let again = read(submit::request_of(&fact).into()).expect("the echoed request is valid");
    assert_eq!(again.fact, fact);
}

#[test]
fn field_errors_have_a_code_and_a_pointer() {
    let with = |name: &str, value: Value| {
        let mut body = json!({"kind": "null", "spec": {"shards": 1}});
        body[name] = value;
        body
    };
    let named = |code: &str, pointer: &str| (code.to_string(), pointer.to_string());
    assert_eq!(fault_of(with("prioritty", json!(1))), named("unknown_field", "#/prioritty"));
    assert_eq!(fault_of(with("priority", json!(10))), named("invalid_request", "#/priority"));
    assert_eq!(fault_of(with("priority", json!(1.5))), named("invalid_request", "#/priority"));
    assert_eq!(fault_of(with("kind", json!("nul"))), named("unknown_kind", "#/kind"));
    assert_eq!(fault_of(with("kind", json!(7))), named("invalid_request", "#/kind"));
    assert_eq!(fault_of(with("spec", json!({}))), named("invalid_request", "#/spec/shards"));
    assert_eq!(fault_of(with("shard_cells", json!(7))), named("invalid_request", "#/shard_cells"));
    assert_eq!(
        fault_of(with("verify", json!({"mode": "quorum", "copies": 3, "agree": 4}))),
        named("invalid_request", "#/verify/agree")
    );
    assert_eq!(fault_of(with("verify", json!({"mode": "redundant"}))), named("invalid_request", "#/verify/percent"));
    assert_eq!(fault_of(with("limits", json!({"max_credit": "1"}))), named("unknown_field", "#/limits/max_credit"));
    assert_eq!(fault_of(with("limits", json!({"deadline": "5"}))), named("invalid_request", "#/limits/deadline"));
    assert_eq!(fault_of(with("labels", json!({"team": 5}))), named("invalid_request", "#/labels/team"));
    assert_eq!(
        fault_of(with("requirements", json!({"regions": "eu"}))),
        named("invalid_request", "#/requirements/regions")
    );
    assert_eq!(fault_of(json!({"spec": {"shards": 1}})), named("invalid_request", "#/kind"));
    assert_eq!(fault_of(json!([])), named("invalid_request", "#"));
}

fn golden(name: &str, value: &Value) {
    let path = format!("{}/tests/golden/{name}.json", env!("CARGO_MANIFEST_DIR"));
    let text = serde_json::to_string_pretty(value).expect("serializable") + "\n";
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, &text).expect("the golden directory is writable");
    }
    let known = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(text, known, "{name} changed; rerun with UPDATE_GOLDEN=1 and review the diff");
}

fn value_of(body: impl serde::Serialize) -> Value {
    serde_json::to_value(body).expect("serializable")
}

#[test]
fn submitted_job_matches_golden_file() {
    let body = json!({"kind": "null", "name": "call", "spec": {"shards": 1}, "labels": {"team": "ocean"}});
    let fact = read(body).expect("valid").fact;
    golden("job-submitted", &value_of(Job::at_submission(JobId(1842), &fact, Timestamp(1_795_428_843_221))));
}

#[test]
fn problems_match_golden_files() {
    let problem: Problem = Rejection::QuotaExceeded { detail: "project p3 has 9.750000 available".into() }.into();
    let problem = problem.with("instance", "/v1/jobs").with("request_id", "r-1").with("log_index", 18442);
    golden("problem", &problem.with_fix("forge project credits p3 10").to_value());
    let faults = read(json!({"kind": "null", "spec": {"shards": 1}, "prioritty": 1})).expect_err("misspelt");
    golden("problem-unknown-field", &Problem::fields(faults).to_value());
}

#[test]
fn small_bodies_match_golden_files() {
    let new_key = project::NewKey {
        id: "k12".into(),
        key: Some(key::compose("ci", KeyId(12), &[7; 32])),
        label: "ci".into(),
        scopes: vec![Scope::JobsRead],
        project: Some("p3".into()),
        provider: None,
        expires_at: None,
    };
    golden("key-created", &value_of(&new_key));
    let enrolment = agent::Enrolment {
        id: "18".into(),
        token: Some("…".into()),
        name: Some("slurm".into()),
        provider: "v12".into(),
        provider_name: Some("lab".into()),
        anchor: false,
        state: agent::EnrolmentState::Active,
        uses: 0,
        max_uses: Some(500),
        expires_at: Some(Timestamp(0).to_string()),
    };
    golden("enrolment", &value_of(&enrolment));
    let page = page::Page { data: vec!["x"], next_page_token: Some(page::token("filters", 7)), as_of_index: 9 };
    golden("page", &value_of(&page));
    let codes: Vec<Value> =
        Code::ALL.iter().map(|c| json!([c.name(), c.status(), c.retryable(), c.outcome()])).collect();
    golden("codes", &Value::from(codes));
}
