//! Pins the values that the fields of task specs accept, because an agent that knows a field is sent any value of it.

use forge_adapters::descriptions;
use forge_spec::fields::{Field, Presence, Type};
use forge_tasks::has_tasks;
use std::collections::BTreeSet;

/// Describes the values of a type. Each field of an object gets a line of its own in `lines`.
fn describe(path: &str, value: &Type, lines: &mut BTreeSet<String>) -> String {
    match value {
        Type::Object(fields) => format!("Object({})", describe_fields(path, fields, lines)),
        Type::Choice(fields) => format!("Choice({})", describe_fields(path, fields, lines)),
        Type::List(item, lengths) => format!("List({}, {lengths:?})", describe(path, item, lines)),
        Type::Formatted(format) => format!("Formatted({}, {})", format.expected, format.keywords),
        Type::AnyOf(types) => Vec::from_iter(types.iter().map(|one| describe(path, one, lines))).join(" or "),
        Type::Map(entries) => {
            let key = describe(path, &entries.key, lines);
            let value = describe(path, &entries.value, lines);
            format!("Map({key}, {value}, ..={}, nullable: {})", entries.count_max, entries.nullable)
        }
        scalar => format!("{scalar:?}"),
    }
}

/// Adds a line for each field, and returns the names of the required ones, which no feature announces.
fn describe_fields(parent: &str, fields: &[Field], lines: &mut BTreeSet<String>) -> String {
    let mut required = Vec::new();
    for field in fields {
        let path = format!("{parent}.{}", field.name);
        let values = describe(&path, &field.value, lines);
        lines.insert(format!("{path}: {values}\n"));
        if matches!(field.presence, Presence::Required) {
            required.push(field.name);
        }
    }
    required.join(", ")
}

/// `UPDATE_GOLDEN=1` adds new fields to the file, but never changes a line.
#[test]
fn released_fields_accept_no_new_values() {
    let mut lines = BTreeSet::new();
    for kind in descriptions().into_iter().filter(|kind| has_tasks(kind.name)) {
        let spec = describe(kind.name, &Type::Object(kind.fields), &mut lines);
        lines.insert(format!("{}: {spec}\n", kind.name));
    }
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");
    let path = format!("{folder}/task-values.txt");
    let known = std::fs::read_to_string(&path).unwrap_or_default();
    for line in known.split_inclusive('\n') {
        assert!(
            lines.contains(line),
            "released agents know only these values, so add an optional field for others: {line}"
        );
    }
    let current = String::from_iter(lines);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::create_dir_all(folder).expect("create the folder");
        std::fs::write(&path, current).expect("write the golden file");
    } else {
        assert_eq!(current, known, "a field is new; rerun with UPDATE_GOLDEN=1");
    }
}
