//! The canonical JSON form of a job submission, which exports include along with its digest.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use forge_event::{
    Credits, Dependency, JobChange, JobLimit, JobSubmitted, LimitUnit, Limits, Requirements, TaskCheckpoint, Verify,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;
use serde_json::{Value, json};

#[derive(Serialize)]
struct CanonicalRequest<'e> {
    spec: Option<&'e RawValue>,
    shard_cells: Option<u64>,
    requirements: &'e Requirements,
    #[serde(serialize_with = "all_limits")]
    limits: &'e Limits,
    priority: u8,
    allow_wait: bool,
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    open: bool,
}

/// Serializes a submission with all fields, in a fixed order and without whitespace.
pub fn canonical_request(e: &JobSubmitted) -> String {
    let request = CanonicalRequest {
        spec: serde_json::from_slice(&e.spec).ok(),
        shard_cells: e.shard_cells,
        requirements: &e.requirements,
        limits: &e.limits,
        priority: e.priority,
        allow_wait: e.allow_wait,
        open: e.is_open,
    };
    serde_json::to_string(&request).expect("a request serializes to JSON")
}

fn all_limits<S: Serializer>(limits: &Limits, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(JobLimit::ALL.map(|limit| (limit.name(), amount(limit, limits.get(limit)))))
}

/// Renders the amount of a limit the way clients write it: `"2.500000"`, `"300s"`, `"1500ms"`, `5`.
fn amount(limit: JobLimit, amount: Option<u128>) -> Value {
    let Some(amount) = amount else { return Value::Null };
    let (unit, _) = limit.describe();
    match unit {
        LimitUnit::MicroCredits => json!(Credits(amount)),
        LimitUnit::Milliseconds => duration(amount),
        LimitUnit::Count(_) => u64::try_from(amount).ok().into(),
    }
}

fn duration(ms: u128) -> Value {
    if ms.is_multiple_of(1000) { format!("{}s", ms / 1000).into() } else { format!("{ms}ms").into() }
}

/// Renders one of a submission's dependencies.
pub(super) fn dependency(Dependency { job, folder, accepts_failure, is_met, reuse, resumes }: &Dependency) -> Value {
    json!({"accepts_failure": accepts_failure, "folder": folder, "is_met": is_met, "job": format!("{job}"), "resumes": resumes, "reuse": reuse.map(|reuse| reuse.name())})
}

pub(super) fn checkpoint(TaskCheckpoint { task, digest, source, saved_at }: &TaskCheckpoint) -> Value {
    json!({"digest": format!("{digest}"), "saved_at": format!("{saved_at}"), "source": format!("{source}"), "task": task})
}

/// Flattens changes to a job: `{"label.team":"ocean","limits.deadline":"300s","priority":7}`.
pub(super) fn changes(changes: &[JobChange]) -> BTreeMap<String, Value> {
    let entry = |change: &JobChange| match change {
        JobChange::Name(name) => ("name".into(), json!(name)),
        JobChange::Label(name, value) => (format!("label.{name}"), json!(value)),
        JobChange::Priority(priority) => ("priority".into(), json!(priority)),
        JobChange::Limit(limit, new) => (format!("limits.{limit}"), amount(*limit, *new)),
        JobChange::TimeLimit(limit) => ("time_limit".into(), duration(limit.0.into())),
        JobChange::Closed => ("open".into(), json!(false)),
        JobChange::Paused(is_paused) => ("paused".into(), json!(is_paused)),
    };
    changes.iter().map(entry).collect()
}

/// A verification mode, as clients write it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "mode", rename_all = "snake_case")]
pub enum VerifyMode {
    None,
    Standard,
    Critical,
    Redundant { percent: u8 },
    Quorum { copies: u8, agree: u8 },
}

impl From<Verify> for VerifyMode {
    fn from(verify: Verify) -> VerifyMode {
        match verify {
            Verify::None => VerifyMode::None,
            Verify::Standard => VerifyMode::Standard,
            Verify::Critical => VerifyMode::Critical,
            Verify::Redundant { percent } => VerifyMode::Redundant { percent },
            Verify::Quorum { agree } => VerifyMode::Quorum { copies: agree, agree },
        }
    }
}
