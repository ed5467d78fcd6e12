//! Turns Slurm's options into those of `forge run`. What depends on the job's ID is left to `launch.sh`, in the task.

use super::directives::{Array, Directives};
use crate::terminal::fail::Failure;
use crate::terminal::output::join;
use forge_adapters::command::{BATCH_LAUNCHER, escape_braces};
use std::path::Component;

const LAUNCH: &str = include_str!("launch.sh");

/// Returns the options of `forge run` that stand for the directives.
pub fn options(directives: &Directives) -> Result<Vec<String>, Failure> {
    check_single_process(directives)?;
    let file_name = directives.command[0].rsplit('/').next().unwrap_or_default();
    let name = directives.job_name.as_deref().unwrap_or(file_name);
    let mut options = vec![format!("--name={name}"), variable("SLURM_JOB_NAME", name)];
    options.extend(resource_options(directives));
    if let Some(array) = &directives.array {
        options.extend(array_options(array));
    }
    for item in directives.export.iter().flat_map(|list| list.split(',')) {
        if !matches!(item.to_uppercase().as_str(), "ALL" | "NONE" | "NIL") {
            options.push(format!("--env={}", escape_braces(item)));
        }
    }

    let default_output = if directives.array.is_some() { "slurm-%A_%a.out" } else { "slurm-%j.out" };
    let output = directives.output.as_deref().unwrap_or(default_output);
    let error = directives.error.as_deref().unwrap_or(output);
    let open_mode = directives.open_mode.as_deref().unwrap_or("truncate");
    let wrapper = format!("with_log_files {} {} {open_mode}", log_path(output)?, log_path(error)?);
    options.push(format!("--env={}", launcher(&wrapper)));
    Ok(options)
}

/// Returns the variable that starts a script through `wrapper`. A variable keeps the job's command short enough to read.
fn launcher(wrapper: &str) -> String {
    escape_braces(&format!("{BATCH_LAUNCHER}={LAUNCH}launch {wrapper} \"$@\""))
}

/// Changes a job's variables so that its script prints to the task's own logs instead of to files.
pub fn omit_log_files(variables: &mut Vec<String>) {
    variables.retain(|variable| variable.split('=').next() != Some(BATCH_LAUNCHER));
    variables.push(launcher(""));
}

/// Returns the command that runs a script with the interpreter in its first line. It need not be executable.
pub fn command(header: &str, script: &str, arguments: &[String]) -> Result<Vec<String>, Failure> {
    let Some(shebang) = header.lines().next().and_then(|line| line.strip_prefix("#!")) else {
        return Err(Failure::usage("the script names no interpreter").with_fix("make `#!/bin/bash` its first line"));
    };
    let mut words = vec!["sh", "-c", "eval \"$SBATCH_LAUNCH\"", "sbatch"];
    let mut is_shell = false;
    for word in shebang.split_whitespace() {
        is_shell |= word.ends_with("sh");
        // A login shell would reset PATH, and so lose the job's software and our `srun`.
        match word {
            "-l" | "--login" if is_shell => {}
            "-el" | "-le" if is_shell => words.push("-e"),
            _ => words.push(word),
        }
    }
    words.push(script);
    words.extend(arguments.iter().map(String::as_str));
    Ok(words.into_iter().map(escape_braces).collect())
}

/// Returns a path relative to the current folder, or `None` if it may lead outside.
pub fn within_folder(path: &str) -> Option<String> {
    let absolute = std::path::absolute(path).ok()?;
    let relative = absolute.strip_prefix(std::env::current_dir().ok()?).ok()?;
    if relative.components().any(|component| component == Component::ParentDir) {
        return None;
    }
    relative.to_str().map(String::from)
}

fn variable(name: &str, value: impl ToString) -> String {
    format!("--env={name}={}", escape_braces(&value.to_string()))
}

fn check_single_process(directives: &Directives) -> Result<(), Failure> {
    // A range such as `1-4` is satisfied by its minimum.
    if let Some(nodes) = &directives.nodes
        && nodes.split('-').next() != Some("1")
    {
        return Err(Failure::usage(format!("`--nodes={nodes}` is not supported, because a task runs on one machine"))
            .with_fix("if one is enough, pass `--nodes=1` before the script"));
    }
    for (name, count) in [("ntasks", directives.ntasks), ("ntasks-per-node", directives.ntasks_per_node)] {
        if let Some(count @ 2..) = count {
            let detail = format!("`--{name}={count}` is not supported, because `srun` starts only one process here");
            let fix = format!("to reserve CPUs, pass `--{name}=1 --cpus-per-task={count}` before the script");
            return Err(Failure::usage(detail).with_fix(fix));
        }
    }
    Ok(())
}

fn resource_options(directives: &Directives) -> Vec<String> {
    let mut options = Vec::new();
    if let Some(seconds) = directives.time_seconds {
        options.push(format!("--time-limit={seconds}s"));
    }
    if let Some(cpus) = directives.cpus_per_task {
        options.push(format!("--cpus={cpus}"));
        options.push(variable("SLURM_CPUS_PER_TASK", cpus));
    }
    if let Some(mib) = directives.memory_mib {
        options.push(format!("--memory={mib}MiB"));
        options.push(variable("SLURM_MEM_PER_NODE", mib));
    }
    if let Some(mib) = directives.memory_per_cpu_mib {
        let total_mib = mib.saturating_mul(directives.cpus_per_task.unwrap_or(1));
        options.push(format!("--memory={total_mib}MiB"));
        options.push(variable("SLURM_MEM_PER_CPU", mib));
    }
    if let Some(mib) = directives.disk_mib {
        options.push(format!("--disk={mib}MiB"));
    }
    if let Some(gpus) = directives.gpus.as_ref().or(directives.gres.as_ref())
        && gpus != "0"
    {
        options.push(format!("--gpu={gpus}"));
    }
    options
}

fn array_options(array: &Array) -> Vec<String> {
    let count = array.indices.len();
    let mut options = vec![
        format!("--each=index={}", join(&array.indices, ",", u32::to_string)),
        "--env=SLURM_ARRAY_TASK_ID={index}".to_owned(),
        variable("SLURM_ARRAY_TASK_COUNT", count),
        variable("SLURM_ARRAY_TASK_MIN", array.indices[0]),
        variable("SLURM_ARRAY_TASK_MAX", array.indices[count - 1]),
        variable("SLURM_ARRAY_TASK_STEP", array.step),
    ];
    if let Some(limit) = array.concurrency_max {
        options.push(format!("--max-concurrency={limit}"));
    }
    options
}

/// Converts a log's file name pattern, such as `logs/%x_%3a.out`, to a word that `launch.sh` expands.
fn log_path(pattern: &str) -> Result<String, Failure> {
    if pattern == "/dev/null" {
        return Ok(pattern.to_owned());
    }
    let Some(path) = within_folder(pattern) else {
        return Err(Failure::usage(format!("the log file `{pattern}` is outside the current folder"))
            .with_fix("pass `--output=PATH` or `--error=PATH` before the script, with a path inside it"));
    };
    let mut word = String::new();
    let mut characters = path.chars().peekable();
    while let Some(character) = characters.next() {
        if character != '%' {
            if matches!(character, '"' | '$' | '`' | '\\') {
                word.push('\\');
            }
            word.push(character);
            continue;
        }
        let mut width = String::new();
        while let Some(digit) = characters.next_if(char::is_ascii_digit) {
            width.push(digit);
        }
        let padded = |number: &str| format!("$(printf %0{width}d {number})");
        let expansion = match characters.next() {
            Some('A') => padded("$forge_job"),
            // Slurm writes this number for a job that is not an array.
            Some('a') => padded("${SLURM_ARRAY_TASK_ID-4294967294}"),
            Some('j' | 'J') => padded("$SLURM_JOB_ID"),
            Some('n' | 't') => padded("0"),
            Some('x') => "${SLURM_JOB_NAME}".to_owned(),
            Some('N') => "${SLURMD_NODENAME}".to_owned(),
            Some('u') => "${USER}".to_owned(),
            Some('%') => "%".to_owned(),
            _ => {
                return Err(Failure::usage(format!("the log file `{pattern}` has an unknown placeholder"))
                    .with_fix("use %A, %a, %j, %x, %N, %u or %%"));
            }
        };
        word.push_str(&expansion);
    }
    Ok(format!("\"./{word}\""))
}
