//! The form fields for a job's spec, generated from each kind's description.

use super::input::Input;
use super::syntax::Syntax;
use crate::components::MISSING;
use forge_spec::fields::{Field, Kind, Presence, Type, Variant};
use forge_tasks::command;
use serde_json::Value;
use std::sync::LazyLock;

/// The descriptions of all job kinds. The first is the default of the job form.
pub static KINDS: LazyLock<Vec<Kind>> = LazyLock::new(forge_adapters::descriptions);

/// The fields of a command that the CLI or the hub fills in, and that nobody could type. A clone keeps their values.
const GENERATED_FIELDS: [&str; 7] = ["placeholders", "client", "env_values", "in_place", "image", "conda", "wheels"];

/// The form field for one value of a spec.
pub struct SpecInput {
    pub input: Input,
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
pub fn inputs(kind: &'static Kind, spec: &Value) -> Vec<SpecInput> {
    let variants: Vec<&Variant> = selected_variants(kind, spec).collect();
    let example = variants.first().map_or(&kind.example, |variant| &variant.example);
    let mut leaves = Vec::new();
    collect_leaves(&variants, "", &kind.fields, Parent::Required, &mut leaves);
    // The fields that select a variant get no input, because the tabs above the form set them.
    leaves.retain(|leaf| kind.variants.iter().all(|variant| variant.selector != leaf.pointer));
    let input_for = |leaf: &Leaf| {
        let mut input = leaf.input();
        if kind.name == command::KIND {
            adapt_to_command(&mut input);
        }
        let is_prominent =
            leaf.is_required || example.pointer(&leaf.pointer).is_some() || input.syntax == Syntax::Files;
        SpecInput { input, is_prominent }
    };
    leaves.iter().map(input_for).collect()
}

/// Lets people write a command as they would in a terminal, and name its files.
fn adapt_to_command(input: &mut Input) {
    let (syntax, help) = match input.name.as_str() {
        "spec/argv" => (
            Syntax::CommandLine,
            "The command, such as `./fit.sh --rate {rate}`. Placeholders are replaced with the task's parameters.",
        ),
        "spec/inputs" => (
            Syntax::Files,
            "The files in each task's folder, one `PATH=DIGEST` per line. A digest alone stands for all files of the \
             job that was cloned, and an upload replaces them.",
        ),
        _ => return,
    };
    input.syntax = syntax;
    input.help = help.into();
}

/// A field of a spec that holds a single value or a list.
struct Leaf {
    /// The JSON pointer into the spec.
    pointer: String,
    field: &'static Field,
    /// Whether the field and every object that contains it are required.
    is_required: bool,
}

impl Leaf {
    fn input(&self) -> Input {
        let Leaf { pointer, field, is_required } = self;
        let syntax = Syntax::of(field);
        // A nested field is labelled with its path, because its own name may not be unique.
        let mut label = pointer.trim_start_matches("/params/").trim_start_matches('/').replace('/', ".");
        if !field.unit.is_empty() && syntax != Syntax::Bytes {
            label += &format!(" ({})", field.unit);
        }
        let notation = match syntax {
            Syntax::TextList => " Separate items with commas, or write a JSON array.",
            Syntax::Pairs => " Write one `NAME=VALUE` per line.",
            Syntax::Blob | Syntax::Blobs => " `forge blob put FILE` uploads a file and prints its digest.",
            _ => "",
        };
        let default = if let Presence::Default(value) = &field.presence { syntax.show(value) } else { String::new() };
        let values: &[&str] = match field.value {
            Type::Enum(values) => values,
            Type::Boolean => &["false", "true"],
            _ => &[],
        };
        let mut choices = Vec::from_iter(values.iter().map(|value| (value.to_string(), value.to_string())));
        if !choices.is_empty() && !is_required {
            let label = if default.is_empty() { MISSING.into() } else { format!("{default} (default)") };
            choices.insert(0, (String::new(), label));
        }
        Input {
            name: format!("spec{pointer}"),
            label,
            syntax,
            help: format!("{}{notation}", field.description),
            placeholder: default,
            choices,
            is_required: *is_required,
        }
    }
}

/// Whether the object that contains some fields has to be given.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Parent {
    Required,
    Optional,
}

/// Appends each leaf below `fields` to `output`. `parent` is their JSON pointer.
fn collect_leaves(
    variants: &[&'static Variant],
    parent: &str,
    fields: &'static [Field],
    parent_is: Parent,
    output: &mut Vec<Leaf>,
) {
    for field in fields.iter().filter(|field| !GENERATED_FIELDS.contains(&field.name)) {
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
            _ => output.push(Leaf { pointer, field, is_required }),
        }
    }
}

/// Returns the spec that prefills a new form: the example of the kind or variant, without its blob digests.
pub fn example(kind: &'static Kind, variant_name: &str) -> Value {
    let variant = kind.variants.iter().find(|candidate| candidate.value == variant_name);
    let variant = variant.or_else(|| selected_variants(kind, &kind.example).next());
    let mut spec = variant.map_or(&kind.example, |variant| &variant.example).clone();
    remove_blobs(&mut spec);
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn examples() -> impl Iterator<Item = (&'static Kind, &'static Value)> {
        let offered = KINDS.iter().filter(|kind| is_offered(kind.name));
        offered.flat_map(|kind| {
            kind.variants.iter().map(|variant| &variant.example).chain([&kind.example]).map(move |spec| (kind, spec))
        })
    }

    #[test]
    fn both_matrices_of_a_product_are_prominent() {
        let prominent = inputs(kind("blas"), &kind("blas").example).into_iter().filter(|field| field.is_prominent);
        assert_eq!(prominent.map(|field| field.input.label).collect::<Vec<_>>(), ["op", "A", "B"]);
    }

    #[test]
    fn model_parameters_are_required() {
        let fields = inputs(kind("monte_carlo"), &kind("monte_carlo").example);
        assert!(fields.iter().any(|field| field.input.name == "spec/params/strike" && field.input.is_required));
    }

    #[test]
    fn every_value_of_an_example_reads_back_from_its_field() {
        for (kind, spec) in examples() {
            for SpecInput { input, .. } in inputs(kind, spec) {
                let Some(value) = spec.pointer(input.name.trim_start_matches("spec")) else { continue };
                let read = input.syntax.parse(&input.syntax.show(value), &Value::Null);
                assert_eq!(read.as_ref(), Ok(value), "{} of {}", input.name, kind.name);
            }
        }
    }

    #[test]
    fn labels_are_distinct() {
        for (kind, spec) in examples() {
            let mut seen = BTreeSet::new();
            for SpecInput { input, .. } in inputs(kind, spec) {
                assert!(seen.insert(input.label.clone()), "{} has two fields called {}", kind.name, input.label);
            }
        }
    }
}
