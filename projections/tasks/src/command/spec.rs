//! The spec of a command job, and the rules that can be checked without reading its files.

use super::options::TaskOptions;
use super::template::Template;
use super::{ClientPaths, fields};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::{Digest, FailureCode};
use forge_spec::faults::Faults;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The environment variable that holds the shell code which starts a Slurm-style batch script.
pub const BATCH_LAUNCHER: &str = "SBATCH_LAUNCH";
/// The environment variable that holds the text of a Slurm-style batch script.
pub const BATCH_SCRIPT: &str = "SBATCH_SCRIPT";

/// What to run, and for which parameters. `hub/docs/reference/jobs.md` describes the fields.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Spec {
    pub argv: Vec<String>,
    /// The job has one task for each combination of rows. The last axis varies fastest.
    pub each: Vec<Axis>,
    /// A [`manifest`](super::manifest).
    pub inputs: Option<Digest>,
    /// Whether the inputs are each task's private, writable copy, in which every change is an output.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub workdir: bool,
    /// Whether the manifest may have placeholders, which stand for files that were not uploaded.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub placeholders: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<ClientPaths>,
    pub task_inputs: Vec<String>,
    pub outputs: Vec<String>,
    pub optional_outputs: Vec<String>,
    pub stdout: Option<String>,
    pub checkpoint: Vec<String>,
    pub cpus_from: Option<String>,
    pub memory_from: Option<String>,
    pub time_limit_from: Option<String>,
    pub env: BTreeMap<String, String>,
    /// See [`variables`](super::variables).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub env_values: Option<Digest>,
    /// The requirements of a virtual environment in which the program runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packages: Option<Vec<String>>,
    /// The version of Python for `packages`, such as `3.12`. `None` means each agent's first interpreter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub python: Option<String>,
    pub speculate: bool,
    pub unnumbered: bool,
    #[serde(deserialize_with = "forge_spec::fields::integer::deserialize")]
    pub seed: u64,
    #[serde(flatten)]
    pub options: TaskOptions,
}

/// One dimension of the grid of tasks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Axis {
    Values {
        name: String,
        values: Vec<String>,
    },
    /// The integers from `from` up to and including `to`.
    Range {
        name: String,
        from: i64,
        to: i64,
        step: u64,
    },
    /// A CSV file with a header. Each column is a parameter.
    Table {
        table: Digest,
    },
}

impl Spec {
    /// Validates a client's spec and fills in defaults. This is cheap, because the leader repeats it for admission.
    pub(super) fn read(spec: &Value, faults: &mut Faults) -> Option<Spec> {
        let mut valid: Value = fields::describe().read(spec, faults)?;
        let mut are_axes_valid = true;
        if let Some(axes) = valid["each"].as_array_mut() {
            for (axis_index, axis) in axes.iter_mut().enumerate() {
                are_axes_valid &= complete_axis(axis, axis_index, faults).is_some();
            }
        }
        if !are_axes_valid {
            return None;
        }
        let mut spec: Spec = serde_json::from_value(valid).expect("`Spec` matches its description");
        spec.escape_literal_braces();
        Some(spec)
    }

    /// If the job has no parameters, escapes each unknown `{name}` in the command and the environment variables, so
    /// that it reaches the program literally. Without parameters it cannot be a misspelled placeholder, and agents
    /// would reject it unescaped.
    pub fn escape_literal_braces(&mut self) {
        if self.each.is_empty() {
            for text in self.argv.iter_mut().chain(self.env.values_mut()) {
                *text = super::template::escape_unknown(text);
            }
        }
    }

    /// Returns whether the command has GNU parallel's `{}`, and uses none of the parameters with these `names`.
    pub fn has_only_empty_braces(&self, names: &[String]) -> bool {
        let uses_parameter = |text: &String| {
            let has_placeholder = |template: Template| template.sources().next().is_some();
            text.contains("FORGE_PARAM_") || Template::parse(text, names).is_ok_and(has_placeholder)
        };
        !names.is_empty()
            && self.argv.iter().any(|word| word.replace("{{", "").contains("{}"))
            && !self.argv.iter().chain(self.env.values()).any(uses_parameter)
    }

    /// Returns the patterns of all outputs: the required ones, then stdout, then the optional ones.
    pub fn all_outputs(&self) -> impl Iterator<Item = &String> {
        self.outputs.iter().chain(&self.stdout).chain(&self.optional_outputs)
    }

    /// Returns whether a task that succeeds can have output files.
    pub fn has_outputs(&self) -> bool {
        self.workdir || self.all_outputs().next().is_some()
    }

    /// Returns whether stdout is only a log, because the program's results are in other files.
    pub(super) fn is_stdout_a_log(&self) -> bool {
        let declares_outputs = self.all_outputs().next().is_some();
        self.stdout.is_none() && (declares_outputs || self.env.contains_key(BATCH_LAUNCHER))
    }

    /// Returns how many of [`Spec::all_outputs`] are required. Those come first.
    pub(super) fn required_count(&self) -> usize {
        self.outputs.len() + usize::from(self.stdout.is_some())
    }

    /// Returns the JSON pointer of one of [`Spec::all_outputs`], or of the checkpoint paths that follow them.
    pub(super) fn output_pointer(&self, index: usize) -> String {
        // The order is: the required outputs, stdout if it is set, the optional outputs, and the checkpoint paths.
        match index.checked_sub(self.outputs.len()) {
            None => format!("/spec/outputs/{index}"),
            _ if let Some(index) = index.checked_sub(self.all_outputs().count()) => format!("/spec/checkpoint/{index}"),
            Some(0) if self.stdout.is_some() => "/spec/stdout".into(),
            Some(index) => format!("/spec/optional_outputs/{}", index - self.stdout.iter().len()),
        }
    }

    /// Returns the digests of the tables, in the order of `each`.
    pub fn tables(&self) -> impl Iterator<Item = Digest> + '_ {
        self.each.iter().filter_map(|axis| if let Axis::Table { table } = axis { Some(*table) } else { None })
    }
}

/// Checks that an axis has one of the three forms, and gives a range integer bounds and a step.
fn complete_axis(axis: &mut Value, axis_index: usize, faults: &mut Faults) -> Option<()> {
    let pointer = format!("/spec/each/{axis_index}");
    match ["name", "values", "from", "to", "step", "table"].map(|field| axis.get(field).is_some()) {
        // A list of values or a table is already complete.
        [true, true, false, false, false, false] | [false, false, false, false, false, true] => return Some(()),
        [true, false, true, true, _, false] => {}
        _ => {
            let detail = "an axis of parameters must have either `name` and `values`, or `name`, `from` and `to`, or \
                only `table`";
            faults.add(
                pointer,
                FailureCode::BadAxis,
                detail,
                r#"use an object such as {"name": "n", "from": 1, "to": 10}"#,
            );
            return None;
        }
    }
    let [from, to] = ["from", "to"].map(|field| axis[field].as_f64().filter(|bound| (*bound as i64) as f64 == *bound));
    let Some((from, to)) = from.zip(to).filter(|(from, to)| from <= to) else {
        let detail = format!("{} to {} is not an ascending range of integers", axis["from"], axis["to"]);
        faults.add(
            pointer,
            FailureCode::BadRange,
            detail,
            "use integers with `from` at most `to`, or list the `values`",
        );
        return None;
    };
    axis["from"] = (from as i64).into();
    axis["to"] = (to as i64).into();
    axis["step"] = axis["step"].as_u64().unwrap_or(1).into();
    Some(())
}

impl Axis {
    /// Returns the parameter's name and its number of values, or `None` for a table.
    pub(super) fn inline(&self) -> Option<(&str, u64)> {
        match self {
            Axis::Values { name, values } => Some((name, values.len() as u64)),
            Axis::Range { name, from, to, step } => Some((name, (to.abs_diff(*from) / step).saturating_add(1))),
            Axis::Table { .. } => None,
        }
    }

    /// Returns the value in a row, or `None` for a table.
    pub(super) fn value(&self, row: u64) -> Option<String> {
        match self {
            Axis::Values { values, .. } => values.get(row as usize).cloned(),
            Axis::Range { from, step, .. } => Some(from.saturating_add_unsigned(row * step).to_string()),
            Axis::Table { .. } => None,
        }
    }
}
