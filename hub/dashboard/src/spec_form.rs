//! Converts between job specs and form fields, driven by each kind's spec description.
//!
//! A form field is named after its JSON pointer in the spec, such as `/params/strike`.

use crate::form::Form;
use forge_api::arguments;
use forge_spec::fields::{Field, Kind, Presence, Type, Variant};
use serde_json::{Value, json};
use std::sync::LazyLock;

/// The descriptions of all job kinds. The first is the default of the job form.
pub static KINDS: LazyLock<Vec<Kind>> = LazyLock::new(forge_adapters::descriptions);

/// One input of the form for a new job. It sets a single value or a list, at the JSON `pointer` in the job's spec.
pub struct FormField {
    pub pointer: String,
    pub field: &'static Field,
    /// Whether the field and every object that contains it are required.
    pub is_required: bool,
    /// Whether the field is shown without expanding the form: it is required or appears in the example. The example
    /// covers fields that are required only in some cases, such as the second matrix of a product.
    pub is_prominent: bool,
}

/// Returns whether jobs of this kind can be submitted with the dashboard's form. Python jobs cannot, because their
/// specs refer to pickled objects.
pub fn is_offered(kind: &str) -> bool {
    kind != forge_tasks::python::KIND
}

/// Returns the kind called `name`, or the default kind.
pub fn kind(name: &str) -> &'static Kind {
    KINDS.iter().find(|kind| kind.name == name).unwrap_or(&KINDS[0])
}

/// Returns the variants of a job kind that `spec` selects. A variant is an alternative with its own fields, such as one
/// Monte Carlo model.
pub fn selected_variants(kind: &'static Kind, spec: &Value) -> impl Iterator<Item = &'static Variant> {
    kind.variants.iter().filter(|variant| spec.pointer(variant.selector).is_some_and(|value| value == variant.value))
}

/// Returns the form fields of a kind, for the variant that `spec` selects.
pub fn fields(kind: &'static Kind, spec: &Value) -> Vec<FormField> {
    let variants: Vec<&Variant> = selected_variants(kind, spec).collect();
    let example = variants.first().map_or(&kind.example, |variant| &variant.example);
    let mut fields = Vec::new();
    collect_leaves(&variants, "", &kind.fields, Parent::Required, &mut fields);
    // Besides the required fields, those that the example sets are prominent too.
    for field in &mut fields {
        field.is_prominent |= example.pointer(&field.pointer).is_some();
    }
    // The fields that select a variant get no input, because the tabs above the form set them.
    fields.retain(|field| kind.variants.iter().all(|variant| variant.selector != field.pointer));
    fields
}

/// Whether the object that contains some fields has to be given.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Parent {
    Required,
    Optional,
}

/// Appends a form field to `output` for each leaf below `fields`. `parent` is their JSON pointer.
fn collect_leaves(
    variants: &[&'static Variant],
    parent: &str,
    fields: &'static [Field],
    parent_is: Parent,
    output: &mut Vec<FormField>,
) {
    for field in fields {
        let pointer = format!("{parent}/{}", field.name);
        let is_required = parent_is == Parent::Required && matches!(field.presence, Presence::Required);
        match &field.value {
            Type::Object(inner) => {
                let object_is = if is_required { Parent::Required } else { Parent::Optional };
                collect_leaves(variants, &pointer, inner, object_is, output);
            }
            // The variant's fields ignore whether their enclosing object is declared optional: if one of them is
            // required, the object has to be given too.
            Type::Variants => {
                if let Some(variant) = variants.iter().find(|variant| variant.object == pointer) {
                    collect_leaves(variants, &pointer, &variant.fields, parent_is, output);
                }
            }
            _ => output.push(FormField { pointer, field, is_required, is_prominent: is_required }),
        }
    }
}

/// Returns the spec that prefills a new form: the example of the kind or variant, without its blob digests.
pub fn example(kind: &'static Kind, variant_name: &str) -> Value {
    let variant = kind.variants.iter().find(|candidate| candidate.value == variant_name);
    let variant = variant.or_else(|| selected_variants(kind, &kind.example).next());
    let mut spec = variant.map_or(&kind.example, |variant| &variant.example).clone();
    remove_blobs(&mut spec);
    // A spot price marks the option pricing example, the first job that most users run. Give its result a chart: a
    // histogram with 20 bins from zero to the spot price.
    if let Some(spot) = spec.pointer("/params/spot").and_then(Value::as_f64) {
        let edges = (0..=20).map(|bin| spot / 20.0 * f64::from(bin)).collect();
        insert(&mut spec, "/hist/edges", edges);
        insert(&mut spec, "/quantiles", json!([0.5, 0.9, 0.95, 0.99]));
    }
    spec
}

/// Replaces every blob digest with null. A list drops its digests, and becomes null if nothing is left.
fn remove_blobs(value: &mut Value) {
    match value {
        Value::String(text) if text.starts_with("blake3:") => *value = Value::Null,
        Value::Array(items) if !items.is_empty() => {
            items.iter_mut().for_each(remove_blobs);
            items.retain(|item| !item.is_null());
            if items.is_empty() {
                *value = Value::Null;
            }
        }
        Value::Object(fields) => fields.values_mut().for_each(remove_blobs),
        _ => {}
    }
}

/// Formats a value the way a user would type it.
pub fn input_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Number(number) => match number.as_f64() {
            // A whole number is shown without `.0`, unless it has too many digits.
            Some(float) if number.is_f64() && float.fract() == 0.0 && float.abs() < 1e15 => format!("{float:.0}"),
            _ => number.to_string(),
        },
        // An empty list is shown as `[]`, because it differs from a missing list. For example, a missing `audio` list
        // in an ffmpeg job means all tracks.
        Value::Array(items) if items.is_empty() => "[]".into(),
        Value::Array(items) if items.iter().all(is_plain) => {
            items.iter().map(input_text).collect::<Vec<_>>().join(", ")
        }
        other => other.to_string(),
    }
}

/// Returns whether a value reads back unchanged from a comma-separated list.
fn is_plain(item: &Value) -> bool {
    let is_special = |c: char| c == ',' || c.is_control();
    match item {
        Value::String(text) => {
            !text.is_empty() && text.trim() == text && !text.starts_with('[') && !text.contains(is_special)
        }
        other => !other.is_array() && !other.is_object(),
    }
}

/// Returns whether a field is a list of arbitrary text, whose items must not be mistaken for numbers.
pub fn is_text_list(field: &Field) -> bool {
    matches!(&field.value, Type::List(items, _) if matches!(**items, Type::String | Type::Formatted(_)))
}

/// Builds a spec from a submitted form, omitting blank fields.
pub fn parse(kind: &'static Kind, form: &Form) -> Value {
    let mut spec = json!({});
    // Record the selected variants first, because they determine which fields exist.
    for variant in kind.variants.iter().filter(|variant| form.get(variant.selector) == variant.value) {
        if spec.pointer(variant.object).is_none() {
            insert(&mut spec, variant.object, json!({}));
        }
        insert(&mut spec, variant.selector, variant.value.into());
    }

    for FormField { pointer, field, .. } in fields(kind, &spec) {
        let Some(text) = form.non_empty(&pointer) else { continue };
        let field_type = &field.value;
        let parsed = arguments::value(&text);
        let value = match field_type {
            Type::String | Type::Formatted(_) | Type::Enum(_) | Type::Blob => text.into(),
            _ if is_text_list(field) && !text.starts_with('[') => text.split(',').map(str::trim).collect(),
            Type::List(..) if !parsed.is_array() => vec![parsed].into(),
            _ => parsed,
        };
        insert(&mut spec, &pointer, value);
    }
    spec
}

/// Sets the value at a JSON pointer, creating parent objects as needed.
fn insert(mut target: &mut Value, pointer: &str, value: Value) {
    for name in pointer.trim_start_matches('/').split('/') {
        if !target.is_object() {
            *target = json!({});
        }
        target = &mut target[name];
    }
    *target = value;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(kind: &'static Kind, spec: &Value) -> Value {
        let selectors = kind.variants.iter().map(|variant| variant.selector.to_string());
        let pointers = fields(kind, spec).into_iter().map(|field| field.pointer).chain(selectors);
        let text = |pointer: &str| spec.pointer(pointer).map(input_text).unwrap_or_default();
        parse(kind, &Form(pointers.map(|pointer| (pointer.clone(), text(&pointer))).collect()))
    }

    #[test]
    fn both_matrices_of_a_product_are_prominent() {
        let prominent = fields(kind("blas"), &kind("blas").example).into_iter().filter(|field| field.is_prominent);
        assert_eq!(prominent.map(|field| field.pointer).collect::<Vec<_>>(), ["/op", "/A", "/B"]);
    }

    #[test]
    fn model_parameters_are_required() {
        let fields = fields(kind("monte_carlo"), &kind("monte_carlo").example);
        assert!(fields.iter().any(|field| field.pointer == "/params/strike" && field.is_required));
    }

    #[test]
    fn every_example_round_trips_through_the_form() {
        for kind in KINDS.iter() {
            for example in kind.variants.iter().map(|variant| &variant.example).chain([&kind.example]) {
                let mut expected = example.clone();
                for variant in selected_variants(kind, example).filter(|v| example.pointer(v.object).is_none()) {
                    insert(&mut expected, variant.object, json!({}));
                }
                assert_eq!(round_trip(kind, example), expected, "{}", kind.name);
            }
        }
    }

    #[test]
    fn arguments_of_a_command_are_preserved() {
        for argv in
            [json!(["sleep", "5"]), json!(["true"]), json!(["[", "a", "]"]), json!(["sh", "-c", "echo a,b\n", "", " "])]
        {
            assert_eq!(round_trip(kind("command"), &json!({"argv": argv}))["argv"], argv);
        }
    }

    #[test]
    fn empty_audio_list_is_preserved() {
        assert_eq!(round_trip(kind("ffmpeg"), &json!({"audio": []}))["audio"], json!([]));
    }
}
