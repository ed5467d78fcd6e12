//! Converts `key=value` arguments to the JSON of a job's spec, and back.

use crate::fail::Failure;
use crate::output::shell_word;
use forge_adapters::fields::{Field, Kind, Presence, Type};
use forge_api::arguments::value;
use forge_api::readable::digest;
use forge_event::Digest;
use serde_json::{Map, Number, Value};
use std::path::Path;

/// Converts `key=value` pairs to a spec. A key may name a nested field: `params.spot=100`, or `spot=100` for short.
pub fn spec(kind: &str, pairs: &[String]) -> Result<Map<String, Value>, Failure> {
    let mut spec = Map::new();
    let described = forge_adapters::descriptions().into_iter().find(|described| described.name == kind);
    // Fields of the spec, and of an object in it that depend on another field, such as `params`.
    let fields: Vec<(&str, &Field)> = described
        .iter()
        .flat_map(|kind| {
            let variants = kind.variants.iter().flat_map(|variant| variant.fields.iter().map(|f| (variant.object, f)));
            kind.fields.iter().map(|field| ("", field)).chain(variants)
        })
        .collect();
    for pair in pairs {
        let (key, text) = pair.split_once('=').filter(|(k, _)| !k.is_empty()).ok_or_else(|| {
            Failure::usage(format!("`{pair}` is not key=value")).with_fix("for example: samples=1e8, params.spot=100")
        })?;
        let object = fields.iter().find(|(_, field)| field.name == key).map_or("", |(object, _)| object);
        let path: Vec<&str> = object.split('/').filter(|name| !name.is_empty()).chain(key.split('.')).collect();
        let is_list =
            |(_, field): &(&str, &Field)| path.last() == Some(&field.name) && matches!(field.value, Type::List(..));
        let is_file = |(_, field): &(&str, &Field)| path.last() == Some(&field.name) && takes_blob(&field.value);
        if fields.iter().any(is_file) && text.parse::<Digest>().is_err() && Path::new(text).is_file() {
            let detail = format!("`{key}` is the digest of an uploaded file");
            return Err(Failure::usage(detail).with_fix(format!("upload the file with `{key}=@{text}`")));
        }
        let value = match value(text) {
            // A formula such as `max(z0, 0)` is not a list.
            _ if path.last() == Some(&"expression") => text.into(),
            // A list of one item needs no brackets.
            one if !one.is_array() && fields.iter().any(is_list) => vec![one].into(),
            value => value,
        };
        insert(&mut spec, &path, value)
            .map_err(|()| Failure::usage(format!("`{key}` is given twice, or is both a field and an object")))?;
    }
    if kind == "monte_carlo" {
        // With parameters, a missing model is a mistake that the hub explains.
        if !spec.contains_key("params") {
            spec.entry("model").or_insert_with(|| "pi".into());
        }
        spec.entry("seed").or_insert_with(|| 0.into());
    }
    Ok(spec)
}

fn takes_blob(value: &Type) -> bool {
    match value {
        Type::Blob => true,
        Type::List(inner, _) => takes_blob(inner),
        Type::AnyOf(types) => types.iter().any(takes_blob),
        _ => false,
    }
}

/// The fields of a spec as `key=value`, without those that have their default value. Digests are cut.
pub fn pairs(kind: &str, spec: &Map<String, Value>) -> Vec<String> {
    let described = forge_adapters::descriptions().into_iter().find(|described| described.name == kind);
    let mut pairs = Vec::new();
    if let Some(kind) = described {
        add_pairs(&kind, &kind.fields, "", spec, &Value::Object(spec.clone()), &mut pairs);
    }
    pairs
}

/// Adds the fields of the object at the JSON pointer `at`.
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
                // The fields of a variant need no path.
                let is_variant = kind.variants.iter().any(|variant| variant.object == at);
                let key = if is_variant { name.clone() } else { place[1..].replace('/', ".") };
                pairs.push(argument(&key, value));
            }
        }
    }
}

/// A field of a spec as arguments: one for each field of an object. The fields of `params` need no path.
pub fn arguments(name: &str, value: &Value) -> String {
    let Value::Object(fields) = value else { return argument(name, value) };
    let path = if name == "params" { String::new() } else { format!("{name}.") };
    fields.iter().map(|(inner, value)| argument(&format!("{path}{inner}"), value)).collect::<Vec<_>>().join(" ")
}

/// `key=value`, with quotes for a shell if necessary.
fn argument(key: &str, value: &Value) -> String {
    match value {
        Value::String(text) => match digest(text) {
            Some(cut) => format!("{key}={cut}"),
            None => shell_word(&format!("{key}={text}")).into_owned(),
        },
        Value::Number(number) => match number.as_u64().or_else(|| whole(number)) {
            // `1e8` is easier to read than its zeros.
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

/// The integer that a float such as `100.0` stands for.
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
    fn parameters_of_a_model_go_into_params() {
        let pairs = ["model=european", "spot=100", "params.strike=1e2", "samples=1e6"].map(String::from);
        let spec = spec("monte_carlo", &pairs).expect("reads");
        assert_eq!(
            Value::Object(spec),
            json!({"model": "european", "params": {"spot": 100, "strike": 100}, "samples": 1_000_000, "seed": 0})
        );
    }

    #[test]
    fn a_spec_is_shown_as_it_was_typed() {
        let typed = [
            "model=european",
            "samples=1e8",
            "seed=7",
            "spot=100",
            "strike=105.5",
            "quantiles=0.5,0.99",
            "hist.edges=0,10",
        ];
        let mut spec = spec("monte_carlo", &typed.map(String::from)).expect("reads");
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
    fn a_formula_is_text_and_parameters_need_a_model() {
        let read = |pairs: [&str; 2]| spec("monte_carlo", &pairs.map(String::from)).expect("reads");
        assert_eq!(read(["model=expr", "expression=max(z0, 0)"])["params"], json!({"expression": "max(z0, 0)"}));
        assert_eq!(read(["spot=100", "samples=9"]).get("model"), None);
        assert_eq!(read(["seed=1", "samples=9"])["model"], json!("pi"));
    }

    #[test]
    fn a_list_of_one_needs_no_brackets() {
        let pairs = ["model=heston", "v0=0.04", "quantiles=0.5", "outputs=quantiles"].map(String::from);
        let read = spec("monte_carlo", &pairs).expect("reads");
        assert_eq!(read["quantiles"], json!([0.5]));
        assert_eq!(read["outputs"], json!(["quantiles"]));
        assert_eq!(read["params"], json!({"v0": 0.04}));
        assert_eq!(spec("cat_model", &["members=9".into()]).expect("reads")["members"], json!(9));
    }

    #[test]
    fn a_file_needs_an_at_sign() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let pair = format!("A={}", file.path().display());
        assert!(spec("blas", std::slice::from_ref(&pair)).is_err());
        assert!(spec("blas", &[pair.replace('=', "=@")]).is_ok());
    }

    #[test]
    fn a_repeated_key_is_an_error() {
        assert!(spec("null", &["shards=1".into(), "shards=2".into()]).is_err());
        assert!(spec("null", &["shards".into()]).is_err());
    }
}
