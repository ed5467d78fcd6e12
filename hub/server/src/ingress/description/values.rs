//! Constraints on path, query and header parameters, for the OpenAPI document.

use forge_adapters::Registry;
use forge_api::blob::{JOIN_HEADER, PART_HEADER, PARTS_MAX, SIZE_HEADER};
use forge_api::ledger::PayoutState;
use forge_api::page;
use forge_api::project::KeyState;
use forge_api::shard::ShardState;
use forge_api::task::{Cause, TaskState};
use forge_api::user::UserState;
use forge_event::limits::OPEN_JOB_TASKS_MAX;
use forge_event::{Event, TrustLevel};
use forge_projections::Adapters;
use forge_projections::agents::{AgentState, EnrolmentState};
use forge_projections::jobs::JobState;
use serde_json::{Value, json};

const DIGEST: &str = "^blake3:[0-9a-f]{64}$";

/// Iterates over an optional array field without inserting it, as `value["field"]` would.
fn list<'v>(value: &'v mut Value, field: &str) -> impl Iterator<Item = &'v mut Value> {
    value.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Adds constraints to the schemas of an operation's parameters.
pub fn describe_parameters(path: &str, operation: &mut Value) {
    for parameter in list(operation, "parameters").filter(|parameter| parameter.get("$ref").is_none()) {
        let name = parameter["name"].as_str().unwrap_or_default().to_owned();
        let values = match parameter["in"].as_str() {
            Some("path") => path_values(path, &name),
            Some("query") => query_values(path, &name),
            Some("header") => header_values(&name),
            _ => None,
        };
        // An optional parameter is generated with the types `[T, "null"]`. Keep only `T`, because such a parameter can
        // be absent but never null.
        if let Some(kind) = parameter["schema"]["type"].as_array().and_then(|types| types.first()).cloned() {
            parameter["schema"]["type"] = kind;
        }
        restrict(&mut parameter["schema"], values.unwrap_or_default());
    }
}

/// Merges constraints into a schema.
fn restrict(schema: &mut Value, mut constraints: Value) {
    let maximum = match schema["format"].as_str() {
        Some("int64") => Some(u64::MAX),
        Some("int32") => Some(u32::MAX.into()),
        _ => None,
    };
    if let (Some(maximum), Some(schema)) = (maximum, schema.as_object_mut()) {
        // Integer parameters are unsigned, which no OpenAPI format expresses.
        schema.remove("format");
        schema.insert("maximum".into(), maximum.into());
    }
    for (name, value) in constraints.as_object_mut().into_iter().flatten() {
        schema[name] = value.take();
    }
}

fn numbers(least: u64, most: u64) -> Value {
    json!({"minimum": least, "maximum": most})
}

fn id(letter: char) -> Value {
    json!({"pattern": format!("^{letter}(0|[1-9][0-9]{{0,18}})$")})
}

/// A comma-separated list of the given values.
fn list_of<'w>(words: impl IntoIterator<Item = &'w str>) -> Value {
    let any = words.into_iter().map(|word| word.replace('.', "\\.").replace('*', "\\*")).collect::<Vec<_>>().join("|");
    json!({"pattern": format!("^({any})(,({any}))*$")})
}

/// Returns the constraints on a path parameter of the route `path`, if it has any.
fn path_values(path: &str, name: &str) -> Option<Value> {
    let resource = path.split('/').nth(2).unwrap_or_default();
    Some(match (name, resource) {
        ("digest", _) => json!({"pattern": DIGEST}),
        ("n", "jobs") => numbers(0, OPEN_JOB_TASKS_MAX - 1),
        ("id", "shards") => json!({"pattern": r"^j(0|[1-9][0-9]{0,18})\.(0|[1-9][0-9]{0,8})$"}),
        ("id", "groups") => json!({"pattern": "^g[0-9]{1,19}-[0-9a-f]{10}$"}),
        ("name", "worker-groups") => json!({"pattern": "^[A-Za-z0-9-]{1,64}$"}),
        ("id", "cluster") => id('n'),
        ("id", "providers") => id('v'),
        // The IDs of these resources start with the first letter of the resource's name.
        ("id", "jobs" | "agents" | "keys") => id(resource.chars().next()?),
        _ => return None,
    })
}

fn header_values(name: &str) -> Option<Value> {
    match name.to_ascii_lowercase().as_str() {
        PART_HEADER => Some(numbers(0, PARTS_MAX - 1)),
        SIZE_HEADER => Some(numbers(0, crate::storage::blobs::BLOB_BYTES_MAX)),
        JOIN_HEADER => Some(numbers(1, PARTS_MAX)),
        _ => None,
    }
}

/// Returns the constraints on a query parameter of the route `path`, if it has any.
fn query_values(path: &str, name: &str) -> Option<Value> {
    let resource = path.split('/').nth(2).unwrap_or_default();
    Some(match (name, resource) {
        ("at", _) => {
            json!({"anyOf": [{"pattern": "^[1-9][0-9]{0,18}$"}, {"format": "date-time"}, {"format": "date"}]})
        }
        ("limit", _) => numbers(1, page::LIMIT_MAX as u64),
        ("by", "providers") => json!({"enum": ["agent", "day"]}),
        ("by", "ledger") => json!({"enum": ["day", "user"]}),
        ("from" | "to", _) if path.ends_with("/earnings") || path.ends_with("/spending") => json!({"format": "date"}),
        ("order", _) => json!({"enum": ["asc", "desc"]}),
        ("page_token", _) if path.ends_with("/values") => json!({"pattern": "^[0-9a-f]{48}$"}),
        ("page_token", _) if path.ends_with("/statements") => json!({"pattern": "^[0-9a-f]{64}$"}),
        ("page_token", _) => json!({"pattern": "^[0-9a-f]{32}$"}),
        ("tasks", _) => json!({"pattern": "^[0-9]{1,9}(-[0-9]{1,9})?$"}),
        ("after", _) => json!({"pattern": "^(now|[0-9]{1,19})$"}),
        ("until", _) => json!({"enum": ["terminal"]}),
        ("role", _) => json!({"enum": ["leader"]}),
        ("wait", _) => json!({"pattern": "^[0-9]{1,11}(ms|s|m|h|d)?$"}),
        ("created_after" | "created_before", _) => json!({"format": "date-time"}),
        ("kind", _) => list_of(Registry.kinds()),
        ("key", _) => json!({"pattern": "^(self|k(0|[1-9][0-9]{0,18}))$"}),
        ("project", _) => json!({"minLength": 1}),
        ("provider", _) => id('v'),
        ("job" | "first_job", _) => id('j'),
        ("trust_level", _) => list_of(TrustLevel::ALL.map(TrustLevel::name)),
        ("state", _) if path.ends_with("/enrolments") => list_of(EnrolmentState::ALL.map(EnrolmentState::name)),
        ("state", "agents") => list_of(AgentState::ALL.map(AgentState::name)),
        ("state", "payouts") => list_of(PayoutState::ALL.map(PayoutState::name)),
        ("state", "users") => list_of(UserState::ALL.map(UserState::name)),
        ("state", "keys") => list_of(KeyState::ALL.map(KeyState::name)),
        ("state", _) if path.ends_with("/shards") => list_of(ShardState::ALL.map(ShardState::name)),
        ("state", _) if path.ends_with("/tasks") => list_of(TaskState::ALL.map(TaskState::name)),
        ("cause", "jobs") => list_of(Cause::ALL.map(Cause::name)),
        ("state", "jobs") => list_of(JobState::ALL.map(JobState::name)),
        ("type", _) => list_of(Event::TYPES.iter().map(|(name, _)| *name).chain(["job.*", "shard.*", "agent.*", "*"])),
        ("format", _) => json!({"enum": ["forge", "ndjson"]}),
        ("attempt" | "of_attempt", _) => numbers(0, u16::MAX.into()),
        ("stream", _) => json!({"enum": ["stdout", "stderr"]}),
        ("from" | "to", "ledger") | ("before", "log") => {
            json!({"anyOf": [{"format": "date"}, {"format": "date-time"}]})
        }
        ("from" | "to", _) if path.ends_with("/export") => numbers(1, u64::MAX),
        ("from" | "to" | "since", _) => numbers(0, u64::MAX),
        _ => return None,
    })
}
