//! The options of jobs and tasks as flags, generated from the descriptions of the REST API's request bodies.
//!
//! A flag only converts its value to JSON. Ranges are checked along with the rest of the request.

use crate::terminal::output::{self, shell_word};
use bytesize::ByteSize;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use forge_api::fields::Request;
use forge_api::readable::binary_bytes;
use forge_api::submit::{JobRequest, VerifyRequest};
use forge_spec::fields::{Field, Presence, Type};
use forge_tasks::command::{ClientPaths, TaskOptions};
use serde_json::{Value, json};
use std::marker::PhantomData;

/// The request fields for which no flag is generated. Each command sets them itself, because their values need a
/// request to the hub or they do not apply to every command.
const WITHOUT_FLAG: [&str; 11] = [
    "kind",
    "in_place",
    "image",
    "conda",
    "wheels",
    "spec",
    "after",
    "inputs",
    "failed_only",
    "shard_cells",
    "expect_plan",
];
/// The rarely used request fields. `forge run` has no flags for them, and takes them as `--set FIELD=VALUE`.
pub const SETTINGS: [&str; 11] = [
    "agent_retries",
    "assume_unchanged",
    "client",
    "cpu_class",
    "grace_period",
    "idle_timeout",
    "log_limit_bytes",
    "optional_outputs",
    "seed",
    "speculate",
    "unnumbered",
];
const VERIFY_MODES: &str = "none, standard, redundant:PERCENT, critical or quorum:PROVIDERS";
/// Minimum value of `--memory`, `--max-memory` and `--disk`. A smaller value almost certainly means that the unit was
/// forgotten.
const RESERVATION_BYTES_MIN: u64 = 1_000_000;

/// One flag for each field of the request `R`, including those of nested objects, and optionally the [`SETTINGS`].
pub struct Flags<R, const HAS_SETTINGS: bool = true> {
    /// An object with the fields whose flags were given.
    pub given: Value,
    request: PhantomData<R>,
}

/// Returns the name of the flag that sets a field.
pub fn name(field: &str) -> String {
    match field {
        "inputs" | "task_inputs" => "input".into(),
        "outputs" | "optional_outputs" | "labels" | "regions" | "secrets" | "volumes" => {
            field.trim_end_matches('s').replace('_', "-")
        }
        "memory_bytes" => "memory".into(),
        _ if let Some(flag) = field.strip_suffix("_from") => name(flag),
        "disk_bytes" => "disk".into(),
        "max_memory_bytes" => "max-memory".into(),
        "log_limit_bytes" => "log-limit".into(),
        _ => field.replace('_', "-"),
    }
}

/// Formats the `fields` of an object as flags, omitting defaults other than durations.
pub fn show(fields: &[Field], object: &Value) -> Vec<String> {
    let flag = |field: &Field| match (&object[field.name], &field.presence) {
        (Value::Null, _) => None,
        (value, Presence::Default(default)) if value == default && !field.is_duration() => None,
        (Value::Array(items), _) => {
            let flags = items.iter().map(|item| format!("--{} {}", name(field.name), shell_word(&output::text(item))));
            flags.reduce(|all, flag| all + " " + &flag)
        }
        (value, _) if value == true || field.name == "in_place" => Some(format!("--{}", name(field.name))),
        (value, _) => Some(format!("--{} {}", name(field.name), shell_word(&written(field, value)))),
    };
    fields.iter().filter_map(flag).collect()
}

/// Like [`show`], but formats the fields as arguments of `forge run`, which takes the rarely used ones as `--set
/// FIELD=VALUE`.
pub fn show_for_run(fields: Vec<Field>, object: &Value) -> Vec<String> {
    let (settings, mut others): (Vec<_>, Vec<_>) = fields.into_iter().partition(|field| SETTINGS.contains(&field.name));
    others.retain(|field| field.name != "wheels");
    let mut words = show(&others, object);
    for field in &settings {
        let value = &object[field.name];
        if !matches!(&field.presence, Presence::Default(default) if value == default) {
            words.push(format!("--set {}={}", field.name, written(field, value)));
        }
    }
    words
}

/// Returns a value as a user would write it after its flag.
fn written(field: &Field, value: &Value) -> String {
    match value.as_u64() {
        Some(bytes) if field.unit == "bytes" => binary_bytes(bytes).replace(' ', ""),
        _ => output::text(value.get("name").unwrap_or(value)),
    }
}

#[derive(Clone)]
struct Flag {
    name: String,
    /// The nested object that has the field.
    object: Option<&'static str>,
    field: Field,
    /// Whether the flag removes an entry from a map.
    removes: bool,
}

/// Returns a flag for each field of an object and of the objects in it. A map whose entries can be removed gets two.
/// `object` is the name of the field that contains this object, if it is nested.
fn flags(description: Type, object: Option<&'static str>) -> Vec<Flag> {
    let Type::Object(fields) = description else { return Vec::new() };
    let of_field = |field: Field| {
        let flag = Flag { name: name(field.name), object, field, removes: false };
        match &flag.field.value {
            Type::Object(_) => flags(flag.field.value, Some(flag.field.name)),
            Type::Map(entries) if entries.nullable => {
                vec![flag.clone(), Flag { name: format!("remove-{}", flag.name), removes: true, ..flag }]
            }
            _ => vec![flag],
        }
    };
    fields.into_iter().filter(|field| !WITHOUT_FLAG.contains(&field.name)).flat_map(of_field).collect()
}

impl Flag {
    /// Builds the clap argument, whose help is the first sentence of the field's description.
    fn into_argument(self) -> Arg {
        let Flag { name, object, field, removes } = &self;
        let mut help = if *removes {
            format!("Remove one of the {}", field.name)
        } else {
            field.description.split(". ").next().unwrap_or_default().trim_end_matches('.').to_owned()
        };
        let mut argument = Arg::new(name).long(name);
        let (value_name, hint) = match &field.value {
            Type::Boolean => ("", String::new()),
            Type::Map(_) => (if *removes { "K" } else { "K=V" }, " (repeatable)".into()),
            Type::List(..) => ("NAME", " (repeatable)".into()),
            Type::Enum(values) => ("NAME", format!(": {}", values.join(", "))),
            _ if name == "verify" => ("MODE", format!(": {VERIFY_MODES}")),
            _ if name == "group" => ("NAME", String::new()),
            _ if name == "gpu" => ("GPU", String::new()),
            _ if field.is_duration() => ("DURATION", ", e.g. 90s or 2h".into()),
            _ if field.unit == "bytes" => ("SIZE", if self.is_reservation() { ", e.g. 4GiB" } else { "" }.into()),
            _ if field.unit == "credits" => ("CREDITS", String::new()),
            Type::Integer(_) => ("N", String::new()),
            _ => ("TEXT", String::new()),
        };
        help += &hint;
        if let Presence::Default(default @ (Value::Number(_) | Value::String(_))) = &field.presence {
            help += &format!(" [default: {}]", written(field, default));
        }
        if *object == Some("requirements") {
            argument = argument.help_heading("Requirements");
        }
        argument = match &field.value {
            Type::Boolean => argument.action(ArgAction::Set).num_args(0).default_missing_value("true"),
            Type::Map(_) | Type::List(..) => argument.action(ArgAction::Append),
            _ => argument,
        };
        if !value_name.is_empty() {
            argument = argument.value_name(value_name);
        }
        argument.help(help).value_parser(move |text: &str| self.parse(text))
    }

    /// Stores one occurrence of the flag in a request. A repeated flag adds to its list or map.
    fn store(&self, value: Value, request: &mut Value) {
        let parent = match self.object {
            Some(object) => &mut request[object],
            None => request,
        };
        match (&mut parent[self.field.name], value) {
            (Value::Array(items), Value::Array(more)) => items.extend(more),
            (Value::Object(entries), Value::Object(more)) => entries.extend(more),
            (slot, value) => *slot = value,
        }
    }

    fn is_reservation(&self) -> bool {
        self.name == "disk" || self.name.ends_with("memory")
    }

    /// Converts one occurrence of the flag to the JSON value of its field.
    fn parse(&self, text: &str) -> Result<Value, Box<dyn std::error::Error + Send + Sync>> {
        if text == "none" && self.object == Some("limits") {
            return Ok(Value::Null);
        }
        // `forge run` can take these options from a column of the table, written as `{name}`.
        if text.starts_with('{') && matches!(&*self.name, "cpus" | "memory" | "time-limit") {
            return Ok(text.into());
        }
        Ok(match &self.field.value {
            Type::Boolean => true.into(),
            Type::Map(_) if self.removes => json!({text: null}),
            Type::Map(_) => text.split_once('=').map(|(key, value)| json!({key: value})).ok_or("expected KEY=VALUE")?,
            Type::List(..) => json!([text]),
            Type::Integer(_) if self.field.unit == "bytes" => {
                let bytes = text.parse::<ByteSize>()?.as_u64();
                if self.is_reservation() && bytes < RESERVATION_BYTES_MIN {
                    return Err("expected at least 1MB, with a unit such as MiB or GiB".into());
                }
                bytes.into()
            }
            Type::Integer(_) => text.parse::<u64>()?.into(),
            _ if self.name == "verify" => {
                json!(VerifyRequest::parse(text).ok_or_else(|| format!("expected {VERIFY_MODES}"))?)
            }
            _ if self.field.is_duration() => forge_api::arguments::duration_field(text)?.into(),
            _ => text.into(),
        })
    }
}

impl<R: Request, const HAS_SETTINGS: bool> Flags<R, HAS_SETTINGS> {
    fn all() -> impl Iterator<Item = Flag> {
        flags(R::describe(), None).into_iter().filter(|flag| HAS_SETTINGS || !SETTINGS.contains(&flag.field.name))
    }

    /// Returns a JSON object with the fields that were given as flags, together with the `--set` values in `settings`
    /// that are fields of the request `R`.
    pub fn with_settings(&self, settings: &[Setting]) -> Value {
        let mut given = self.given.clone();
        for flag in flags(R::describe(), None) {
            for setting in settings.iter().filter(|setting| setting.field == flag.field.name) {
                flag.store(setting.value.clone(), &mut given);
            }
        }
        given
    }
}

/// One `--set FIELD=VALUE`.
#[derive(Clone)]
pub struct Setting {
    pub field: String,
    pub value: Value,
}

impl Setting {
    /// Parses a setting. A Boolean field needs no value.
    pub fn parse(text: &str) -> Result<Setting, Box<dyn std::error::Error + Send + Sync>> {
        let (field, value) = text.split_once('=').unwrap_or((text, ""));
        let mut described = flags(TaskOptions::describe(), None).into_iter().chain(flags(JobRequest::describe(), None));
        let value = match field {
            _ if !SETTINGS.contains(&field) => {
                return Err(format!("unknown field; the fields are {}", SETTINGS.join(", ")).into());
            }
            _ if let Some(flag) = described.find(|flag| flag.field.name == field) => flag.parse(value)?,
            "client" => json!(serde_json::from_str::<ClientPaths>(value)?),
            "optional_outputs" => value.into(),
            "seed" => value.parse::<u64>()?.into(),
            _ => (value.is_empty() || value.parse()?).into(),
        };
        Ok(Setting { field: field.into(), value })
    }
}

impl<R: Request, const HAS_SETTINGS: bool> Args for Flags<R, HAS_SETTINGS> {
    fn augment_args(command: Command) -> Command {
        command.args(Self::all().map(Flag::into_argument))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<R: Request, const HAS_SETTINGS: bool> FromArgMatches for Flags<R, HAS_SETTINGS> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Flags { given: json!({}), request: PhantomData };
        flags.update_from_arg_matches(matches).map(|()| flags)
    }

    /// Stores the value of each flag that was given in its field of the JSON object `self.given`.
    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for flag in Self::all() {
            for value in matches.get_many::<Value>(&flag.name).unwrap_or_default() {
                flag.store(value.clone(), &mut self.given);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::change::{ChangeRequest, RetryRequest};

    fn given<R: Request>(line: &str) -> Result<Value, clap::Error> {
        let command = Flags::<R>::augment_args(Command::new("forge").no_binary_name(true));
        Ok(Flags::<R>::from_arg_matches(&command.try_get_matches_from(line.split(' '))?)?.given)
    }

    #[test]
    fn patch_contains_only_the_given_options() {
        assert_eq!(given::<ChangeRequest>("--priority 7").expect("valid"), json!({"priority": 7}));
        assert_eq!(
            given::<ChangeRequest>("--name none --label a=b --remove-label c --deadline none --max-credits 5")
                .expect("valid"),
            json!({"name": "none", "labels": {"a": "b", "c": null}, "limits": {"deadline": null, "max_credits": "5"}})
        );
    }

    #[test]
    fn values_are_converted_to_the_syntax_of_the_hub() {
        let body = given::<RetryRequest>("--region eu --region us --memory 2MB --gpu 2 --time-limit 1h30m --network");
        let requirements = json!({"regions": ["eu", "us"], "memory_bytes": 2_000_000, "gpu": "2"});
        assert_eq!(body.expect("valid"), json!({"requirements": requirements, "time_limit": "90m", "network": true}));
        for line in ["--memory 8", "--label a", "--deadline 5", "--retries many"] {
            assert!(given::<RetryRequest>(line).is_err(), "{line}");
        }
    }

    #[test]
    fn invalid_verification_mode_lists_the_valid_ones() {
        for text in ["foo", "redundant", "quorum:x", "quorum:3:2:1", "full:9"] {
            let error = given::<JobRequest>(&format!("--verify {text}")).expect_err("mode is rejected");
            assert!(error.to_string().contains("critical"), "{text}");
        }
    }

    #[test]
    fn options_are_shown_as_they_were_given() {
        let line = "--time-limit 1h --grace-period 30s --max-memory 4GiB --network";
        let options = TaskOptions::read(&given::<TaskOptions>(line).expect("valid flags")).expect("valid options");
        assert_eq!(show(&TaskOptions::fields(), &json!(options)).join(" "), line);
    }
}
