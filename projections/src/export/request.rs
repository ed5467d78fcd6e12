//! The canonical text of a job submission. Exports show it with its digest.

use super::json::{Object, fields};
use alloc::format;
use alloc::string::String;
use forge_event::*;

/// Canonical JSON of a submission: all fields, in this order, without white space.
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

/// A duration as clients write it: `300s`, `1500ms`.
fn duration(ms: u64) -> String {
    if ms.is_multiple_of(1000) { format!("{}s", ms / 1000) } else { format!("{ms}ms") }
}

/// What a client changed about a job, as JSON: `{"label.team":"ocean","priority":7,"limits.deadline":"300s"}`.
pub(super) fn changes(changes: &[JobChange]) -> String {
    let add = |object: Object, change: &JobChange| match change {
        JobChange::Name(name) => object.field("name", name),
        JobChange::Label(name, value) => object.field(&format!("label.{name}"), value),
        JobChange::Priority(priority) => object.field("priority", priority),
        JobChange::MaxCredits(credits) => object.field("limits.max_credits", credits),
        JobChange::Deadline(ms) => object.field("limits.deadline", ms.map(duration)),
        JobChange::MaxAttempts(count) => object.field("limits.max_attempts", count),
        JobChange::Paused(is_paused) => object.field("paused", is_paused),
    };
    changes.iter().fold(Object::new(), add).end()
}

/// How results are to be checked, as JSON. `{}` if the submission does not say it.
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
