//! The command line of `forge run`.

use super::in_place::Exported;
use super::workdir;
use crate::arguments::flags::{Flags, Setting};
use crate::submission::after::After;
use clap::{Arg, Args};
use forge_api::submit::JobRequest;
use forge_tasks::command::TaskOptions;
use serde_json::Value;
use std::path::{Path, PathBuf};

const TASK: &str = "The tasks";
const JOB: &str = "The job";

/// The flags that `-h` shows, each with a description that fits on one line of an 80-column terminal.
const COMMON_FLAGS: [(&str, &str); 12] = [
    ("each", "One task per value or row: i=1..9, FILE.csv"),
    ("workdir", "Run in a copy of this folder; get its changes"),
    ("in-place", "Run directly in this folder, on a shared disk"),
    ("input", "Files or folders that the program reads"),
    ("output", "A file that it writes and you want to keep"),
    ("image", "Container image to run in"),
    ("detach", "Submit the job and return at once"),
    ("time-limit", "Per task, e.g. 2h or 02:00:00 [default: 1h]"),
    ("cpus", "CPUs per task [default: 1]"),
    ("gpu", "GPUs per task, e.g. 1 or a100:2"),
    ("memory", "Memory per task [default: 1GiB, or 4GiB per GPU]"),
    ("name", "A name to use in place of the job's ID"),
];

const SHORT_HELP: &str = "Examples:
  forge run --cpus 4 --memory 8GiB --workdir . -- bash job.sh
  forge run --each 'f=@*.tif' --output '{f.stem}.txt' --save out -- ocr {f}";

const LONG_HELP: &str = "Examples:
  A script that needs the files around it, and writes its results there:
    forge run --workdir . --each seed=1..10 -- python3 train.py {seed}
  One task per row of a CSV file that has a column `rate`, and a table of the results:
    forge run --each params.csv --input sim.py -- python3 sim.py --rate {rate}
  A grid of 300 tasks, with the table as CSV:
    forge run --each rate=0.1,0.2,0.5 --each seed=1..100 --input sim -o csv -- ./sim {rate} {seed}
  One task per file, keeping what it writes:
    forge run --each 'scan=@scans/*.tif' --output '{scan.stem}.json' --save results -- ocr {scan}
  Once, like a local command, with its output, files and exit code:
    forge run --input src --output app --cpus 8 -- cc -o app src/main.c

A task sees only its inputs, and the job's software or else the agent's. By default, it has 1 CPU, 1 GiB of memory \
and no network. If its last line of stdout is a JSON object, such as {\"price\": 7.13}, its fields become columns of \
the table.

COMMAND and --output can use {NAME}, {NAME.stem}, {NAME.name}, {NAME.dir}, {task} and {seed}. To take --cpus, --memory \
or --time-limit from a column, write '{NAME}'. For pipes and redirections, name a shell and pass values as its \
arguments, which keeps spaces intact: sh -c 'sort \"$1\" | uniq' sh {NAME}

Without --each, up to 256 MiB of output is kept, and the exit code is the program's, or 123 (out of memory), \
124 (time limit), 125 (forge failed) or 127 (could not start).

With --verify, other machines run tasks again and compare what they produce, so the program must be deterministic. \
Its stdout and files appear once the whole job has been verified; `forge logs` shows unverified output.

Ctrl-C leaves the job running. Afterwards, see `forge logs last`, `forge cancel last` and \
`forge job retry last --failed`.";

/// Lists a common flag first and briefly in `-h`, and leaves any other flag to `--help`.
fn with_short_help(argument: Arg) -> Arg {
    let Some((_, summary)) = COMMON_FLAGS.into_iter().find(|(name, _)| argument.get_long() == Some(*name)) else {
        return argument.hide_short_help(true);
    };
    let description = argument.get_help().cloned().unwrap_or_default();
    argument.help(summary).long_help(description).help_heading(None::<&'static str>)
}

#[derive(Args)]
#[command(after_help = SHORT_HELP, after_long_help = LONG_HELP, mut_args(with_short_help))]
#[command(arg_required_else_help = true, override_usage = "forge run [OPTIONS] -- COMMAND [ARGUMENT]...")]
pub struct RunOptions {
    /// Run one task for each row of FILE.csv, or for each value: NAME=A,B,C (a list), NAME=1..100[..STEP] (a range),
    /// 'NAME=@[JOB:]FILES' (matching files), NAME=- (lines of stdin) or JOB: (that job's tasks); repeat it to run every
    /// combination
    #[arg(long, value_name = "VALUES")]
    pub each: Vec<String>,
    /// Start each task in a private copy of this folder, and bring back what it creates or changes
    #[arg(long, value_name = "DIR")]
    pub workdir: Option<PathBuf>,
    /// Run in the current folder itself, with your environment, on machines that share its disk
    #[arg(long, conflicts_with_all = ["workdir", "inputs", "outputs", "stdout", "save", "stdin", "SoftwareOptions"])]
    pub in_place: bool,
    #[arg(skip)]
    pub(super) exported: Exported,
    /// Files, folders or URLs (https, s3) that the program reads. With a placeholder, as in 'reads/{NAME}.fq' or
    /// 'JOB:{NAME}.bam', each task gets only its own file. Write PATH:rw to give tasks a copy that they can change
    #[arg(long = "input", value_name = "PATH[=NAME]", num_args = 1..)]
    pub inputs: Vec<String>,
    /// A file, folder or glob that the program writes and you want to keep (repeatable)
    #[arg(long = "output", value_name = "PATH")]
    pub outputs: Vec<String>,
    /// Keep all of stdout as this output file, in place of a log
    #[arg(long, value_name = "PATH")]
    pub stdout: Option<String>,
    /// Download the outputs to this folder or s3:// URL [default: the --workdir, or . without --each]
    #[arg(long, value_name = "DIR", conflicts_with = "open")]
    pub save: Option<PathBuf>,
    #[command(flatten)]
    pub software: crate::software::SoftwareOptions,
    /// Reuse the results of this job, such as `last`, and run only tasks that are new, failed or changed
    #[arg(long, value_name = "JOB", conflicts_with_all = ["open", "add_to"])]
    pub reuse: Option<String>,
    /// Submit the job and return at once
    #[arg(long, conflicts_with = "save")]
    pub detach: bool,
    /// Show the first commands and the inputs, and submit nothing
    #[arg(long)]
    pub dry_run: bool,

    #[command(flatten, next_help_heading = TASK)]
    pub task: Flags<TaskOptions, false>,
    /// A file or folder in which the program saves its state (repeatable)
    ///
    /// If the program exits with code 85, it is started again with these files, on any agent.
    #[arg(long, value_name = "PATH", help_heading = TASK)]
    pub checkpoint: Vec<String>,
    /// Set an environment variable, or pass on your own by omitting the value (repeatable)
    ///
    /// Other users cannot see the value, but use --secret for credentials.
    #[arg(long, value_name = "NAME[=VALUE]", help_heading = TASK)]
    pub env: Vec<String>,
    /// Read stdin to its end, and pass it to the program
    #[arg(long, help_heading = TASK)]
    pub stdin: bool,
    /// Set a rarely needed field (repeatable): optional_outputs=PATH, seed=N, speculate, unnumbered, assume_unchanged,
    /// grace_period=DURATION, log_limit_bytes=SIZE, agent_retries=N, idle_timeout=DURATION or cpu_class=NAME
    #[arg(long = "set", value_name = "FIELD[=VALUE]", value_parser = Setting::parse, help_heading = TASK)]
    pub settings: Vec<Setting>,

    #[command(flatten, next_help_heading = JOB)]
    pub after: After,
    #[command(flatten, next_help_heading = JOB)]
    pub job: Flags<JobRequest, false>,

    /// Add the tasks to this job, which was submitted with --open, and return at once
    ///
    /// The new tasks inherit that job's options.
    #[arg(long = "job", id = "add_to", value_name = "JOB", help_heading = JOB, conflicts_with_all = ["save", "after"])]
    pub add_to: Option<String>,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND", hide = true)]
    pub command: Vec<String>,
}

impl RunOptions {
    pub fn all_outputs(&self) -> Vec<String> {
        self.output_paths(self.outputs.iter().chain(&self.stdout).chain(&self.optional_outputs()))
    }

    pub fn optional_outputs(&self) -> Vec<String> {
        let given = self.settings.iter().filter(|setting| setting.field == "optional_outputs");
        given.filter_map(|setting| setting.value.as_str().map(String::from)).collect()
    }

    /// Returns the last value that `--set` gives a field, or null.
    pub fn setting(&self, field: &str) -> &Value {
        self.settings.iter().rfind(|setting| setting.field == field).map_or(&Value::Null, |setting| &setting.value)
    }

    /// Returns where this command saves the job's files, if it does.
    pub fn save_folder(&self) -> Option<&Path> {
        if self.is_detached() {
            return None;
        }
        let default = if self.is_single() && !self.all_outputs().is_empty() { Some(Path::new(".")) } else { None };
        self.save.as_deref().or(self.workdir.as_deref()).or(default)
    }

    /// Returns the paths in a task's folder that the values of an option such as `--output` stand for.
    pub fn output_paths<'a>(&self, values: impl IntoIterator<Item = &'a String>) -> Vec<String> {
        values.into_iter().map(|text| workdir::output_path(self.workdir.as_deref(), text)).collect()
    }

    /// Returns whether `forge run` runs a single task and behaves like the program itself, relaying its output and exit
    /// code, instead of reporting on a job.
    pub fn is_single(&self) -> bool {
        self.each.is_empty() && !self.is_detached() && !self.dry_run
    }

    /// Returns whether `forge run` exits right after submitting. It also does so for an open job (one that accepts more
    /// tasks), which does not end until somebody closes it.
    pub fn is_detached(&self) -> bool {
        self.detach || self.add_to.is_some() || self.job.given["open"] == true
    }

    /// Returns whether the job asks for spot checks.
    pub fn is_verified(&self) -> bool {
        self.job.given["verify"]["mode"].as_str().is_some_and(|mode| mode != "none")
    }
}

#[cfg(test)]
mod tests {
    use crate::commands::args::{Cli, TopLevel};
    use crate::terminal::output::Format;
    use clap::Parser;

    #[test]
    fn output_names_a_file_and_the_format_is_still_global() {
        for line in ["forge run --output a.png -o json -- x -o y", "forge -o json run --output a.png -- x -o y"] {
            let cli = Cli::try_parse_from(line.split(' ')).expect(line);
            let TopLevel::Run(run) = cli.command else { panic!("{line}") };
            assert_eq!(cli.global.format, Format::Json, "{line}");
            assert_eq!((run.outputs.join(" "), run.command.join(" ")), ("a.png".into(), "x -o y".into()));
        }
    }
}
