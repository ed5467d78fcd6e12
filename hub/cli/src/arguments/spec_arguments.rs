//! Conversion between `key=value` arguments and JSON job specs.

use crate::terminal::fail::Failure;
use crate::terminal::output::shell_word;
use forge_api::arguments::value;
use forge_api::readable::digest;
use forge_event::Digest;
use forge_projections::adapter::Adapters;
use forge_spec::fields::{Field, Kind, Presence, Type, Variant};
use serde_json::{Map, Number, Value};
use std::path::Path;

/// Builds a spec from `key=value` pairs. Nested fields use dots (`params.spot=100`); model parameters can omit the
/// prefix (`spot=100`).
pub fn spec(kind: &str, pairs: &[String]) -> Result<Map<String, Value>, Failure> {
    let mut spec = given(kind, pairs)?;
    // The model defaults to `pi` only if no model parameters are given. With parameters, the user has forgotten to name
    // their model, which the hub will report.
    if kind == "monte_carlo" && !spec.contains_key("params") {
        spec.entry("model").or_insert_with(|| "pi".into());
    }
    Ok(spec)
}

/// Parses `KEY=VALUE` pairs into a job's spec. Unlike [`spec`], it returns only the fields that `pairs` set.
pub fn given(kind: &str, pairs: &[String]) -> Result<Map<String, Value>, Failure> {
    let mut spec = Map::new();
    let described = describe(kind);
    // Each field is paired with the JSON pointer of its object: empty at the top level, or a variant's, such as
    // `/params`.
    let mut fields: Vec<(&str, &Field)> = Vec::new();
    if let Some(kind) = &described {
        fields.extend(kind.fields.iter().map(|field| ("", field)));
        for variant in &kind.variants {
            fields.extend(variant.fields.iter().map(|field| (variant.object, field)));
        }
    }
    // Several variants can have a field of the same name.
    let has_type =
        |name: &str, test: fn(&Type) -> bool| fields.iter().any(|(_, field)| field.name == name && test(&field.value));
    for pair in pairs {
        let (key, text) = pair.split_once('=').filter(|(k, _)| !k.is_empty()).ok_or_else(|| {
            Failure::usage(format!("invalid argument `{pair}`; expected KEY=VALUE"))
                .with_fix(format!("for the fields and an example, run `forge submit {kind} --help`"))
        })?;
        let object = fields.iter().find(|(_, field)| field.name == key).map_or("", |(object, _)| object);
        let path: Vec<&str> = object.split('/').filter(|name| !name.is_empty()).chain(key.split('.')).collect();
        let name = path[path.len() - 1];
        if has_type(name, takes_blob) && text.parse::<Digest>().is_err() && Path::new(text).is_file() {
            let detail = format!("`{key}` expects a blob digest, not a path");
            return Err(Failure::usage(detail).with_fix(format!("use `{key}=@{text}` to upload the file")));
        }

        // The comma in a file name such as `Paris, 2026.mov` is not a list separator.
        let is_upload = text.strip_prefix('@').is_some_and(|file| Path::new(file).is_file());
        let parsed = if is_upload { Value::from(text) } else { value(text) };
        let is_list = has_type(name, |value| matches!(value, Type::List(..)));
        let may_be_empty = has_type(key, |value| matches!(value, Type::List(_, count) if count.contains(&0)));
        let is_text = has_type(key, |value| matches!(value, Type::Formatted(_)));
        let mut value = match parsed {
            // A text field keeps what was typed even if it looks like a number, or the version 3.10 would become 3.1.
            Value::Number(_) if is_text => text.into(),
            _ if text == "none" && may_be_empty => Value::Array(Vec::new()),
            // The comma in a formula such as `max(z0, 0)` is not a list separator.
            _ if name == "expression" => text.into(),
            // A single value is accepted where a list is expected.
            one if !one.is_array() && is_list => vec![one].into(),
            value => value,
        };
        expand_bitrates(name, &mut value);
        insert(&mut spec, &path, value).map_err(|()| Failure::usage(format!("`{key}` is set more than once")))?;
    }
    Ok(spec)
}

/// Replaces each bitrate or buffer size that has an SI suffix, such as `200k` or `2.5M`, with a number.
fn expand_bitrates(name: &str, value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| expand_bitrates(name, item)),
        Value::Object(fields) => fields.iter_mut().for_each(|(name, value)| expand_bitrates(name, value)),
        Value::String(text) if ["bitrate", "maxrate", "bufsize"].contains(&name) => {
            let expand = |(suffix, factor): (char, f64)| {
                let number: f64 = text.to_ascii_lowercase().strip_suffix(suffix)?.parse().ok()?;
                Some((number * factor).round() as u64)
            };
            if let Some(bitrate) = [('k', 1e3), ('m', 1e6), ('g', 1e9)].into_iter().find_map(expand) {
                *value = bitrate.into();
            }
        }
        _ => {}
    }
}

/// Returns the variant of a kind, such as the `heston` model of `monte_carlo`, that a spec selects, if any.
pub fn variant<'k>(kind: &'k Kind, spec: &Value) -> Option<&'k Variant> {
    kind.variants.iter().find(|variant| spec.pointer(variant.selector).and_then(Value::as_str) == Some(variant.value))
}

pub fn describe(kind: &str) -> Option<Kind> {
    forge_adapters::descriptions().into_iter().find(|described| described.name == kind)
}

fn takes_blob(value: &Type) -> bool {
    match value {
        Type::Blob | Type::File => true,
        Type::List(inner, _) => takes_blob(inner),
        Type::AnyOf(types) => types.iter().any(takes_blob),
        _ => false,
    }
}

/// Formats a job's spec as `key=value` pairs, omitting what the hub filled in and abbreviating digests.
pub fn pairs(kind: &str, spec: &Map<String, Value>) -> Vec<String> {
    let whole = Value::Object(spec.clone());
    let mut shown = whole.clone();
    if let Some(adapter) = forge_adapters::Registry.newest(kind)
        && let Ok(checked) = adapter.check_spec(&whole, None)
    {
        let is_same = |other: &Value| adapter.check_spec(other, None).is_ok_and(|other| other.spec == checked.spec);
        remove_implied(&mut shown, "", &is_same);
    }
    pairs_of(kind, &shown, &whole)
}

/// Formats the fields of `shown` that differ from their declared defaults as `key=value` pairs. `spec` is the complete
/// spec, which says which variant of the kind, such as which model, the fields belong to.
fn pairs_of(kind: &str, shown: &Value, spec: &Value) -> Vec<String> {
    let mut pairs = Vec::new();
    if let (Some(kind), Value::Object(shown)) = (describe(kind), shown) {
        add_pairs(&kind, &kind.fields, "", shown, spec, &mut pairs);
    }
    pairs
}

/// Removes each field below JSON pointer `pointer` that the hub would fill in, which covers the defaults that depend
/// on other fields.
fn remove_implied(spec: &mut Value, pointer: &str, is_equivalent: &dyn Fn(&Value) -> bool) {
    let Some(Value::Object(fields)) = spec.pointer(pointer) else { return };
    let names: Vec<String> = fields.keys().cloned().collect();
    for name in names {
        let mut without = spec.clone();
        if let Some(fields) = without.pointer_mut(pointer).and_then(Value::as_object_mut) {
            fields.retain(|other, _| *other != name);
        }
        if is_equivalent(&without) {
            *spec = without;
        } else {
            remove_implied(spec, &format!("{pointer}/{name}"), is_equivalent);
        }
    }
}

/// Appends a `key=value` pair for each field of `object` that is neither null nor its default. `object` is at JSON
/// pointer `pointer` in the whole `spec`, and `fields` describes it.
fn add_pairs(
    kind: &Kind,
    fields: &[Field],
    pointer: &str,
    object: &Map<String, Value>,
    spec: &Value,
    pairs: &mut Vec<String>,
) {
    for (name, value) in object {
        let field = fields.iter().find(|field| field.name == name);
        let default = field.and_then(|field| match &field.presence {
            Presence::Default(default) => Some(default),
            _ => None,
        });
        // Numbers are also compared as floats, so that 1 equals 1.0.
        let is_default = default
            .is_some_and(|default| default == value || default.as_f64().is_some_and(|d| value.as_f64() == Some(d)));
        if is_default || value.is_null() {
            continue;
        }
        let field_pointer = format!("{pointer}/{name}");
        let variant = kind.variants.iter().find(|variant| {
            variant.object == field_pointer
                && spec.pointer(variant.selector).and_then(Value::as_str) == Some(variant.value)
        });
        match (value, field.map(|field| &field.value), variant) {
            (Value::Object(inner), _, Some(variant)) => {
                add_pairs(kind, &variant.fields, &field_pointer, inner, spec, pairs)
            }
            (Value::Object(inner), Some(Type::Object(fields)), _) => {
                add_pairs(kind, fields, &field_pointer, inner, spec, pairs)
            }
            _ => {
                // Variant fields are written without a prefix.
                let is_variant = kind.variants.iter().any(|variant| variant.object == pointer);
                let key = if is_variant { name.clone() } else { field_pointer[1..].replace('/', ".") };
                pairs.push(argument(&key, value));
            }
        }
    }
}

/// Formats an example spec as a command line.
pub fn example(kind: &str, spec: &Value) -> String {
    format!("forge submit {kind} {}", pairs_of(kind, &with_files(spec), spec).join(" "))
}

/// Replaces the digests in an example with `@FILE`.
pub fn with_files(example: &Value) -> Value {
    match example {
        Value::String(text) if text.parse::<Digest>().is_ok() => "@FILE".into(),
        Value::Array(items) => items.iter().map(with_files).collect(),
        Value::Object(fields) => fields.iter().map(|(name, value)| (name.clone(), with_files(value))).collect(),
        other => other.clone(),
    }
}

/// Returns what stands for a value of this type in the help, such as `NUMBER`.
pub fn placeholder(value: &Type) -> String {
    match value {
        Type::List(item, _) if matches!(**item, Type::Object(_) | Type::Choice(_) | Type::List(..)) => "JSON".into(),
        Type::List(item, _) => format!("{},...", placeholder(item)),
        Type::Blob | Type::File => "@FILE".into(),
        Type::Integer(_) | Type::Seed => "INTEGER".into(),
        Type::Number { .. } => "NUMBER".into(),
        Type::Boolean => "true|false".into(),
        _ => "VALUE".into(),
    }
}

/// Formats a value as it is written after `=`.
pub fn value_text(value: &Value) -> String {
    match value {
        Value::String(text) => digest(text).unwrap_or_else(|| text.clone()),
        Value::Number(number) => match number.as_u64().or_else(|| whole(number)) {
            // Write large numbers with at most two significant digits in scientific notation: `1e8`.
            Some(whole) if whole >= 100_000 && whole % (10u64.pow(whole.ilog10() - 1)) == 0 => {
                format!("{:e}", whole as f64)
            }
            Some(whole) => whole.to_string(),
            None => number.to_string(),
        },
        Value::Array(items) if !items.is_empty() && items.iter().all(|item| item.is_number() || item.is_string()) => {
            items.iter().map(value_text).collect::<Vec<_>>().join(",")
        }
        other => other.to_string(),
    }
}

/// Formats `key=value`, shell-quoted if necessary.
pub fn argument(key: &str, value: &Value) -> String {
    let pair = format!("{key}={}", value_text(value));
    // The `…` of an abbreviated digest is no reason to quote, because such a value cannot be pasted into a shell
    // anyway.
    if shell_word(&pair.replace('…', "")).starts_with('\'') { shell_word(&pair).into_owned() } else { pair }
}

/// Returns the integer value of a float such as `100.0`.
fn whole(number: &Number) -> Option<u64> {
    let float = number.as_f64()?;
    if float.fract() == 0.0 && (0.0..1e15).contains(&float) { Some(float as u64) } else { None }
}

/// Sets a nested field, creating the objects on its `path`. Fails if that conflicts with an earlier value.
fn insert(map: &mut Map<String, Value>, path: &[&str], value: Value) -> Result<(), ()> {
    match path {
        [] => Err(()),
        [last] => match map.insert((*last).into(), value) {
            None => Ok(()),
            Some(_) => Err(()),
        },
        [first, rest @ ..] => {
            let inner = map.entry(*first).or_insert_with(|| Value::Object(Map::new()));
            insert(inner.as_object_mut().ok_or(())?, rest, value)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn model_parameters_are_nested_under_params() {
        let pairs = ["model=european", "spot=100", "params.strike=1e2", "samples=1e6"].map(String::from);
        let spec = spec("monte_carlo", &pairs).expect("valid arguments");
        assert_eq!(
            Value::Object(spec),
            json!({"model": "european", "params": {"spot": 100, "strike": 100}, "samples": 1_000_000})
        );
    }

    #[test]
    fn spec_round_trips_through_arguments() {
        let typed = [
            "model=european",
            "samples=1e8",
            "seed=7",
            "spot=100",
            "strike=105.5",
            "quantiles=0.5,0.99",
            "hist.edges=0,10",
        ];
        let mut spec = spec("monte_carlo", &typed.map(String::from)).expect("valid arguments");
        spec.insert("antithetic".into(), false.into());
        spec["params"]["spot"] = json!(100.0);
        let mut shown = pairs("monte_carlo", &spec);
        shown.sort_by_key(|pair| typed.iter().position(|typed| pair == typed));
        assert_eq!(shown, typed);
        let video = json!({"input": format!("blake3:{}", "ab".repeat(32)), "video": {"codec": "ffv1"}, "audio": []});
        let video = pairs("ffmpeg", video.as_object().expect("an object"));
        assert_eq!(video, ["input=blake3:abababab…", "video.codec=ffv1", "'audio=[]'"]);
    }

    #[test]
    fn defaults_that_the_hub_filled_in_are_not_shown() {
        let blob = format!("blake3:{}", "ab".repeat(32));
        for (kind, line) in [
            ("monte_carlo", "model=pi samples=9"),
            ("cat_model", "tracks=BLOB exposure=BLOB"),
            ("ffmpeg", "input=BLOB video.codec=ffv1"),
            ("ffmpeg", "input=BLOB crf=20 container=webm"),
        ] {
            let typed: Vec<String> = line.split(' ').map(|pair| pair.replace("BLOB", &blob)).collect();
            let adapter = forge_adapters::Registry.newest(kind).expect("a built-in kind");
            let checked = adapter.check_spec(&spec(kind, &typed).expect(line).into(), None).expect(line);
            let shown = pairs(kind, &serde_json::from_slice(&checked.spec).expect("JSON"));
            assert_eq!(shown.join(" "), line.replace("BLOB", "blake3:abababab…"));
        }
    }

    #[test]
    fn formula_stays_a_string_and_model_defaults_only_without_parameters() {
        let read = |pairs: [&str; 2]| spec("monte_carlo", &pairs.map(String::from)).expect("valid arguments");
        assert_eq!(read(["model=expr", "expression=max(z0, 0)"])["params"], json!({"expression": "max(z0, 0)"}));
        assert_eq!(read(["spot=100", "samples=9"]).get("model"), None);
        assert_eq!(read(["seed=1", "samples=9"])["model"], json!("pi"));
    }

    #[test]
    fn single_value_is_accepted_as_a_list() {
        let pairs = ["model=heston", "v0=0.04", "quantiles=0.5", "outputs=quantiles"].map(String::from);
        let read = spec("monte_carlo", &pairs).expect("valid arguments");
        assert_eq!(read["quantiles"], json!([0.5]));
        assert_eq!(read["outputs"], json!(["quantiles"]));
        assert_eq!(read["params"], json!({"v0": 0.04}));
        assert_eq!(spec("cat_model", &["members=9".into()]).expect("valid arguments")["members"], json!(9));
    }

    #[test]
    fn bitrates_take_a_suffix_and_none_is_an_empty_list() {
        let read = |pair: &str| Value::Object(spec("ffmpeg", &[pair.into()]).expect("valid arguments"));
        assert_eq!(read("bitrate=200k"), json!({"video": {"args": {"bitrate": 200_000}}}));
        assert_eq!(read("video.args.bitrate=2.5M"), json!({"video": {"args": {"bitrate": 2_500_000}}}));
        assert_eq!(read(r#"audio={"bitrate":"96K"}"#), json!({"audio": [{"bitrate": 96_000}]}));
        assert_eq!(read("audio=none"), json!({"audio": []}));
    }

    #[test]
    fn file_path_requires_an_at_sign() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let pair = format!("A={}", file.path().display());
        assert!(spec("blas", std::slice::from_ref(&pair)).is_err());
        assert!(spec("blas", &[pair.replace('=', "=@")]).is_ok());
    }

    #[test]
    fn every_example_is_a_valid_command_line() {
        let blob = format!("blake3:{}", "ab".repeat(32));
        for kind in forge_adapters::descriptions() {
            let adapter = forge_adapters::Registry.newest(kind.name).expect("a built-in kind");
            for written in kind.variants.iter().map(|variant| &variant.example).chain([&kind.example]) {
                let line = example(kind.name, written);
                let script = line.replace(&format!("forge submit {}", kind.name), r"printf '%s\n'");
                let words = std::process::Command::new("sh").args(["-c", &script]).output().expect("a shell").stdout;
                let pairs: Vec<String> = String::from_utf8_lossy(&words).lines().map(String::from).collect();
                let read = Value::Object(spec(kind.name, &pairs).expect(&line)).to_string().replace("@FILE", &blob);
                let checked = adapter.check_spec(&serde_json::from_str(&read).expect("JSON"), None);
                assert_eq!(checked.err(), None, "{line}");
            }
        }
    }

    #[test]
    fn duplicate_key_is_rejected() {
        assert!(spec("null", &["shards=1".into(), "shards=2".into()]).is_err());
        assert!(spec("null", &["shards".into()]).is_err());
    }
}
