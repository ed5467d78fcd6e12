//! The task options that an agent has to know before it gets a job that sets them.
//!
//! Such an option is called a *feature*. Features are derived from the descriptions of the specs, so a new optional
//! field is advertised and matched as soon as it is declared. The field's default has to mean what agents did before
//! the field existed.
//!
//! A feature names a field and not its values, so a released field never accepts more values: add a field for them.
//! `tests/golden/task-values.txt` pins what each field accepts.

use crate::{command, python};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::Adapter;
use forge_event::Features;
use forge_spec::canonical::parse_checked;
use forge_spec::fields::{Field, Kind, Presence, Type};
use serde_json::Value;

/// The options that the agent protocol requires of every agent. Leaving them out keeps agents' offers small, and lets
/// jobs that differ only in them share a queue. Never add to this list: the manual's `agent-protocol.md` specifies a
/// command with only these options, and others have written agents from that.
const CORE_OPTIONS: [(&str, &str); 2] = [
    (
        command::KIND,
        "each each.name each.values each.from each.to each.step inputs task_inputs outputs \
         optional_outputs stdout cpus_from memory_from time_limit_from env env_values speculate unnumbered \
         seed time_limit grace_period retries max_failures max_memory_bytes log_limit_bytes",
    ),
    (
        python::KIND,
        "packages modules batch_size objects argument_jobs outputs optional_outputs calls_per_worker worker_group name \
         env env_values seed time_limit grace_period retries max_failures max_memory_bytes log_limit_bytes",
    ),
];

/// Returns the adapter and the description of each kind with tasks.
fn kinds() -> [(&'static dyn Adapter, Kind); 2] {
    [(&command::Command, command::fields::describe()), (&python::Python, python::fields::describe())]
}

/// Returns the adapter versions and the options of the kinds with tasks, as this build knows them.
pub fn of_tasks() -> Features {
    let kinds = kinds();
    let versions = kinds.iter().map(|(adapter, _)| Features::adapter(adapter.kind(), adapter.version()));
    let options = kinds.iter().flat_map(|(_, kind)| options_of(kind)).map(|option| option.name);
    versions.chain(options).chain([Features::VERIFY.into(), python::ARGUMENT_PARTS.into()]).collect()
}

/// Returns the options that a canonical spec sets to something other than their default.
pub(crate) fn used_by(kind: &Kind, spec: &[u8]) -> Vec<String> {
    let spec: Value = parse_checked(spec);
    let used = options_of(kind).into_iter().filter(|option| is_set(&spec, &option.path, &option.default));
    used.map(|option| option.name).collect()
}

/// A field that a spec may leave out.
struct TaskOption {
    /// The kind and the path, separated by dots.
    name: String,
    path: Vec<&'static str>,
    default: Value,
}

fn options_of(kind: &Kind) -> Vec<TaskOption> {
    let mut options = Vec::new();
    collect(kind.name, &[], kind.fields.iter().collect(), &mut options);
    options
}

/// Adds the options among the `fields` of the object at the path `parent`, and those nested in them.
fn collect(kind: &str, parent: &[&'static str], fields: Vec<&Field>, options: &mut Vec<TaskOption>) {
    for field in fields.into_iter().filter(|field| field.name != command::client::FIELD) {
        let mut path = parent.to_vec();
        path.push(field.name);
        collect(kind, &path, nested_fields(&field.value), options);
        let default = match &field.presence {
            Presence::Required => continue,
            Presence::Optional => Value::Null,
            Presence::Default(value) => value.clone(),
        };
        let name = path.join(".");
        if !is_core(kind, &name) {
            options.push(TaskOption { name: format!("{kind}.{name}"), path, default });
        }
    }
}

/// Returns the fields of the objects that a value of this type can be or list.
fn nested_fields(value: &Type) -> Vec<&Field> {
    match value {
        Type::Object(fields) | Type::Choice(fields) => fields.iter().collect(),
        Type::List(item, _) => nested_fields(item),
        Type::AnyOf(types) => types.iter().flat_map(nested_fields).collect(),
        _ => Vec::new(),
    }
}

fn is_core(kind: &str, option: &str) -> bool {
    CORE_OPTIONS.iter().any(|(owner, names)| *owner == kind && names.split(' ').any(|name| name == option))
}

/// Returns whether a value at `path` differs from `default`. The path leads through every item of a list.
fn is_set(value: &Value, path: &[&str], default: &Value) -> bool {
    match (value, path) {
        (_, []) => !value.is_null() && value != default,
        (Value::Array(items), _) => items.iter().any(|item| is_set(item, path, default)),
        (_, [name, rest @ ..]) => is_set(&value[*name], rest, default),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use forge_spec::fields::{list, optional, required, with_default};

    #[test]
    fn new_field_is_needed_exactly_by_the_specs_that_set_it() {
        let mut kind = command::fields::describe();
        let mount = Type::Object(vec![optional("mode", Type::String, "")]);
        kind.fields.push(with_default("shiny", Type::Boolean, false, ""));
        kind.fields.push(required("mounts", list(mount, 0..=2), ""));
        let used = |spec: &str| used_by(&kind, spec.as_bytes()).join(" ");
        assert_eq!(used(r#"{"retries": 3, "shiny": false, "image": null, "mounts": [{}]}"#), "");
        assert_eq!(used(r#"{"network": true, "shiny": true}"#), "command.network command.shiny");
        assert_eq!(used(r#"{"mounts": [{}, {"mode": "rw"}]}"#), "command.mounts.mode");
    }

    #[test]
    fn defaults_need_no_option() {
        for (adapter, kind) in kinds() {
            let checked = adapter.check_spec(&kind.example, None).expect("the example is valid");
            assert_eq!(used_by(&kind, &checked.spec).join(" "), "", "agents of the previous format would get no work");
        }
    }
}
