//! Says in a sentence how a recorded decision differs from the one that the rules derive.

use alloc::format;
use alloc::string::{String, ToString};
use forge_event::Event;
use serde_json::Value;

/// Maximum number of characters shown of a value in a message about a differing decision. It is enough for a digest.
const VALUE_CHARS_MAX: usize = 80;

/// Describes the first difference between two decisions. `None` stands for the end of the batch.
///
/// For example: ``the rules derive `credit.accrued` with `count` = 3, but the log has 6``.
pub(super) fn describe(derived: Option<&Event>, recorded: Option<&Event>) -> String {
    if let (Some(derived), Some(recorded)) = (derived, recorded)
        && derived.name() == recorded.name()
    {
        let name = derived.name();
        let (Some(derived), Some(recorded)) = (fields_of(derived), fields_of(recorded)) else {
            return format!("the rules derive `{name}`, but the log has that event with other values");
        };
        let (path, derived, recorded) = first_difference(String::new(), &derived, &recorded);
        return format!(
            "the rules derive `{name}` with `{path}` = {}, but the log has {}",
            show(derived),
            show(recorded)
        );
    }
    let name = |event: Option<&Event>| match event {
        Some(event) => format!("`{}`", event.name()),
        None => "no further decision".into(),
    };
    format!("the rules derive {}, but the log has {}", name(derived), name(recorded))
}

/// Returns an event's fields, or `None` if one of them has no form in JSON.
fn fields_of(event: &Event) -> Option<Value> {
    // An event serializes as an object with one entry, from the name of its variant to its fields.
    let Value::Object(variant) = serde_json::to_value(event).ok()? else { return None };
    variant.into_iter().next().map(|(_, fields)| fields)
}

/// Descends into two unequal values at `path`, and returns the path and both values of the first part that differs.
fn first_difference<'v>(path: String, one: &'v Value, other: &'v Value) -> (String, &'v Value, &'v Value) {
    match (one, other) {
        (Value::Object(fields), Value::Object(other_fields)) if fields.keys().eq(other_fields.keys()) => {
            if let Some((name, value)) = fields.iter().find(|(name, value)| other_fields[*name] != **value) {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                return first_difference(path, value, &other_fields[name]);
            }
        }
        (Value::Array(items), Value::Array(other_items)) if items.len() == other_items.len() => {
            if let Some(position) = items.iter().zip(other_items).position(|(item, other)| item != other) {
                return first_difference(format!("{path}[{position}]"), &items[position], &other_items[position]);
            }
        }
        _ => {}
    }
    (path, one, other)
}

fn show(value: &Value) -> String {
    let mut text = match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    if let Some((end, _)) = text.char_indices().nth(VALUE_CHARS_MAX) {
        text.replace_range(end.., "…");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::{JobId, JobRetired, ResultsDoubted, Runs};

    #[test]
    fn the_differing_field_is_named_with_both_values() {
        let doubted = |shard| Event::ResultsDoubted(ResultsDoubted { job: JobId(7), shards: Runs::one(shard) });
        let retired = |job| Event::JobRetired(JobRetired { job: JobId(job) });
        assert_eq!(
            describe(Some(&retired(7)), Some(&retired(8))),
            "the rules derive `job.retired` with `job` = j7, but the log has j8"
        );
        assert!(describe(Some(&doubted(3)), Some(&doubted(4))).ends_with("with `shards[0][0]` = 3, but the log has 4"));
        assert_eq!(
            describe(Some(&retired(7)), None),
            "the rules derive `job.retired`, but the log has no further decision"
        );
    }
}
