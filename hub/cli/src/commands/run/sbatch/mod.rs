//! `forge sbatch`: reads a Slurm script, and translates it into a command line of `forge run`.

mod directives;
#[cfg(test)]
mod tests;
mod translate;

use super::inputs::{Inputs, Source, relative};
use super::{RunOptions, upload};
use crate::jobs::tasks::Pages;
use crate::jobs::{delivery, job_output, watch};
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure, OTHER};
use crate::terminal::output::{self, join, shell_word};
use clap::{Args, Command, FromArgMatches};
use directives::{Directives, TIME_SECONDS_MAX};
use forge_api::job::{Job, JobState};
use forge_api::task::{Task, TaskState};
use forge_client::{Body, Request};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{IsTerminal, Read};
use std::path::Path;
use translate::Mode;

/// Maximum size of a script, which is part of its job's spec.
const SCRIPT_BYTES_MAX: u64 = 32 << 10;
/// The environment variables, besides Slurm's, that a script has even when it runs with `--workdir`, where it does not
/// inherit the user's environment.
const ALWAYS_SET: &str = "_ HOME HOSTNAME LANG LOGNAME OLDPWD OMP_NUM_THREADS PATH PWD SHLVL TMPDIR USER";

const HELP: &str = "Examples:
  forge sbatch job.sh
  forge sbatch --array=3,7 --mem=8G job.sh     override its #SBATCH lines
  forge sbatch --wait --wrap 'make all'
  forge sbatch job.sh -- --retries 1           add options of `forge run`
  forge sbatch job.sh -- --workdir .           without a shared disk

The script runs in the current folder, with your environment, on machines that share its disk.
Global options go before `sbatch`.";

#[derive(Args)]
#[command(after_help = HELP)]
#[command(override_usage = "forge sbatch [SBATCH_OPTION]... [SCRIPT [ARGUMENT]...] [-- RUN_OPTION...]")]
pub struct Sbatch {
    /// The script and its arguments, after any of Slurm's options [default: stdin]
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "SCRIPT")]
    words: Vec<String>,
}

/// Submits a Slurm script to run in place, and prints its job's ID as `sbatch` does. With `--workdir`, it behaves like
/// `forge run` instead, which waits for the job and downloads its files.
pub async fn run(session: &Session, sbatch: &Sbatch) -> CommandResult {
    if std::env::var_os("POOL_MACHINE").is_some() {
        return Err(Failure::usage(
            "a pool needs Slurm's own `sbatch` to start machines, but has called `forge sbatch`",
        )
        .with_fix("put Slurm's `sbatch` first on the pool's PATH"));
    }
    let format = session.global.format;
    let (directives, options) = sbatch.translate()?;
    if !directives.without_effect.is_empty() && !directives.quiet {
        output::note(
            format,
            &format!("these directives have no effect here: {}", directives.without_effect.join(", ")),
        );
    }
    if directives.time_seconds.is_some_and(|seconds| seconds > TIME_SECONDS_MAX) {
        output::warn(&format!("`--time` is lowered to the maximum of {} days", TIME_SECONDS_MAX / 86_400));
    }
    if !options.in_place || options.dry_run || options.add_to.is_some() {
        return super::run(session, &options).await;
    }

    let prepared = super::prepare(session, &options).await?;
    upload::all(session, prepared.blobs).await?;
    let job: Body<Job> = session.client.json(Request::post("/v1/jobs", &prepared.body)).await?;
    let number = job.id.trim_start_matches('j');
    if !format.is_table() {
        job_output::print(session, &job);
    } else if directives.parsable {
        output::out(&format!("{number}\n"));
    } else if !directives.quiet {
        output::out(&format!("Submitted batch job {number}\n"));
    }
    if directives.wait { wait(session, &job.id).await } else { Ok(0) }
}

/// Waits for a job, and fails with the highest exit code of its tasks.
async fn wait(session: &Session, id: &str) -> CommandResult {
    session.stay_with_job();
    let job = watch::until_finished(session, id).await?;
    if job.state == JobState::Succeeded {
        return delivery::check_not_recalled(&job);
    }
    let mut code = OTHER;
    let mut pages = Pages::new(id, Some(TaskState::Failed));
    while let Some(tasks) = pages.next::<Task>(&session.client).await? {
        code = tasks.iter().filter_map(|task| task.exit_code).fold(code, u8::max);
    }
    let failure = Failure::new(code, "tasks_failed", format!("{id} {}", job.state.outcome()));
    Err(failure.with_fix(format!("see why with `forge job show {id}`")))
}

impl Sbatch {
    /// Reads the script, enters the folder in which it runs, and returns the equivalent options of `forge run`.
    fn translate(&self) -> Result<(Directives, RunOptions), Failure> {
        let mut parts = self.words.splitn(2, |word| word == "--");
        let sbatch_words = parts.next().unwrap_or_default();
        let run_words = parts.next().unwrap_or_default();
        let script = read_script(&Directives::from_words(sbatch_words)?)?;
        let text = String::from_utf8_lossy(&script);
        let directives = Directives::from_script(&text, sbatch_words)?;

        let given = parse_run(run_words, &["script".into()])?;
        let mode = match given.workdir {
            None => Mode::InPlace,
            Some(_) if given.is_verified() => Mode::VerifiedCopy,
            Some(_) => Mode::Copy,
        };
        if mode == Mode::InPlace && !(given.inputs.is_empty() && given.outputs.is_empty() && given.save.is_none()) {
            return Err(Failure::usage("a batch script runs in place, so it has no files to send or to save")
                .with_fix("add `--workdir .` to run it in a copy of this folder"));
        }
        let mut line = if mode == Mode::InPlace { translate::submitter_options()? } else { Vec::new() };
        if let Some(folder) = &directives.chdir {
            let entered = std::env::set_current_dir(folder);
            entered.map_err(|error| Failure::usage(format!("cannot enter `{folder}`: {error}")))?;
        }
        line.extend(translate::options(&directives, mode)?);
        line.push(translate::script_option(&script));
        line.extend_from_slice(run_words);
        let mut options = parse_run(&line, &translate::command(&text, &directives, mode)?)?;
        options.exported = directives.exported();
        if mode != Mode::InPlace {
            warn_of_copy(&text, &options);
        }
        Ok((directives, options))
    }
}

fn parse_run(options: &[String], command: &[String]) -> Result<RunOptions, Failure> {
    let words = [options, &["--".into()], command].concat();
    let matches = directives::parse(RunOptions::augment_args(Command::new("run")), &words)?;
    RunOptions::from_arg_matches(&matches).map_err(directives::rejected)
}

/// Returns the script of a command line: from a file, from `--wrap` or from stdin.
fn read_script(given: &Directives) -> Result<Vec<u8>, Failure> {
    let read = match (&given.wrap, given.command.first()) {
        (Some(command), _) => {
            Ok(format!("#!/bin/sh\n# This script was created by sbatch --wrap.\n\n{command}\n").into())
        }
        (None, Some(path)) => File::open(path).and_then(read_start),
        (None, None) if std::io::stdin().is_terminal() => {
            return Err(Failure::usage("there is no script").with_fix("name one, as in `forge sbatch job.sh`"));
        }
        (None, None) => read_start(std::io::stdin()),
    };
    let name = given.script_name();
    let script = read.map_err(|error| Failure::usage(format!("cannot read `{name}`: {error}")))?;
    if script.len() as u64 > SCRIPT_BYTES_MAX {
        return Err(Failure::usage(format!("the script exceeds {} KiB", SCRIPT_BYTES_MAX >> 10))
            .with_fix("move its commands into a file that it runs"));
    }
    if script.windows(2).any(|pair| pair == b"\r\n") {
        return Err(Failure::usage("the script has Windows line endings").with_fix("convert it with `dos2unix`"));
    }
    Ok(script)
}

/// Warns if a script that runs with `--workdir` uses something that it will not have there: the user's environment
/// variables, or a virtual environment that it activates.
fn warn_of_copy(script: &str, options: &RunOptions) {
    let code = Vec::from_iter(script.lines().map(str::trim).filter(|line| !line.starts_with('#')));
    let words = code.iter().flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '_'));
    let passed = options.env.iter().filter_map(|variable| variable.split('=').next());
    let present = BTreeSet::from_iter(passed.chain(ALWAYS_SET.split(' ')));
    let is_missing =
        |name: &&str| !present.contains(name) && !name.starts_with("SLURM_") && std::env::var_os(name).is_some();
    let missing = BTreeSet::from_iter(words.filter(is_missing));
    if !missing.is_empty() {
        let names = join(missing, ",", String::from);
        output::warn(&format!(
            "with `--workdir`, the script does not get your variables; pass them with `--export={names}`"
        ));
    }
    if let Some(line) = code.iter().find(|line| line.contains("bin/activate")) {
        output::warn(&format!(
            "virtual environments are not copied, so `{line}` may fail; use `--packages` or `--conda`"
        ));
    }
}

/// Returns a warning if the command of `forge run` names a Slurm script, unless it also sets Slurm's variables.
pub fn warning(options: &RunOptions, inputs: &Inputs) -> Option<String> {
    if options.env.iter().any(|variable| variable.starts_with("SLURM_")) {
        return None;
    }
    options.command.iter().find_map(|word| {
        let path = if options.in_place {
            Path::new(word)
        } else {
            let Source::File(path) = &inputs.files.get(&relative(word)?)?.source else { return None };
            path
        };
        // Skip a file that cannot be read. The upload will report the error.
        let start = if path.is_file() { File::open(path).and_then(read_start).ok()? } else { return None };
        let header = String::from_utf8_lossy(&start);
        if directives::lines(&header).is_empty() {
            return None;
        }
        let script = shell_word(word);
        Some(format!(
            "the #SBATCH lines in `{word}` are ignored, and variables such as SLURM_ARRAY_TASK_ID are not set; use \
             `forge sbatch {script}`"
        ))
    })
}

/// Reads up to one byte more than a script may have.
fn read_start(source: impl Read) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(SCRIPT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}
