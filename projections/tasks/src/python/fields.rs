//! The fields of a `python` spec, and their limits.

use super::source::{INLINE_BYTES_MAX, is_inline};
use crate::command::fields::{self as command, folder, formatted};
use crate::command::{ClientPaths, TaskOptions};
use alloc::vec;
use forge_spec::fields::{Kind, Type, list, optional, required, with_default};
use serde_json::json;

/// Maximum number of items in a job.
pub const ITEMS_MAX: u64 = command::TASKS_MAX;
/// Maximum number of calls in a batch.
pub const BATCH_SIZE_MAX: u64 = 1000;
/// Maximum number of requirements in `packages`.
pub const PACKAGES_MAX: usize = 1024;
/// Maximum number of `objects`, and of `argument_jobs`.
pub const OBJECTS_MAX: usize = 512;
const REQUIREMENT_BYTES_MAX: usize = 255;
const NAME_BYTES_MAX: usize = 255;
/// Describes the names that [`is_worker_group`] accepts.
pub const WORKER_GROUP_SYNTAX: &str = "1 to 64 letters, digits and hyphens";
/// Installers take a name that ends in one of these for a local file.
const ARCHIVE_EXTENSIONS: [&str; 13] =
    [".whl", ".zip", ".tar", ".gz", ".bz2", ".xz", ".zst", ".lz", ".lzma", ".tgz", ".tbz", ".txz", ".tlz"];

/// Returns whether `text` is a requirement that can only name a package in an index: a name, with optional extras,
/// versions and markers. Options, paths and URLs are not.
///
/// # Examples
/// ```
/// use forge_tasks::python::is_requirement;
///
/// assert!(is_requirement("dask[array] >=2024.1, <2026; python_version >= '3.10'"));
/// assert!(!is_requirement("numpy @ https://example.com/numpy.whl"));
/// ```
pub fn is_requirement(text: &str) -> bool {
    let is_name_character = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let name = text.split(|c| !is_name_character(c)).next().unwrap_or_default().to_ascii_lowercase();
    text.len() <= REQUIREMENT_BYTES_MAX
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| is_name_character(c) || " [](),<>=!~*+;'\"".contains(c))
        && !text.contains(" -")
        && !ARCHIVE_EXTENSIONS.iter().any(|extension| name.ends_with(extension))
}

/// Returns whether `text` is a valid name for a worker group.
pub fn is_worker_group(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

fn worker_group() -> Type {
    formatted(WORKER_GROUP_SYNTAX, "9f2c41d07be35a68", json!({"pattern": "^[A-Za-z0-9-]{1,64}$"}), is_worker_group)
}

pub(crate) fn version() -> Type {
    let accepts = |text: &str| matches!(text.as_bytes(), [b'3', b'.', b'1'..=b'9', b'0'..=b'9']);
    let expected = "a minor version of Python from 3.10 on, without the patch number";
    formatted(expected, "3.12", json!({"pattern": r"^3\.[1-9][0-9]$"}), accepts)
}

pub(crate) fn packages() -> Type {
    list(requirement(), 0..=PACKAGES_MAX)
}

pub(crate) fn requirement() -> Type {
    let expected = "a package name with optional extras, versions and markers, and not an option, a path or a URL";
    formatted(expected, "numpy==2.1.3", json!({"minLength": 1, "maxLength": REQUIREMENT_BYTES_MAX}), is_requirement)
}

fn source() -> Type {
    let keywords = json!({"minLength": 4, "maxLength": INLINE_BYTES_MAX.div_ceil(3) * 4});
    let base64 = formatted("padded base64 for at most 8 KiB; upload more as a blob", "gAVOLg==", keywords, is_inline);
    let inline = required("base64", base64, "The data itself, encoded as Base64, if it is at most 8 KiB.");
    Type::AnyOf(vec![Type::Blob, Type::Object(vec![inline])])
}

fn job() -> Type {
    let keywords = json!({"pattern": "^j(0|[1-9][0-9]{0,18})$"});
    formatted("a job's ID", "j1842", keywords, |text| text.parse::<forge_event::JobId>().is_ok())
}

fn name() -> Type {
    let accepts = |text: &str| (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
    let keywords = json!({"minLength": 1, "maxLength": NAME_BYTES_MAX});
    formatted("1 to 255 bytes long, without control characters", "simulate", keywords, accepts)
}

/// Describes the fields of this kind's spec, for validation and documentation.
pub fn describe() -> Kind {
    let own = [
        required(
            "python",
            version(),
            "The version of Python with which the function and its arguments were pickled. Only agents that have this \
             version run the job.",
        ),
        optional(
            "packages",
            packages(),
            "Requirements, which each agent installs from wheels into a virtual environment of their own. By default, the agent's interpreter is used as it is.",
        ),
        optional(
            "modules",
            Type::Blob,
            "A JSON manifest of modules and input files. Their folder comes first on `sys.path`.",
        ),
        optional(
            "workdir",
            folder(),
            "The folder within `modules`, or `.`, in which calls run. Each worker has a writable copy, and whatever a call creates or changes there is an output. It requires a `batch_size` of 1.",
        ),
        optional(
            "cwd",
            folder(),
            "The folder within `modules` in which calls run if there is no `workdir`. The default is the root of \
             `modules`.",
        ),
        command::placeholders(),
        ClientPaths::field(),
        required("function", source(), "A pickle of a callable that takes one argument."),
        required(
            "items",
            source(),
            "The pickled argument of each call, preceded by an index: the number of items and then one more offset \
             than that, all as little-endian 64-bit integers.",
        ),
        with_default(
            "batch_size",
            Type::Integer(1..=BATCH_SIZE_MAX),
            1,
            "The maximum number of calls that are sent to a worker process together, once calls have proved to be \
             short. Each call still has its own outcome.",
        ),
        with_default(
            "objects",
            list(Type::Blob, 0..=OBJECTS_MAX),
            json!([]),
            "Blobs that the function can read, such as the large parts of its arguments.",
        ),
        with_default(
            "argument_jobs",
            list(job(), 0..=OBJECTS_MAX),
            json!([]),
            "Python jobs whose return values the function can read. If one of these jobs has not succeeded yet, list \
             it in `after` too.",
        ),
        with_default(
            "outputs",
            command::patterns(),
            json!([]),
            "The files, folders or globs to keep after each call. They may contain `{task}` and `{seed}`, and require a `batch_size` of 1.",
        ),
        with_default(
            "optional_outputs",
            command::patterns(),
            json!([]),
            "Like `outputs`, but a call need not produce them.",
        ),
        optional("calls_per_worker", Type::Integer(1..=ITEMS_MAX), "Restart a worker process after this many calls."),
        optional(
            "worker_group",
            worker_group(),
            "A name that limits the reuse of worker processes: only calls with the same group and API key share a \
             worker. The `forge_hub` package uses one group for each process, and one for each executor.",
        ),
        optional("name", name(), "The function's name, for display."),
        with_default("env", command::environment(), json!({}), "Environment variables."),
        command::environment_values(),
        with_default(
            "seed",
            Type::Seed,
            0,
            "The job's random seed, from which each call's own `FORGE_SEED` is derived.",
        ),
    ];
    Kind {
        name: super::KIND,
        summary: "Calls a Python function once for each item, on warm workers in a sandbox. `hub.map` and `hub.submit` of the `forge_hub` package build this spec.",
        fields: own.into_iter().chain(TaskOptions::fields()).collect(),
        variants: vec![],
        // The example calls `abs(-3)`.
        example: json!({
            "python": "3.12",
            "function": {"base64": "Y2J1aWx0aW5zCmFicwou"},
            "items": {"base64": "AQAAAAAAAAAAAAAAAAAAAAUAAAAAAAAASS0zCi4="},
            "name": "abs",
        }),
    }
}
