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
    let limits = JobLimit::ALL.map(|limit| (limit.name(), amount(limit, e.limits.get(limit))));
    let o = Object::new().json("spec", &String::from_utf8_lossy(&e.spec));
    let o = fields!(fields!(o, e, shard_cells requirements).object("limits", limits), e, priority allow_wait);
    if e.is_open { o.field("open", true) } else { o }.end()
}

/// Renders the amount of a limit the way clients write it: `"2.500000"`, `"300s"`, `"1500ms"`, `5`.
fn amount(limit: JobLimit, amount: Option<u128>) -> Value {
    amount.map_or(Value::Null, |amount| match limit.describe().0 {
        LimitUnit::MicroCredits => json!(Credits(amount)),
        LimitUnit::Milliseconds if amount.is_multiple_of(1000) => format!("{}s", amount / 1000).into(),
        LimitUnit::Milliseconds => format!("{amount}ms").into(),
        LimitUnit::Count(_) => u64::try_from(amount).ok().into(),
    })
}

/// Renders one of a submission's dependencies.
pub(super) fn dependency(Dependency { job, folder, accepts_failure, is_met, is_reused }: &Dependency) -> Value {
    json!({"accepts_failure": accepts_failure, "folder": folder, "is_met": is_met, "is_reused": is_reused, "job": format!("{job}")})
}

/// Flattens changes to a job: `{"label.team":"ocean","limits.deadline":"300s","priority":7}`.
pub(super) fn changes(changes: &[JobChange]) -> BTreeMap<String, Value> {
    let entry = |change: &JobChange| match change {
        JobChange::Name(name) => ("name".into(), json!(name)),
        JobChange::Label(name, value) => (format!("label.{name}"), json!(value)),
        JobChange::Priority(priority) => ("priority".into(), json!(priority)),
        JobChange::Limit(limit, new) => (format!("limits.{limit}"), amount(*limit, *new)),
        JobChange::Closed => ("open".into(), json!(false)),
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
