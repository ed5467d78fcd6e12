//! The fields of a `command` spec, and their limits.

use super::options::TaskOptions;
use super::{ClientPaths, PATH_BYTES_MAX, check_path};
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use forge_spec::fields::{Entries, Field, Format, Kind, Type, between, list, optional, required, with_default};
use serde_json::{Value, json};

/// Maximum number of tasks in a job.
pub const TASKS_MAX: u64 = 10_000_000;
/// Maximum number of parameters, over all axes.
pub const PARAMETERS_MAX: usize = 256;
/// Maximum length of the name of a parameter.
pub const NAME_BYTES_MAX: usize = 64;
/// Maximum number of values that an axis lists in the spec. Longer lists belong in a table.
pub const VALUES_MAX: usize = 10_000;

const ARGUMENTS_MAX: usize = 4096;
const AXES_MAX: usize = 16;
const PATTERNS_MAX: usize = 32;
const PATTERN_BYTES_MAX: usize = 255;
const VARIABLES_MAX: usize = 256;
const BOUND_MAX: u64 = 1_000_000_000_000;

/// Returns whether `text` consists of letters, digits and underscores, and does not start with a digit.
pub(super) fn is_identifier(text: &str) -> bool {
    text.starts_with(|c: char| !c.is_numeric()) && text.chars().all(|c| c.is_alphanumeric() || c == '_')
}

/// Returns whether `text` can be the name of a parameter.
pub fn is_name(text: &str) -> bool {
    text.len() <= NAME_BYTES_MAX && is_identifier(text)
}

/// Returns the type of the strings that `accepts` allows. `keywords` describes them in JSON Schema.
pub(crate) fn formatted(
    expected: &'static str,
    example: &'static str,
    keywords: Value,
    accepts: fn(&str) -> bool,
) -> Type {
    Type::Formatted(Format { expected, example, accepts, keywords })
}

fn text() -> Type {
    formatted("free of NUL characters", "text", json!({"pattern": r"^[^\u0000]*$"}), |text| !text.contains('\0'))
}

fn name() -> Type {
    let expected = "1 to 64 letters, digits and underscores, not starting with a digit";
    formatted(expected, "learning_rate", json!({"minLength": 1, "maxLength": NAME_BYTES_MAX}), is_name)
}

pub(crate) fn folder() -> Type {
    let keywords = json!({"minLength": 1, "maxLength": PATH_BYTES_MAX});
    formatted("`.` or a relative path without `..`", "project", keywords, |text| {
        text == "." || check_path(text).is_ok()
    })
}

pub(crate) fn placeholders() -> Field {
    let description = "Allow placeholders in the manifest of input files. A placeholder stands for a file that was not uploaded: it appears in listings, but cannot be opened.";
    with_default("placeholders", Type::Boolean, false, description)
}

pub(crate) fn patterns() -> Type {
    list(pattern(), 0..=PATTERNS_MAX)
}

fn pattern() -> Type {
    let keywords = json!({"minLength": 1, "maxLength": PATTERN_BYTES_MAX});
    formatted("1 to 255 bytes long", "plot.png", keywords, |text| (1..=PATTERN_BYTES_MAX).contains(&text.len()))
}

pub(super) fn variable_name() -> Type {
    let expected = "a variable name of letters, digits and underscores that does not start with FORGE_";
    let accepts = |name: &str| is_identifier(name) && !name.starts_with("FORGE_");
    formatted(expected, "PYTHONPATH", json!({"minLength": 1}), accepts)
}

pub(crate) fn environment_values() -> Field {
    optional(
        "env_values",
        Type::Blob,
        "A private blob with the values of `env`. The hub sets this field, to keep those values out of its log, and \
         shows them only to the submitter.",
    )
}

pub(crate) fn environment() -> Type {
    Type::Map(Box::new(Entries { key: variable_name(), value: text(), count_max: VARIABLES_MAX, nullable: false }))
}

/// Describes the fields of one axis of the grid of tasks.
fn axis() -> Vec<Field> {
    let bound = || between(-(BOUND_MAX as f64), BOUND_MAX as f64);
    vec![
        optional("name", name(), "The name of the parameter that takes the `values`, or the integers of the range."),
        optional(
            "values",
            list(text(), 1..=VALUES_MAX),
            "The parameter's values. A number reaches the program exactly as it is written, so `0.10` stays `0.10`.",
        ),
        optional("from", bound(), "First integer of a range."),
        optional("to", bound(), "End of the range, inclusive."),
        optional("step", Type::Integer(1..=BOUND_MAX), "Increment of the range; 1 if omitted."),
        optional(
            "table",
            Type::Blob,
            "A CSV file with a header. Each column is a parameter, and each row one combination of their values.",
        ),
    ]
}

/// Describes the fields of this kind's spec, for validation and documentation.
pub fn describe() -> Kind {
    let mut fields = vec![
        required(
            "argv",
            list(text(), 1..=ARGUMENTS_MAX),
            "The program and its arguments, which no shell interprets. Placeholders such as `{rate}` are replaced with the task's parameters.",
        ),
        with_default(
            "each",
            list(Type::Object(axis()), 0..=AXES_MAX),
            json!([]),
            "The parameters to vary, as a list of axes. The job has one task for each combination of their values, and \
             the last axis varies fastest. Without any axes, the job has one task.",
        ),
        optional(
            "inputs",
            Type::Blob,
            "The files that appear in each task's folder: an object that maps their paths to blobs, or the blob of a JSON manifest.",
        ),
        with_default(
            "workdir",
            Type::Boolean,
            false,
            "Each task gets a private, writable copy of its inputs, and everything that it creates or changes is an output.",
        ),
        placeholders(),
        ClientPaths::field(),
        with_default(
            "task_inputs",
            patterns(),
            json!([]),
            "Paths with placeholders, such as `reads/{sample}.fq`, of the files or folders that each task gets on top \
             of the shared ones. If these paths name any output of an earlier job in `after`, tasks get only the named \
             outputs of that job.",
        ),
        with_default(
            "outputs",
            patterns(),
            json!([]),
            "The files, folders or globs to keep, relative to the task's folder. They may contain placeholders.",
        ),
        with_default("optional_outputs", patterns(), json!([]), "Like `outputs`, but a task need not produce them."),
        optional(
            "stdout",
            pattern(),
            "An output file that receives all of stdout, in place of the log. It may contain placeholders.",
        ),
        with_default(
            "checkpoint",
            patterns(),
            json!([]),
            "The files, folders or globs in which the program saves its state. If it exits with code 85, it is started \
             again, on any agent, with these files and with its outputs so far.",
        ),
        optional(
            "cpus_from",
            name(),
            "The name of a parameter whose value is each task's number of CPUs. It overrides the job's number.",
        ),
        optional(
            "memory_from",
            name(),
            "The name of a parameter whose value is each task's memory, such as `4GiB`. It overrides the job's memory.",
        ),
        optional(
            "time_limit_from",
            name(),
            "The name of a parameter whose value is each task's time limit, such as `90m`. It overrides `time_limit`.",
        ),
        with_default("env", environment(), json!({}), "Environment variables. Values may contain placeholders."),
        environment_values(),
        optional(
            "packages",
            crate::python::fields::packages(),
            "Python requirements, which each agent installs from wheels into a virtual environment. That environment \
             comes first on the `PATH`.",
        ),
        optional(
            "python",
            crate::python::fields::version(),
            "The version of Python for `packages`. By default, each agent uses its first interpreter.",
        ),
        with_default(
            "speculate",
            Type::Boolean,
            false,
            "Declares that the program has no side effects and always gives the same result, so a slow task may also \
             be started on a second agent.",
        ),
        with_default(
            "unnumbered",
            Type::Boolean,
            false,
            "Do not set the variables `FORGE_TASK` and `FORGE_SEED`. A later job can then reuse a task's result even \
             if that task has a different number there.",
        ),
        with_default("seed", Type::Seed, 0, "The job's random seed, from which each task's own `{seed}` is derived."),
    ];
    fields.extend(TaskOptions::fields());
    Kind {
        name: "command",
        summary: "Runs your own program in a sandbox, once for each combination of parameters.",
        fields,
        variants: vec![],
        example: json!({"argv": ["echo", "{rate}"], "each": [{"name": "rate", "values": ["0.01", "0.05"]}]}),
    }
}
