//! What values the fields of requests and the parameters take, for the API description. Equal names take equal values.

use forge_adapters::Registry;
use forge_api::blob::{DIGESTS_MAX, SIGNED_BYTES_MAX, URL_TTL_MAX};
use forge_api::page;
use forge_api::project::KeyState;
use forge_api::requests::TOKEN_TTL_MAX;
use forge_api::shard::ShardState;
use forge_api::submit::{ATTEMPTS_MAX, CPU_CLASSES};
use forge_event::limits::{LABELS_MAX, NAME_BYTES_MAX, WORDS_MAX};
use forge_event::{Assurance, DurationMs, Event, Scope, TrustLevel};
use forge_projections::Adapters;
use forge_projections::admit::QUORUM_COPIES_MAX;
use forge_projections::agents::AgentState;
use forge_projections::jobs::JobState;
use forge_projections::projects::UPLOADS_MAX;
use serde_json::{Value, json};

const DIGEST: &str = "^blake3:[0-9a-f]{64}$";
/// Any duration that fits into 64 bits of milliseconds.
const DURATION: &str = "^[0-9]{1,11}(ms|s|m|h|d)$";
const CREDITS: &str = r"^[0-9]{1,24}(\.[0-9]{1,6})?$";

/// Completes the schemas of request bodies.
pub fn describe_bodies(schemas: &mut Value) {
    let requests = schemas.as_object_mut().into_iter().flatten().filter(|(name, _)| name.ends_with("Request"));
    for (name, schema) in requests {
        let objects: Vec<&mut Value> = match schema.get("oneOf") {
            Some(_) => list(schema, "oneOf").collect(),
            None => vec![schema],
        };
        for object in objects {
            object["additionalProperties"] = false.into();
            let fields = object.get_mut("properties").and_then(Value::as_object_mut);
            for (field, property) in fields.into_iter().flatten() {
                restrict(property, field_values(name, field).unwrap_or_default());
            }
        }
    }
}

/// The items of an optional field. `value["field"]` would add the field.
fn list<'v>(value: &'v mut Value, field: &str) -> impl Iterator<Item = &'v mut Value> {
    value.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Completes the schemas of an operation's parameters.
pub fn describe_parameters(path: &str, operation: &mut Value) {
    for parameter in list(operation, "parameters") {
        let name = parameter["name"].as_str().unwrap_or_default().to_owned();
        let values = match parameter["in"].as_str() {
            Some("path") => path_values(path, &name),
            Some("query") => query_values(path, &name),
            _ => None,
        };
        // An optional header is absent, never null.
        if let Some(kind) = parameter["schema"]["type"].as_array().and_then(|types| types.first()).cloned() {
            parameter["schema"]["type"] = kind;
        }
        restrict(&mut parameter["schema"], values.unwrap_or_default());
    }
}

/// Adds limits to a schema. A field that may be null stays so.
fn restrict(schema: &mut Value, mut values: Value) {
    let takes_null = schema["type"].as_array().is_some_and(|types| types.contains(&json!("null")));
    if let Some(words) = values.get_mut("enum").and_then(Value::as_array_mut).filter(|_| takes_null) {
        words.push(Value::Null);
    }
    let most = match schema["format"].as_str() {
        Some("int64") => Some(u64::MAX),
        Some("int32") => Some(u32::MAX.into()),
        _ => None,
    };
    if let (Some(most), Some(schema)) = (most, schema.as_object_mut()) {
        // All numbers in requests are without a sign, which no format stands for.
        schema.remove("format");
        schema.insert("maximum".into(), most.into());
    }
    for (name, value) in values.as_object_mut().into_iter().flatten() {
        schema[name] = value.take();
    }
}

fn text() -> Value {
    json!({"minLength": 1, "maxLength": NAME_BYTES_MAX, "pattern": "^[^\\u0000-\\u001f\\u007f-\\u009f]*$"})
}

fn numbers(least: u64, most: u64) -> Value {
    json!({"minimum": least, "maximum": most})
}

fn id(letter: char) -> Value {
    json!({"pattern": format!("^{letter}(0|[1-9][0-9]{{0,18}})$")})
}

/// Words separated by commas.
fn list_of<'w>(words: impl IntoIterator<Item = &'w str>) -> Value {
    let any = words.into_iter().map(|word| word.replace('.', "\\.").replace('*', "\\*")).collect::<Vec<_>>().join("|");
    json!({"pattern": format!("^({any})(,({any}))*$")})
}

/// A duration of 1 ms to `most`.
fn spans(most: DurationMs) -> Value {
    let units = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    let units = units.into_iter().filter(|(_, unit)| *unit <= most.0);
    let any = units.map(|(name, unit)| format!("({}){name}", up_to(most.0 / unit))).collect::<Vec<_>>().join("|");
    json!({"pattern": format!("^({any})$")})
}

/// A pattern for the numbers from 1 to `most`.
fn up_to(most: u64) -> String {
    let digits = most.to_string();
    let any = |count: usize| if count == 0 { String::new() } else { format!("[0-9]{{{count}}}") };
    let mut forms: Vec<String> = (1..digits.len()).map(|length| format!("[1-9]{}", any(length - 1))).collect();
    for (at, digit) in digits.char_indices() {
        // Numbers that agree with the largest one up to here, and have a lower digit now.
        let (least, below) = (if at == 0 { '1' } else { '0' }, char::from(digit as u8 - 1));
        if below >= least && digit > '0' {
            forms.push(format!("{}[{least}-{below}]{}", &digits[..at], any(digits.len() - at - 1)));
        }
    }
    forms.push(digits);
    forms.join("|")
}

fn field_values(schema: &str, field: &str) -> Option<Value> {
    Some(match field {
        "name" | "label" | "reason" | "reference" | "gpu" => text(),
        "regions" | "software" => {
            let mut word = text();
            word["type"] = "string".into();
            json!({"items": word, "maxItems": WORDS_MAX})
        }
        "labels" => {
            let mut value = text();
            (value["type"], value["minLength"]) = (json!(["string", "null"]), json!(0));
            json!({"propertyNames": text(), "additionalProperties": value, "maxProperties": LABELS_MAX})
        }
        "cpu_class" => json!({"enum": CPU_CLASSES}),
        "scopes" => json!({"items": {"type": "string", "enum": Scope::ALL.map(Scope::name)}, "minItems": 1}),
        "amount" => json!({"pattern": r"^(?!0*(\.0*)?$)[0-9]{1,24}(\.[0-9]{1,6})?$"}),
        "credits" | "credits_per_day" | "max_credits" | "quota" => json!({"pattern": CREDITS}),
        "deadline" => json!({"pattern": DURATION}),
        "ttl" if schema == "SignRequest" => spans(URL_TTL_MAX),
        // At least a second.
        "ttl" => {
            json!({"pattern": spans(TOKEN_TTL_MAX)["pattern"].as_str()?.replace(&format!("({})ms|", up_to(TOKEN_TTL_MAX.0)), "")})
        }
        "expires_at" => json!({"format": "date-time"}),
        "assurance" => json!({"enum": Assurance::ALL.map(Assurance::name)}),
        "percent" => numbers(1, 100),
        "copies" | "agree" => numbers(2, QUORUM_COPIES_MAX.into()),
        "priority" => numbers(0, 9),
        "max_attempts" => numbers(1, ATTEMPTS_MAX),
        "weight" => numbers(1, 1000),
        "uploads" => numbers(0, UPLOADS_MAX.into()),
        "shard_cells" => numbers(1, u64::MAX),
        "bytes" => numbers(0, SIGNED_BYTES_MAX),
        "mem_bytes_min" | "shards" | "blob_bytes" | "blob_count" | "vmem_bytes" => numbers(0, u64::MAX),
        "expect_plan" => json!({"pattern": "^(blake3:)?[0-9a-f]{4,64}$"}),
        "digest" => json!({"pattern": DIGEST}),
        "digests" => json!({"items": {"type": "string", "pattern": DIGEST}, "maxItems": DIGESTS_MAX}),
        "range" => {
            json!({"items": {"type": "integer", "minimum": 0, "maximum": u64::MAX}, "minItems": 2, "maxItems": 2})
        }
        "project" => id('p'),
        "provider" => id('v'),
        "node" => id('n'),
        _ => return None,
    })
}

fn path_values(path: &str, name: &str) -> Option<Value> {
    let resource = path.split('/').nth(2).unwrap_or_default();
    Some(match (name, resource) {
        ("digest", _) => json!({"pattern": DIGEST}),
        ("index" | "n", _) => numbers(1, u64::MAX),
        ("id", "shards") => json!({"pattern": r"^j(0|[1-9][0-9]{0,18})\.(0|[1-9][0-9]{0,8})$"}),
        ("id", "cluster") => id('n'),
        ("id", "providers") => id('v'),
        ("id", "jobs" | "agents" | "projects" | "keys") => id(resource.chars().next()?),
        _ => return None,
    })
}

fn query_values(path: &str, name: &str) -> Option<Value> {
    let resource = path.split('/').nth(2).unwrap_or_default();
    Some(match (name, resource) {
        ("at", _) | ("from" | "to", "diff") => {
            json!({"anyOf": [{"pattern": "^[1-9][0-9]{0,18}$"}, {"format": "date-time"}, {"format": "date"}]})
        }
        ("limit", _) => numbers(1, page::LIMIT_MAX as u64),
        ("order", _) => json!({"enum": ["asc", "desc"]}),
        ("page_token", "diff") => json!({"pattern": "^[0-9a-f]{48}$"}),
        ("page_token", _) => json!({"pattern": "^[0-9a-f]{32}$"}),
        ("consistency", _) => json!({"enum": ["linearizable", "lease", "local"]}),
        ("until", _) => json!({"enum": ["terminal"]}),
        ("role", _) => json!({"enum": ["leader"]}),
        ("wait", _) => json!({"pattern": "^[0-9]{1,11}(ms|s|m|h|d)?$"}),
        ("created_after" | "created_before", _) => json!({"format": "date-time"}),
        ("kind", _) => list_of(Registry.kinds()),
        ("key", _) => json!({"pattern": "^(self|k(0|[1-9][0-9]{0,18}))$"}),
        ("project", _) => id('p'),
        ("provider", _) => id('v'),
        ("trust_level", _) => list_of(TrustLevel::ALL.map(TrustLevel::name)),
        ("state", "agents") => list_of(AgentState::ALL.map(AgentState::name)),
        ("state", "keys") => list_of(KeyState::ALL.map(KeyState::name)),
        ("state", _) if path.ends_with("/shards") => list_of(ShardState::ALL.map(ShardState::name)),
        ("state", "jobs") => list_of(JobState::ALL.map(JobState::name)),
        ("type", _) => list_of(Event::TYPES.iter().map(|(name, _)| *name).chain(["job.*", "shard.*", "agent.*", "*"])),
        ("format", "ledger") => json!({"enum": ["json", "csv"]}),
        ("format", _) => json!({"enum": ["forge", "ndjson"]}),
        ("from" | "to", "ledger") => json!({"anyOf": [{"format": "date"}, {"format": "date-time"}]}),
        ("from" | "to", _) if path.ends_with("/export") => numbers(1, u64::MAX),
        ("from" | "to" | "after" | "since", _) => numbers(0, u64::MAX),
        ("version", _) => numbers(0, u32::MAX.into()),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_has_a_pattern_for_all_up_to_it() {
        assert_eq!(up_to(30), "[1-9]|[1-2][0-9]{1}|30");
        assert_eq!(up_to(720), "[1-9]|[1-9][0-9]{1}|[1-6][0-9]{2}|7[0-1][0-9]{1}|720");
        assert_eq!(up_to(1), "1");
    }
}
