//! The canonical JSON form of a job submission, which exports include along with its digest.

use super::json::{Object, fields};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use forge_event::*;
use serde_json::{Value, json};

/// Serializes a submission with all fields, in a fixed order and without whitespace.
///
/// Shape: `{"spec":…,"shard_cells":…,"requirements":{…},"limits":{…},"priority":…,"allow_wait":…}`.
pub fn canonical_request(e: &JobSubmitted) -> String {
    let limits = Object::new()
        .field("max_credits", e.limits.max_credits)
        .field("deadline", e.limits.deadline_ms.map(duration))
        .field("max_attempts", e.limits.max_attempts);
    let o = Object::new().json("spec", &String::from_utf8_lossy(&e.spec));
    fields!(fields!(o, e, shard_cells requirements).json("limits", &limits.end()), e, priority allow_wait).end()
}

/// Formats a duration the way clients write it: `300s`, `1500ms`.
fn duration(ms: u64) -> String {
    if ms.is_multiple_of(1000) { format!("{}s", ms / 1000) } else { format!("{ms}ms") }
}

/// Renders one of a submission's dependencies.
pub(super) fn dependency(Dependency { job, folder, has_succeeded }: &Dependency) -> Value {
    json!({"folder": folder, "has_succeeded": has_succeeded, "job": format!("{job}")})
}

/// Flattens changes to a job: `{"label.team":"ocean","limits.deadline":"300s","priority":7}`.
pub(super) fn changes(changes: &[JobChange]) -> BTreeMap<String, Value> {
    let entry = |change: &JobChange| match change {
        JobChange::Name(name) => ("name".into(), json!(name)),
        JobChange::Label(name, value) => (format!("label.{name}"), json!(value)),
        JobChange::Priority(priority) => ("priority".into(), json!(priority)),
        JobChange::MaxCredits(credits) => ("limits.max_credits".into(), json!(credits)),
        JobChange::Deadline(ms) => ("limits.deadline".into(), json!(ms.map(duration))),
        JobChange::MaxAttempts(count) => ("limits.max_attempts".into(), json!(count)),
        JobChange::Paused(is_paused) => ("paused".into(), json!(is_paused)),
    };
    changes.iter().map(entry).collect()
}

/// Serializes the verification mode of a submission; `{}` if it has none.
pub fn verify_mode(verify: Option<Verify>) -> String {
    let object = Object::new();
    match verify {
        None => object,
        Some(Verify::None) => object.field("mode", "none"),
        Some(Verify::Adaptive { assurance }) => object.field("mode", "adaptive").field("assurance", assurance),
        Some(Verify::Redundant { percent }) => object.field("mode", "redundant").field("percent", percent),
        Some(Verify::Quorum { copies, agree }) => {
            object.field("mode", "quorum").field("copies", copies).field("agree", agree)
        }
    }
    .end()
}
