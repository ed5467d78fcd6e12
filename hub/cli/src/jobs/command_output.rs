//! How `forge job show` and the progress line describe a job with tasks.

use crate::arguments::flags;
use crate::terminal::output::{join, shell_word, to_json};
use forge_api::job::{Job, TaskProgress};
use forge_api::readable::{counted, grouped};
use forge_tasks::command::in_place::ENVIRONMENT;
use forge_tasks::command::{Axis, KIND, Spec, TaskOptions};
use forge_tasks::python;
use serde::Deserialize;

/// Maximum number of values that are shown for one `--each` option.
const VALUES_MAX: usize = 6;

/// Returns the spec of a command job that was fetched with its details.
pub fn spec(job: &Job) -> Option<Spec> {
    if job.kind != KIND {
        return None;
    }
    Spec::deserialize(job.request.as_ref()?.get("spec")?).ok()
}

/// Returns the spec of a Python job that was fetched with its details.
pub fn python_spec(job: &Job) -> Option<python::Spec> {
    if job.kind != python::KIND {
        return None;
    }
    python::Spec::deserialize(job.request.as_ref()?.get("spec")?).ok()
}

/// Returns the settings that command jobs and Python jobs have in common, as a command's spec. Returns `None` for any
/// other kind of job.
pub fn settings(job: &Job) -> Option<Spec> {
    spec(job).or_else(|| Some(python_spec(job)?.settings()))
}

/// Returns whether a job's tasks run in a copy of a working directory.
pub fn has_workdir(job: &Job) -> bool {
    spec(job).is_some_and(|spec| spec.workdir) || python_spec(job).is_some_and(|spec| spec.workdir.is_some())
}

/// Returns the Python requirements of a job, in the form that `--packages` takes.
pub fn packages(job: &Job) -> Option<Vec<String>> {
    let Some(command) = spec(job) else { return python_spec(job)?.packages };
    let mut packages = command.packages?;
    if let Some(version) = command.python {
        packages.insert(0, format!("python=={version}"));
    }
    Some(packages)
}

/// Formats what a Python job calls as `simulate (Python 3.12, up to 25 calls per batch)`.
pub fn function(spec: &python::Spec) -> String {
    let batch =
        if spec.batch_size > 1 { format!(", up to {} calls per batch", spec.batch_size) } else { String::new() };
    format!("{} (Python {}{batch})", spec.name.as_deref().unwrap_or("unnamed"), spec.python)
}

pub fn command(spec: &Spec) -> String {
    join(&spec.argv, " ", |word| shell_word(word).into_owned())
}

/// Formats the spec as options of `forge run`, omitting defaults and the shared inputs.
pub fn options(job: &Job, spec: &Spec) -> Vec<String> {
    let axis = |axis: &Axis| match axis {
        Axis::Values { name, values } if values.len() > VALUES_MAX => {
            format!("{name}={},…", values[..VALUES_MAX].join(","))
        }
        Axis::Values { name, values } => format!("{name}={}", values.join(",")),
        Axis::Range { name, from, to, step: 1 } => format!("{name}={from}..{to}"),
        Axis::Range { name, from, to, step } => format!("{name}={from}..{to}..{step}"),
        Axis::Table { table } => {
            join(job.inputs.iter().find(|input| input.digest == table.to_string()), "", |input| input.display_name())
        }
    };
    let mut options: Vec<(&str, String)> = spec.each.iter().map(|each| ("each", axis(each))).collect();
    if spec.workdir {
        options.push(("workdir", ".".into()));
    }
    options.extend(spec.task_inputs.iter().map(|input| ("input", input.clone())));
    options.extend(spec.outputs.iter().map(|output| ("output", output.clone())));
    options.extend(spec.optional_outputs.iter().map(|output| ("set", format!("optional_outputs={output}"))));
    options.extend(spec.stdout.iter().map(|output| ("stdout", output.clone())));
    options.extend(spec.checkpoint.iter().map(|path| ("checkpoint", path.clone())));
    // Show only the variables' names. Their values may be secrets, which should not appear on a shared screen.
    options.extend(spec.env.keys().filter(|name| *name != ENVIRONMENT).map(|name| ("env", name.clone())));
    if spec.seed > 0 {
        options.push(("set", format!("seed={}", spec.seed)));
    }

    let mut words = Vec::from_iter(options.iter().map(|(name, value)| format!("--{name} {}", shell_word(value))));
    words.extend(flags::show_for_run(TaskOptions::fields(), &to_json(&spec.options)));
    if spec.speculate {
        words.push("--set speculate".into());
    }
    if spec.unnumbered {
        words.push("--set unnumbered".into());
    }
    words
}

/// Formats counts as `297 of 300 tasks succeeded, 2 failed, 1 running`.
pub fn counts(tasks: &TaskProgress) -> String {
    let reused = if tasks.reused > 0 { format!(" ({} reused)", grouped(tasks.reused)) } else { String::new() };
    let others = [
        (tasks.failed, "failed"),
        (tasks.running, "running"),
        (tasks.queued, "queued"),
        (tasks.cancelled, "cancelled"),
    ];
    let others = others.into_iter().filter(|(count, _)| *count > 0);
    let others = join(others, "", |(count, state)| format!(", {} {state}", grouped(count)));
    format!("{} of {} succeeded{reused}{others}", grouped(tasks.succeeded), counted(tasks.total, "task"))
}
