//! Conversion between `key=value` arguments and JSON job specs.

use crate::fail::Failure;
use crate::output::shell_word;
use forge_adapters::fields::{Field, Kind, Presence, Type};
use forge_api::arguments::value;
use forge_api::readable::digest;
use forge_event::Digest;
use serde_json::{Map, Number, Value};
use std::path::Path;

/// Builds a spec from `key=value` pairs. Nested fields use dots (`params.spot=100`); model parameters can omit the
/// prefix (`spot=100`).
pub fn spec(kind: &str, pairs: &[String]) -> Result<Map<String, Value>, Failure> {
    let mut spec = Map::new();
    let described = describe(kind);
    // Top-level fields, plus the fields of variant objects such as `params`.
    let fields: Vec<(&str, &Field)> = described
        .iter()
        .flat_map(|kind| {
            let variants = kind.variants.iter().flat_map(|variant| variant.fields.iter().map(|f| (variant.object, f)));
            kind.fields.iter().map(|field| ("", field)).chain(variants)
        })
        .collect();
    for pair in pairs {
        let (key, text) = pair.split_once('=').filter(|(k, _)| !k.is_empty()).ok_or_else(|| {
            Failure::usage(format!("invalid argument `{pair}`; expected KEY=VALUE"))
                .with_fix("for example, `samples=1e8`")
        })?;
        let object = fields.iter().find(|(_, field)| field.name == key).map_or("", |(object, _)| object);
        let path: Vec<&str> = object.split('/').filter(|name| !name.is_empty()).chain(key.split('.')).collect();
        let is_list =
            |(_, field): &(&str, &Field)| path.last() == Some(&field.name) && matches!(field.value, Type::List(..));
        let is_file = |(_, field): &(&str, &Field)| path.last() == Some(&field.name) && takes_blob(&field.value);
        if fields.iter().any(is_file) && text.parse::<Digest>().is_err() && Path::new(text).is_file() {
            let detail = format!("`{key}` expects a blob digest, not a path");
            return Err(Failure::usage(detail).with_fix(format!("use `{key}=@{text}` to upload the file")));
        }
        // The comma in a file name such as `Paris, 2026.mov` is not a list separator.
        let is_upload = text.strip_prefix('@').is_some_and(|file| Path::new(file).is_file());
        let parsed = if is_upload { Value::from(text) } else { value(text) };
        let value = match parsed {
            // The comma in a formula such as `max(z0, 0)` is not a list separator.
            _ if path.last() == Some(&"expression") => text.into(),
            // A single value is accepted where a list is expected.
            one if !one.is_array() && fields.iter().any(is_list) => vec![one].into(),
            value => value,
        };
        insert(&mut spec, &path, value).map_err(|()| Failure::usage(format!("`{key}` is set more than once")))?;
    }
    if kind == "monte_carlo" {
        // If parameters are given, a missing model is a mistake, which the hub will report.
        if !spec.contains_key("params") {
            spec.entry("model").or_insert_with(|| "pi".into());
        }
        spec.entry("seed").or_insert_with(|| 0.into());
    }
    Ok(spec)
}

fn describe(kind: &str) -> Option<Kind> {
    forge_adapters::descriptions().into_iter().find(|described| described.name == kind)
}

fn takes_blob(value: &Type) -> bool {
    match value {
        Type::Blob => true,
        Type::List(inner, _) => takes_blob(inner),
        Type::AnyOf(types) => types.iter().any(takes_blob),
        _ => false,
    }
}

/// Formats a spec as `key=value` pairs, omitting defaults and abbreviating digests.
pub fn pairs(kind: &str, spec: &Map<String, Value>) -> Vec<String> {
    let described = describe(kind);
    let mut pairs = Vec::new();
    if let Some(kind) = described {
        add_pairs(&kind, &kind.fields, "", spec, &Value::Object(spec.clone()), &mut pairs);
    }
    pairs
}

/// Appends the fields of the object at JSON pointer `at`.
fn add_pairs(
    kind: &Kind,
    fields: &[Field],
    at: &str,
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
        let is_default = default
            .is_some_and(|default| default == value || default.as_f64().is_some_and(|d| value.as_f64() == Some(d)));
        if is_default || value.is_null() {
            continue;
        }
        let place = format!("{at}/{name}");
        let variant = kind.variants.iter().find(|variant| {
            variant.object == place && spec.pointer(variant.selector).and_then(Value::as_str) == Some(variant.value)
        });
        match (value, field.map(|field| &field.value), variant) {
            (Value::Object(inner), _, Some(variant)) => add_pairs(kind, &variant.fields, &place, inner, spec, pairs),
            (Value::Object(inner), Some(Type::Object(fields)), _) => {
                add_pairs(kind, fields, &place, inner, spec, pairs)
            }
            _ => {
                // Variant fields are written without a prefix.
                let is_variant = kind.variants.iter().any(|variant| variant.object == at);
                let key = if is_variant { name.clone() } else { place[1..].replace('/', ".") };
                pairs.push(argument(&key, value));
            }
        }
    }
}

/// Returns the arguments that supply the missing field at `pointer`, such as `strike=NUMBER option=call|put`.
pub fn usage(kind: &str, spec: &Value, pointer: &str) -> Option<String> {
    let kind = describe(kind)?;
    let variant = kind.variants.iter().find(|v| spec.pointer(v.selector).and_then(Value::as_str) == Some(v.value));
    let mut arguments = Vec::new();
    add_usage(&kind.fields, ("", ""), pointer, &mut arguments);
    if let Some(variant) = variant {
        add_usage(&variant.fields, (variant.object, ""), pointer, &mut arguments);
    }
    (!arguments.is_empty()).then(|| arguments.join(" "))
}

/// Appends an argument for the field at `missing`, or for each required field below it.
fn add_usage(fields: &[Field], (at, prefix): (&str, &str), missing: &str, arguments: &mut Vec<String>) {
    for field in fields {
        let (pointer, key) = (format!("{at}/{}", field.name), format!("{prefix}{}", field.name));
        let is_needed = pointer == missing || (at.starts_with(missing) && matches!(field.presence, Presence::Required));
        match &field.value {
            Type::Object(inner) => add_usage(inner, (&pointer, &format!("{key}.")), missing, arguments),
            Type::Variants => {}
            value if is_needed => arguments.push(format!("{key}={}", placeholder(value))),
            _ => {}
        }
    }
}

fn placeholder(value: &Type) -> String {
    match value {
        Type::Enum(names) => names.join("|"),
        Type::List(item, _) => format!("{},…", placeholder(item)),
        Type::Blob => "@FILE".into(),
        Type::Integer(_) | Type::Seed => "INTEGER".into(),
        Type::Number { .. } => "NUMBER".into(),
        _ => "VALUE".into(),
    }
}

/// Formats `key=value`, shell-quoted if necessary.
fn argument(key: &str, value: &Value) -> String {
    match value {
        Value::String(text) => match digest(text) {
            Some(short) => format!("{key}={short}"),
            None => shell_word(&format!("{key}={text}")).into_owned(),
        },
        Value::Number(number) => match number.as_u64().or_else(|| whole(number)) {
            // Write large round numbers in scientific notation: `1e8`.
            Some(whole) if whole >= 100_000 && whole % (10u64.pow(whole.ilog10() - 1)) == 0 => {
                format!("{key}={:e}", whole as f64)
            }
            Some(whole) => format!("{key}={whole}"),
            None => format!("{key}={number}"),
        },
        Value::Array(items) if !items.is_empty() && items.iter().all(|item| item.is_number() || item.is_string()) => {
            let items = items.iter().map(|item| argument("", item)[1..].to_owned()).collect::<Vec<_>>();
            format!("{key}={}", items.join(","))
        }
        other => shell_word(&format!("{key}={other}")).into_owned(),
    }
}

/// Returns the integer value of a float such as `100.0`.
fn whole(number: &Number) -> Option<u64> {
    number.as_f64().filter(|float| float.fract() == 0.0 && (0.0..1e15).contains(float)).map(|float| float as u64)
}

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
            json!({"model": "european", "params": {"spot": 100, "strike": 100}, "samples": 1_000_000, "seed": 0})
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
    fn file_path_requires_an_at_sign() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let pair = format!("A={}", file.path().display());
        assert!(spec("blas", std::slice::from_ref(&pair)).is_err());
        assert!(spec("blas", &[pair.replace('=', "=@")]).is_ok());
    }

    #[test]
    fn missing_fields_are_described_as_arguments() {
        let usage = |pointer| usage("monte_carlo", &json!({"model": "european"}), pointer).unwrap_or_default();
        assert_eq!(usage("/params/option"), "option=call|put");
        assert_eq!(usage("/hist"), "hist.edges=NUMBER,…");
        assert!(usage("/params").contains("spot=NUMBER strike=NUMBER"), "{}", usage("/params"));
    }

    #[test]
    fn duplicate_key_is_rejected() {
        assert!(spec("null", &["shards=1".into(), "shards=2".into()]).is_err());
        assert!(spec("null", &["shards".into()]).is_err());
    }
}
