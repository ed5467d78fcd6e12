//! Turns Slurm's options into those of `forge run`. What depends on the job's ID is left to `launch.sh`, in the task.

use super::directives::{Array, Directives, TIME_SECONDS_MAX};
use crate::commands::run::in_place::Exported;
use crate::terminal::fail::Failure;
use crate::terminal::output::{join, shell_word};
use forge_tasks::command::{BATCH_LAUNCHER, BATCH_SCRIPT, escape_braces};
use std::path::Component;

const LAUNCH: &str = include_str!("launch.sh");

/// Where a script runs.
#[derive(Clone, Copy, PartialEq)]
pub enum Mode {
    InPlace,
    Copy,
    /// In a copy of the folder, for a job with `--verify`. All files that the task writes are compared between
    /// machines, so the script's output is not written to a log file.
    VerifiedCopy,
}

/// Returns the options of `forge run` that stand for the directives.
pub fn options(directives: &Directives, mode: Mode) -> Result<Vec<String>, Failure> {
    check_single_node(directives)?;
    if mode != Mode::InPlace && (directives.parsable || directives.dependency.is_some()) {
        return Err(Failure::usage("`--parsable` and `--dependency` need a shared disk")
            .with_fix("with `--workdir`, each `forge sbatch` waits for its files, so run one after the other"));
    }
    let file_name = directives.script_name().rsplit('/').next().unwrap_or_default();
    let name = directives.job_name.as_deref().unwrap_or(file_name);
    let mut options = vec![format!("--name={name}"), variable("SLURM_JOB_NAME", name)];
    options.extend(resource_options(directives));
    options.extend(dependency_options(directives.dependency.as_deref().unwrap_or_default())?);
    if let Some(array) = &directives.array {
        options.extend(array_options(array));
    }
    for item in directives.exports() {
        if let Some((name, value)) = item.split_once('=') {
            let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
            options.push(variable(name, unquoted.unwrap_or(value)));
        } else if let Ok(value) = std::env::var(item) {
            options.push(variable(item, value));
        }
    }

    // A variable keeps the job's command short enough to read.
    let mut launcher = LAUNCH.to_owned();
    launcher += if mode == Mode::InPlace { "in_place\n" } else { "in_copy\n" };
    if mode != Mode::VerifiedCopy {
        let default_output = if directives.array.is_some() { "slurm-%A_%a.out" } else { "slurm-%j.out" };
        let output = directives.output.as_deref().unwrap_or(default_output);
        let error = directives.error.as_deref().unwrap_or(output);
        let open_mode = directives.open_mode.as_deref().unwrap_or("truncate");
        launcher += &format!("log_to {} {} {open_mode}\n", log_path(output, mode)?, log_path(error, mode)?);
    }
    options.push(variable(BATCH_LAUNCHER, launcher + "launch \"$@\""));
    Ok(options)
}

/// Returns the options of `forge run` for a script that runs in place: `--in-place`, and the variables that say where
/// it was submitted and how it can call `sbatch` itself.
pub fn submitter_options() -> Result<Vec<String>, anyhow::Error> {
    let mut words = vec!["env".to_owned()];
    for name in ["FORGE_CA", "FORGE_CONFIG_DIR", "FORGE_CONTEXT", "FORGE_URL"] {
        words.extend(std::env::var(name).map(|value| format!("{name}={value}")));
    }
    words.push(std::env::current_exe()?.display().to_string());
    Ok(vec![
        "--in-place".to_owned(),
        variable("SBATCH_CLIENT", join(&words, " ", |word| shell_word(word).into_owned())),
        variable("SLURM_SUBMIT_DIR", std::env::current_dir()?.display()),
        variable("SLURM_SUBMIT_HOST", forge_agent::machine::host_name()),
    ])
}

/// Returns the `--env` option that passes the script's current contents to the task, escaped for `printf %b`. The task
/// does not read the script's file, because loops that submit jobs often rewrite or delete it.
pub fn script_option(script: &[u8]) -> String {
    let escaped = join(script, "", |byte| match byte {
        0 | b'\\' | 128.. => format!("\\0{byte:03o}"),
        _ => char::from(*byte).into(),
    });
    variable(BATCH_SCRIPT, escaped)
}

/// Returns the command that runs a script with the interpreter in its first line.
pub fn command(script: &str, directives: &Directives, mode: Mode) -> Result<Vec<String>, Failure> {
    let Some(shebang) = script.lines().next().and_then(|line| line.strip_prefix("#!")) else {
        return Err(Failure::usage("the script names no interpreter").with_fix("make `#!/bin/bash` its first line"));
    };
    let mut interpreter = Vec::new();
    let mut drops_login = false;
    for word in shebang.split_whitespace() {
        // A login shell would reset PATH, and so lose the software of a job in a copy.
        drops_login |= word.ends_with("sh") && mode != Mode::InPlace;
        match word {
            "-l" | "--login" if drops_login => {}
            "-el" | "-le" if drops_login => interpreter.push("-e"),
            _ => interpreter.push(word),
        }
    }
    let interpreter = interpreter.join(" ");
    // Prefer Bash, because other shells drop exported functions. With `--workdir`, use `sh`, because the job's image
    // may not have Bash.
    let mut words = match (mode, directives.exported()) {
        (Mode::InPlace, Exported::All) => vec!["bash", "-c"],
        (Mode::InPlace, Exported::Login) => vec!["bash", "-lc"],
        _ => vec!["sh", "-c"],
    };
    words.extend(["eval \"$SBATCH_LAUNCH\"", "sbatch", &interpreter, directives.script_name()]);
    words.extend(directives.command.iter().skip(1).map(String::as_str));
    Ok(words.into_iter().map(escape_braces).collect())
}

/// Translates a list such as `afterok:12:13,afterany:14`.
fn dependency_options(list: &str) -> Result<Vec<String>, Failure> {
    let mut options = Vec::new();
    let mut flag = "after-any";
    for word in list.split([',', ':']).filter(|word| !word.is_empty()) {
        match word {
            "afterok" => flag = "after",
            "afterany" => flag = "after-any",
            _ if word.parse::<u64>().is_ok() => options.push(format!("--{flag}=j{word}")),
            _ => {
                return Err(Failure::usage(format!("`{word}` is not supported in `--dependency`"))
                    .with_fix("use `afterok:JOB` or `afterany:JOB`, with the IDs of whole jobs"));
            }
        }
    }
    // An earlier submission has probably failed, and left its variable empty.
    if !list.is_empty() && list.split([',', ':']).any(str::is_empty) || list.ends_with(char::is_alphabetic) {
        return Err(Failure::usage(format!("`--dependency={list}` lacks a job's ID")));
    }
    Ok(options)
}

/// Returns a path relative to the current folder, or `None` if it may lead outside.
fn within_folder(path: &str) -> Option<String> {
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

fn check_single_node(directives: &Directives) -> Result<(), Failure> {
    // A range such as `1-4` is satisfied by its minimum.
    if let Some(nodes) = &directives.nodes
        && nodes.split('-').next() != Some("1")
    {
        return Err(Failure::usage(format!("`--nodes={nodes}` is not supported, because a task runs on one machine"))
            .with_fix("if one machine is enough, pass `--nodes=1` before the script"));
    }
    if let (Some(total), Some(per_node)) = (directives.ntasks, directives.ntasks_per_node)
        && total > per_node
    {
        return Err(Failure::usage(format!(
            "`--ntasks={total}` needs several nodes with `--ntasks-per-node={per_node}`, but a task runs on one machine"
        )));
    }
    Ok(())
}

fn resource_options(directives: &Directives) -> Vec<String> {
    let mut options = Vec::new();
    if let Some(seconds) = directives.time_seconds {
        options.push(format!("--time-limit={}s", seconds.min(TIME_SECONDS_MAX)));
    }
    let process_count = directives.ntasks.or(directives.ntasks_per_node);
    let cpus = process_count.unwrap_or(1).saturating_mul(directives.cpus_per_task.unwrap_or(1));
    if cpus != 1 {
        options.push(format!("--cpus={cpus}"));
    }
    for (name, count) in [
        ("SLURM_CPUS_PER_TASK", directives.cpus_per_task),
        ("SLURM_NPROCS", process_count),
        ("SLURM_NTASKS", process_count),
        ("SLURM_NTASKS_PER_NODE", directives.ntasks_per_node),
    ] {
        options.extend(count.map(|count| variable(name, count)));
    }
    if let Some(mib) = directives.memory_mib {
        options.push(format!("--memory={mib}MiB"));
        options.push(variable("SLURM_MEM_PER_NODE", mib));
    }
    if let Some(mib) = directives.memory_per_cpu_mib {
        let total_mib = mib.saturating_mul(cpus);
        options.push(format!("--memory={total_mib}MiB"));
        options.push(variable("SLURM_MEM_PER_CPU", mib));
    }
    if let Some(mib) = directives.disk_mib {
        options.push(format!("--disk={mib}MiB"));
    }
    let per_task = directives.gpus_per_task.as_ref();
    options.extend(per_task.map(|each| variable("SLURM_GPUS_PER_TASK", format!("{}{}", each.prefix, each.count))));
    let for_all_tasks =
        per_task.map(|each| format!("{}{}", each.prefix, each.count.saturating_mul(process_count.unwrap_or(1))));
    if let Some(gpus) = directives.gpus.as_ref().or(directives.gres.as_ref()).or(for_all_tasks.as_ref())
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
fn log_path(pattern: &str, mode: Mode) -> Result<String, Failure> {
    let path =
        if mode == Mode::InPlace || pattern == "/dev/null" { Some(pattern.into()) } else { within_folder(pattern) };
    let Some(path) = path else {
        return Err(Failure::usage(format!("the log file `{pattern}` is outside the current folder"))
            .with_fix("pass `--output=PATH` or `--error=PATH` before the script, with a path inside it"));
    };
    let mut word = String::from(if path.starts_with('/') { "" } else { "./" });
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
    Ok(format!("\"{word}\""))
}
