//! The output of `forge submit KIND --help`, generated from the kind's field descriptions.

use super::spec_arguments::{self, placeholder};
use comfy_table::{ContentArrangement, Table, presets};
use forge_spec::fields::{Field, Kind, Presence, Type, Variant};
use serde_json::Value;
use std::collections::BTreeSet;

const WIDTH_MAX: u16 = 110;

/// Describes a kind's fields. If `pairs` select a variant, such as `model=heston`, its fields are included.
pub fn text(kind: &Kind, pairs: &[String]) -> String {
    let spec = Value::Object(spec_arguments::given(kind.name, pairs).unwrap_or_default());
    let variant = spec_arguments::variant(kind, &spec);
    let usage = format!("Usage: forge submit {} [KEY=VALUE]... [OPTIONS]", kind.name);
    let mut sections = vec![paragraph(kind.summary), usage];
    sections.push(format!("Fields:\n{}", fields(&kind.fields)));
    if let Some(variant) = variant {
        if !variant.summary.is_empty() {
            sections.push(paragraph(variant.summary));
        }
        if !variant.fields.is_empty() {
            sections.push(format!("Fields for {}:\n{}", selection(variant), fields(&variant.fields)));
        }
    } else if let Some(first) = kind.variants.iter().find(|variant| !variant.fields.is_empty()) {
        let rows = kind.variants.iter().map(|variant| {
            let names: Vec<&str> = variant.fields.iter().map(|field| field.name).collect();
            [selection(variant), names.join(", ")]
        });
        let command = format!("forge submit {} {} --help", kind.name, selection(first));
        sections.push(format!("Further fields (for details, run e.g. `{command}`):\n{}", table(rows)));
    }
    let example = variant.map_or(&kind.example, |variant| &variant.example);
    sections.push(format!("Example:\n  {}", spec_arguments::example(kind.name, example)));
    sections.push("For options such as --detach and --priority, run `forge submit --help`.".into());
    sections.join("\n\n") + "\n"
}

/// Returns the argument that selects a variant, such as `model=heston`.
fn selection(variant: &Variant) -> String {
    format!("{}={}", variant.selector[1..].replace('/', "."), variant.value)
}

/// Formats fields as a table, without duplicate rows.
fn fields(fields: &[Field]) -> String {
    let mut rows = Vec::new();
    add_rows(fields, "", true, &mut rows);
    let mut seen = BTreeSet::new();
    table(rows.into_iter().filter(|row| seen.insert(row.clone())))
}

/// Appends a row for each field, with the fields of an object under dotted keys.
fn add_rows(fields: &[Field], prefix: &str, is_parent_required: bool, rows: &mut Vec<[String; 2]>) {
    for field in fields {
        let key = format!("{prefix}{}", field.name);
        let is_required = is_parent_required && matches!(field.presence, Presence::Required);
        let mut nested_field_lists = Vec::new();
        match &field.value {
            // The fields of variants have their own section of the help.
            Type::Variants => {}
            Type::Object(nested_fields) | Type::Choice(nested_fields) => nested_field_lists.push(nested_fields),
            Type::AnyOf(types) if types.iter().all(|one| matches!(one, Type::Object(_))) => {
                nested_field_lists.extend(types.iter().filter_map(object_fields));
            }
            value => rows.push([format!("{key}={}", placeholder(value)), description(field, is_required)]),
        }
        // Among alternative objects, no single one is required.
        let is_required = is_required && nested_field_lists.len() == 1;
        for nested_fields in nested_field_lists {
            add_rows(nested_fields, &format!("{key}."), is_required, rows);
        }
    }
}

fn object_fields(value: &Type) -> Option<&Vec<Field>> {
    if let Type::Object(fields) = value { Some(fields) } else { None }
}

/// Returns a field's help text, followed by its choices, unit and default in brackets.
fn description(field: &Field, is_required: bool) -> String {
    let mut text = field.description.to_owned();
    let item = if let Type::List(item, _) = &field.value { item } else { &field.value };
    match item {
        Type::Enum(names) => text += &format!(" [values: {}]", names.join(", ")),
        Type::Object(fields) | Type::Choice(fields) => {
            text += &format!(" [keys: {}]", fields.iter().map(|field| field.name).collect::<Vec<_>>().join(", "));
        }
        _ => {}
    }
    if !field.unit.is_empty() {
        text += &format!(" [unit: {}]", field.unit);
    }
    match &field.presence {
        Presence::Default(value) => text + &format!(" [default: {}]", spec_arguments::value_text(value)),
        _ if is_required => text + " [required]",
        _ => text,
    }
}

fn paragraph(text: &str) -> String {
    let lines = layout(std::iter::once([text.to_owned()]), 0);
    lines.join("\n")
}

fn table(rows: impl Iterator<Item = [String; 2]>) -> String {
    layout(rows, 2).join("\n")
}

/// Lays out rows, wrapping the last column to the terminal's width.
fn layout<const N: usize>(rows: impl Iterator<Item = [String; N]>, indent: u16) -> Vec<String> {
    let mut table = Table::new();
    let width = table.width().map_or(WIDTH_MAX, |width| width.min(WIDTH_MAX));
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    table.add_rows(rows.map(Vec::from));
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((indent, 0));
        let is_last = index + 1 == N;
        if !is_last {
            column.set_constraint(comfy_table::ColumnConstraint::ContentWidth);
        }
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_the_fields_of_the_selected_model() {
        let kind = spec_arguments::describe("monte_carlo").expect("a built-in kind");
        let general = text(&kind, &[]);
        assert!(general.contains("samples=INTEGER") && !general.contains("kappa=NUMBER"), "{general}");
        let heston = text(&kind, &["model=heston".into()]);
        assert!(
            heston.contains("kappa=NUMBER") && heston.contains("forge submit monte_carlo model=heston"),
            "{heston}"
        );
    }
}
