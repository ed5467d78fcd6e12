//! Forms for the specs of jobs: from the description of a spec to fields, and from their texts back to a spec.
//!
//! A field is named by its JSON pointer in the spec, such as `/params/strike`.

use forge_adapters::fields::{Field, Kind, Presence, Type, Variant};
use forge_api::arguments;
use forge_api::change::TRACEPARENT;
use maud::{Markup, html};
use serde_json::{Map, Value, json};

/// The kinds of jobs, and what people call them.
pub const KINDS: [(&str, &str); 6] = [
    ("monte_carlo", "Monte Carlo"),
    ("blas", "Matrices"),
    ("ffmpeg", "Video"),
    ("climate_pca", "Climate patterns"),
    ("cat_model", "Storm losses"),
    ("null", "Test of the hub"),
];
/// Quantiles that a new Monte Carlo job asks for.
const QUANTILES: [f64; 4] = [0.5, 0.9, 0.95, 0.99];
const BINS: u32 = 20;

/// A field of a spec that holds a single value or a list.
pub struct FormField<'k> {
    pub pointer: String,
    pub field: &'k Field,
    /// False if the field, or an object around it, may be left out.
    is_required: bool,
    /// The example of the kind has it. Some fields are required only beside others, such as the second matrix of a product.
    is_in_example: bool,
}

impl FormField<'_> {
    pub fn is_required(&self) -> bool {
        self.is_required
    }

    /// Whether the form shows the field at once.
    pub fn is_prominent(&self) -> bool {
        self.is_required || self.is_in_example
    }

    pub fn default_text(&self) -> String {
        match &self.field.presence {
            Presence::Default(value) => text_of(value),
            _ => String::new(),
        }
    }
}

/// The fields of a kind's form. `spec` selects the variant.
pub fn fields<'k>(kind: &'k Kind, spec: &Value) -> Vec<FormField<'k>> {
    let mut found = Vec::new();
    collect(kind, spec, "", &kind.fields, true, &mut found);
    let is_selected = |variant: &&Variant| spec.pointer(variant.selector).is_some_and(|value| value == variant.value);
    let example = kind.variants.iter().find(is_selected).map_or(&kind.example, |variant| &variant.example);
    found.iter_mut().for_each(|one| one.is_in_example = example.pointer(&one.pointer).is_some());
    // The variant is chosen by links above the form.
    found.retain(|one| kind.variants.iter().all(|variant| variant.selector != one.pointer));
    found
}

fn collect<'k>(
    kind: &'k Kind,
    spec: &Value,
    parent: &str,
    fields: &'k [Field],
    is_required: bool,
    found: &mut Vec<FormField<'k>>,
) {
    for field in fields {
        let pointer = format!("{parent}/{}", field.name);
        // Whether a variant's object may be left out depends on the variant's fields.
        let is_required =
            is_required && matches!((&field.presence, &field.value), (Presence::Required, _) | (_, Type::Variants));
        match &field.value {
            Type::Object(inner) => collect(kind, spec, &pointer, inner, is_required, found),
            Type::Variants => {
                let is_selected =
                    |value: &&str, selector| spec.pointer(selector).is_some_and(|chosen| chosen == *value);
                let mut variants = kind.variants.iter().filter(|variant| variant.object == pointer);
                if let Some(variant) = variants.find(|variant| is_selected(&variant.value, variant.selector)) {
                    collect(kind, spec, &pointer, &variant.fields, is_required, found);
                }
            }
            _ => found.push(FormField { pointer, field, is_required, is_in_example: false }),
        }
    }
}

/// The values that a new form starts with. Names of files are left out, because everybody has others.
pub fn example(kind: &Kind, variant: &str) -> Value {
    let chosen = kind.variants.iter().find(|one| one.value == variant).or(kind
        .variants
        .iter()
        .find(|one| kind.example.pointer(one.selector).is_some_and(|value| value == one.value)));
    let mut spec = chosen.map_or(&kind.example, |variant| &variant.example).clone();
    remove_blobs(&mut spec);
    if spec["params"]["spot"].is_number() {
        spec["quantiles"] = json!(QUANTILES);
        let spot = spec["params"]["spot"].as_f64().unwrap_or(100.0);
        spec["hist"] = json!({"edges": (0..=BINS).map(|bin| spot / 20.0 * f64::from(bin)).collect::<Vec<_>>()});
    }
    spec
}

fn remove_blobs(value: &mut Value) {
    match value {
        Value::String(text) if text.starts_with("blake3:") => *value = Value::Null,
        Value::Array(items) => {
            let had_some = !items.is_empty();
            items.iter_mut().for_each(remove_blobs);
            items.retain(|item| !item.is_null());
            if had_some && items.is_empty() {
                *value = Value::Null;
            }
        }
        Value::Object(fields) => fields.values_mut().for_each(remove_blobs),
        _ => {}
    }
}

/// A value as a person would type it.
pub fn text_of(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Number(number) => match number.as_f64() {
            Some(float) if number.is_f64() && float.fract() == 0.0 && float.abs() < 1e15 => format!("{float:.0}"),
            _ => number.to_string(),
        },
        // An absent list may mean something else: `audio` is then every track, not none.
        Value::Array(items) if items.is_empty() => "[]".into(),
        Value::Array(items) if items.iter().all(|item| !item.is_array() && !item.is_object()) => {
            items.iter().map(text_of).collect::<Vec<_>>().join(", ")
        }
        other => other.to_string(),
    }
}

/// The spec that the texts of a form describe. Empty fields are left out.
pub fn spec(kind: &Kind, typed: &[(String, String)]) -> Value {
    let mut spec = json!({});
    let text = |pointer: &str| typed.iter().find(|(name, _)| name == pointer).map_or("", |(_, text)| text.trim());
    let selectors: Vec<&str> = kind.variants.iter().map(|variant| variant.selector).collect();
    for selector in selectors {
        if !text(selector).is_empty() {
            insert(&mut spec, selector, text(selector).into());
        }
    }
    if kind.name == "monte_carlo" {
        spec["params"] = json!({});
    }
    for one in fields(kind, &spec) {
        let given = text(&one.pointer);
        if given.is_empty() {
            continue;
        }
        let value = match &one.field.value {
            Type::String | Type::Enum(_) | Type::Blob => given.into(),
            Type::List(..) => match arguments::value(given) {
                Value::Array(items) => items.into(),
                one => vec![one].into(),
            },
            _ => arguments::value(given),
        };
        insert(&mut spec, &one.pointer, value);
    }
    spec
}

/// Sets the value at a JSON pointer, and makes the objects around it.
pub fn insert(target: &mut Value, pointer: &str, value: Value) {
    let mut at = target;
    for name in pointer.trim_start_matches('/').split('/') {
        if !at.is_object() {
            *at = Value::Object(Map::new());
        }
        at = &mut at[name];
    }
    *at = value;
}

/// Fields of a submission that the form shows.
const SHOWN: [&str; 8] = ["kind", "spec", "name", "labels", "priority", "verify", "max_credits", "deadline"];

/// The texts of the fields that every job has, from an earlier request. `kept` has those that the form does not show, as JSON.
pub fn options_of(request: &Map<String, Value>) -> Vec<(String, String)> {
    let of = |name: &str| request.get(name).unwrap_or(&Value::Null);
    let labels = of("labels").as_object().into_iter().flatten();
    // The new job is not part of the old one's trace.
    let labels = labels.filter(|(name, _)| *name != TRACEPARENT);
    let labels: Vec<String> = labels.map(|(name, value)| format!("{name}={}", text_of(value))).collect();
    let limits = ["max_credits", "deadline"].map(|name| (name.to_string(), text_of(&of("limits")[name])));
    let mut kept = request.clone();
    kept.retain(|name, value| !SHOWN.contains(&name.as_str()) && !value.is_null());
    if let Some(limits) = kept.get_mut("limits").and_then(Value::as_object_mut) {
        limits.retain(|name, value| !SHOWN.contains(&name.as_str()) && !value.is_null());
    }
    let kept = ("kept".to_string(), Value::Object(kept).to_string());
    let verify = request.get("verify").filter(|verify| !verify.is_null()).map(Value::to_string);
    let verify = ("verify".to_string(), verify.unwrap_or_default());
    [kept, verify, ("labels".to_string(), labels.join(", ")), ("priority".to_string(), text_of(of("priority")))]
        .into_iter()
        .chain(limits)
        .collect()
}

/// Text with `code` in backticks.
pub fn inline_code(text: &str) -> Markup {
    html! {
        @for (at, part) in text.split('`').enumerate() {
            @if at % 2 == 1 {
                code { (part) }
            } @else { (part) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(spec: &Value, kind: &Kind) -> Vec<(String, String)> {
        let selectors = kind.variants.iter().map(|variant| variant.selector.to_string());
        let pointers = fields(kind, spec).into_iter().map(|one| one.pointer).chain(selectors);
        pointers.map(|pointer| (pointer.clone(), text_of(spec.pointer(&pointer).unwrap_or(&Value::Null)))).collect()
    }

    #[test]
    fn every_kind_has_a_form() {
        let described: Vec<&str> = forge_adapters::descriptions().iter().map(|kind| kind.name).collect();
        let missing: Vec<&&str> =
            described.iter().filter(|kind| KINDS.iter().all(|(known, _)| known != *kind)).collect();
        assert_eq!((missing, KINDS.len()), (Vec::new(), described.len()), "add them to KINDS");
    }

    #[test]
    fn a_job_that_is_run_again_keeps_what_the_form_does_not_show() {
        let request = json!({"kind": "null", "spec": {}, "priority": 3, "verify": {"mode": "quorum", "copies": 3},
            "labels": {"team": "ocean", "traceparent": "00-1-2-01"},
            "requirements": {"regions": ["eu"]}, "limits": {"max_credits": "5", "max_attempts": 2, "deadline": null}});
        let options = options_of(request.as_object().expect("an object"));
        let kept: Value = serde_json::from_str(&options[0].1).expect("JSON");
        assert_eq!(kept, json!({"requirements": request["requirements"], "limits": {"max_attempts": 2}}));
        assert_eq!(options[1], ("verify".into(), r#"{"mode":"quorum","copies":3}"#.into()));
        assert_eq!(options[2], ("labels".into(), "team=ocean".into()));
    }

    #[test]
    fn the_form_of_a_product_shows_both_matrices_at_once() {
        let kind = forge_adapters::descriptions().into_iter().find(|kind| kind.name == "blas").expect("a kind");
        let shown = fields(&kind, &kind.example).into_iter().filter(FormField::is_prominent);
        assert_eq!(shown.map(|one| one.pointer).collect::<Vec<_>>(), ["/op", "/dtype", "/A", "/B"]);
    }

    #[test]
    fn parameters_that_a_model_needs_are_required() {
        let kind = forge_adapters::descriptions().into_iter().find(|kind| kind.name == "monte_carlo").expect("a kind");
        let shown = fields(&kind, &kind.example);
        assert!(shown.iter().any(|one| one.pointer == "/params/strike" && one.is_required()));
    }

    #[test]
    fn every_example_survives_the_form() {
        for kind in forge_adapters::descriptions() {
            let variants = kind.variants.iter().map(|variant| &variant.example);
            for example in variants.chain([&kind.example]) {
                let mut expected = example.clone();
                if kind.name == "monte_carlo" && expected["params"].is_null() {
                    expected["params"] = json!({});
                }
                assert_eq!(spec(&kind, &typed(example, &kind)), expected, "{}", kind.name);
            }
        }
    }

    #[test]
    fn a_video_without_sound_stays_without_sound() {
        let kind = forge_adapters::descriptions().into_iter().find(|kind| kind.name == "ffmpeg").expect("a kind");
        let silent = json!({"audio": []});
        assert_eq!(spec(&kind, &typed(&silent, &kind))["audio"], silent["audio"]);
    }
}
