//! Parses Slurm's options, from `#SBATCH` lines and from the command line. One that is not listed here is rejected.
//!
//! Source: `sbatch(1)`.

use crate::arguments::time;
use crate::commands::run::in_place::Exported;
use crate::terminal::fail::Failure;
use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use forge_event::limits::TIME_LIMIT_MS_MAX;
use forge_tasks::command::VALUES_MAX;
use std::collections::BTreeSet;

/// The longest time limit that a task can have.
pub const TIME_SECONDS_MAX: u64 = TIME_LIMIT_MS_MAX / 1000;
/// Options that do not change what a script computes, as `NAME` or `NAME/LETTER`. Each takes a value.
const IGNORED_OPTIONS: &str = "account/A clusters/M comment constraint/C distribution/m exclude/x gres-flags hint \
    kill-on-invalid-dep licenses/L mail-type mail-user nodelist/w ntasks-per-core partition/p qos/q reservation \
    threads-per-core time-min wckey";
/// Like [`IGNORED_OPTIONS`], but a value is optional.
const IGNORED_FLAGS: &str = "exclusive get-user-env nice no-kill/k no-requeue oversubscribe/s requeue verbose/v";
/// The variables that override a script's directives, as `NAME/OPTION`. Each name follows `SBATCH_`.
const VARIABLES: &str = "ARRAY_INX/array ERROR/error EXPORT/export GPUS/gpus GRES/gres JOB_NAME/job-name \
    MEM_PER_CPU/mem-per-cpu MEM_PER_NODE/mem OPEN_MODE/open-mode OUTPUT/output TIMELIMIT/time";

#[derive(Args)]
pub struct Directives {
    #[arg(long, short = 'a', value_parser = array)]
    pub array: Option<Array>,
    #[arg(long, short = 'J')]
    pub job_name: Option<String>,
    #[arg(long, short = 'o')]
    pub output: Option<String>,
    #[arg(long, short = 'e')]
    pub error: Option<String>,
    #[arg(long, value_parser = ["append", "truncate"])]
    pub open_mode: Option<String>,
    #[arg(long)]
    pub export: Option<String>,
    #[arg(long = "time", short = 't', value_name = "TIME", value_parser = seconds)]
    pub time_seconds: Option<u64>,
    #[arg(long, short = 'c')]
    pub cpus_per_task: Option<u64>,
    #[arg(long = "mem", value_name = "SIZE", value_parser = mebibytes, overrides_with = "memory_per_cpu_mib")]
    pub memory_mib: Option<u64>,
    #[arg(long = "mem-per-cpu", value_name = "SIZE", value_parser = mebibytes)]
    pub memory_per_cpu_mib: Option<u64>,
    #[arg(long = "tmp", value_name = "SIZE", value_parser = mebibytes)]
    pub disk_mib: Option<u64>,
    #[arg(long, short = 'G', alias = "gpus-per-node", overrides_with = "gres")]
    pub gpus: Option<String>,
    #[arg(long, value_name = "[MODEL:]COUNT", value_parser = gpus_per_task)]
    pub gpus_per_task: Option<GpusPerTask>,
    #[arg(long, value_parser = gpus_of_gres)]
    pub gres: Option<String>,
    #[arg(long, short = 'N')]
    pub nodes: Option<String>,
    #[arg(long, short = 'n')]
    pub ntasks: Option<u64>,
    #[arg(long, alias = "tasks-per-node")]
    pub ntasks_per_node: Option<u64>,
    #[arg(long, short = 'D')]
    pub chdir: Option<String>,
    #[arg(long, short = 'd')]
    pub dependency: Option<String>,
    #[arg(long)]
    pub parsable: bool,
    #[arg(long, short = 'Q')]
    pub quiet: bool,
    #[arg(long, short = 'W')]
    pub wait: bool,
    #[arg(long, conflicts_with = "command")]
    pub wrap: Option<String>,
    /// The script and its arguments.
    #[arg(trailing_var_arg = true, value_name = "SCRIPT")]
    pub command: Vec<String>,
    /// The ignored options that were given.
    #[arg(skip)]
    pub without_effect: Vec<String>,
}

#[derive(Clone)]
pub struct Array {
    /// The tasks' indices, in ascending order. There is at least one.
    pub indices: Vec<u32>,
    pub step: u32,
    pub concurrency_max: Option<u32>,
}

impl Directives {
    /// Parses the `#SBATCH` lines in a script's header, then the `SBATCH_` environment variables, and then the command
    /// line. If an option is set more than once, the last value wins.
    pub fn from_script(header: &str, command_line: &[String]) -> Result<Directives, Failure> {
        let mut words = Vec::new();
        for line in lines(header) {
            let unclosed = || Failure::usage(format!("`#SBATCH{line}` has an unclosed quote"));
            words.extend(shlex::split(line).ok_or_else(unclosed)?);
        }
        for (name, option) in VARIABLES.split(' ').filter_map(|entry| entry.split_once('/')) {
            if let Ok(value) = std::env::var(format!("SBATCH_{name}")) {
                words.push(format!("--{option}={value}"));
            }
        }
        words.extend_from_slice(command_line);
        let directives = Directives::from_words(&words)?;
        // The parser takes the first word that belongs to no option for the script.
        if directives.command.len() > command_line.len() {
            return Err(Failure::usage(format!("unexpected `{}` in an #SBATCH line", directives.command[0])));
        }
        Ok(directives)
    }

    /// Parses a command line of `sbatch`.
    pub fn from_words(words: &[String]) -> Result<Directives, Failure> {
        let mut ignored = Vec::from_iter(IGNORED_OPTIONS.split(' ').map(ignored_option));
        for flag in IGNORED_FLAGS.split(' ') {
            ignored.push(ignored_option(flag).num_args(0..=1).require_equals(true));
        }
        // Slurm accepts any unambiguous abbreviation, such as `--out`.
        let parser = Directives::augment_args(Command::new("sbatch")).args(&ignored).infer_long_args(true);
        let matches = parse(parser, words)?;
        let mut directives = Directives::from_arg_matches(&matches).map_err(rejected)?;
        for name in ignored.iter().filter_map(Arg::get_long) {
            if matches.contains_id(name) {
                directives.without_effect.push(format!("--{name}"));
            }
        }
        Ok(directives)
    }

    /// Returns the script's path. A script without a path gets the name that Slurm would give it: `wrap` for `--wrap`,
    /// and `sbatch` for stdin.
    pub fn script_name(&self) -> &str {
        self.command.first().map_or(if self.wrap.is_some() { "wrap" } else { "sbatch" }, String::as_str)
    }

    /// Returns the entries of `--export`. Quotes protect a comma in a value.
    pub fn exports(&self) -> Vec<&str> {
        let mut open_quote = None;
        let is_separator = |character| {
            match (open_quote, character) {
                (None, '"' | '\'') => open_quote = Some(character),
                (Some(quote), _) if quote == character => open_quote = None,
                _ => {}
            }
            character == ',' && open_quote.is_none()
        };
        self.export.as_deref().unwrap_or("ALL").split(is_separator).collect()
    }

    /// Returns which variables the script inherits, besides those that `--export` names.
    pub fn exported(&self) -> Exported {
        if self.exports().iter().any(|item| item.eq_ignore_ascii_case("all")) { Exported::All } else { Exported::Login }
    }
}

/// Returns what follows `#SBATCH` in each line before the script's first command.
pub fn lines(header: &str) -> Vec<&str> {
    let comments = header.lines().take_while(|line| line.trim().is_empty() || line.trim().starts_with('#'));
    comments.filter_map(|line| line.strip_prefix("#SBATCH")).collect()
}

/// Parses `words`, in which the last occurrence of an option counts.
pub fn parse(parser: Command, words: &[String]) -> Result<ArgMatches, Failure> {
    let parser = parser.no_binary_name(true).disable_help_flag(true).args_override_self(true);
    parser.try_get_matches_from(words).map_err(rejected)
}

/// Converts clap's error, leaving out the usage of a command line that the user has not written.
pub fn rejected(error: clap::Error) -> Failure {
    if error.kind() == ErrorKind::UnknownArgument
        && let Some(option) = error.get(ContextKind::InvalidArg)
    {
        return Failure::usage(format!("`{option}` is not supported here"))
            .with_fix("remove it if the script works without it")
            .with_fix("Slurm's options go before the script, and those of `forge run` after the script and `--`");
    }
    let text = error.to_string();
    let first_paragraph = text.split("\n\n").next().unwrap_or_default();
    Failure::usage(first_paragraph.trim_start_matches("error: ").trim_end())
}

fn ignored_option(entry: &'static str) -> Arg {
    let (name, letter) = entry.split_once('/').unwrap_or((entry, ""));
    Arg::new(name).long(name).short(letter.chars().next())
}

/// Parses a list of `FIRST[-LAST[:STEP]]`, which may end in `%CONCURRENCY`.
fn array(text: &str) -> Result<Array, String> {
    const EXPECTED: &str = "expected indices such as 1-100, 0-90:10, 1,5,7 or 1-100%4";
    let number = |text: &str| text.parse::<u32>().map_err(|_| EXPECTED);
    let (list, concurrency) = text.split_once('%').unwrap_or((text, "0"));
    let mut indices = BTreeSet::new();
    let mut array_step = 1;
    for item in list.trim_matches(['[', ']']).split(',') {
        let (range, step) = item.split_once(':').unwrap_or((item, "1"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let range = number(first)?..=number(last)?;
        let step = number(step)?;
        if range.is_empty() || step == 0 {
            return Err(EXPECTED.into());
        }
        indices.extend(range.step_by(step as usize).take(VALUES_MAX + 1));
        if indices.len() > VALUES_MAX {
            return Err(format!("the array exceeds {VALUES_MAX} tasks; submit it in parts"));
        }
        if !list.contains(',') {
            array_step = step;
        }
    }
    let concurrency = number(concurrency)?;
    let concurrency_max = if concurrency == 0 { None } else { Some(concurrency) };
    Ok(Array { indices: Vec::from_iter(indices), step: array_step, concurrency_max })
}

/// Parses a time limit, in which a bare number means minutes and zero means no limit.
fn seconds(text: &str) -> Result<u64, &'static str> {
    let minutes = match text.parse::<u32>() {
        Ok(minutes) => u64::from(minutes),
        Err(_) if matches!(text.to_lowercase().as_str(), "unlimited" | "infinite") => 0,
        // Slurm rounds up to whole minutes.
        Err(_) => time::duration(text)?.as_secs().div_ceil(60),
    };
    Ok(if minutes == 0 { TIME_SECONDS_MAX } else { minutes.saturating_mul(60) })
}

/// Parses a size, whose units are binary, and in which a bare number means MiB.
fn mebibytes(text: &str) -> Result<u64, &'static str> {
    const EXPECTED: &str = "expected a size above zero, such as 500M or 4G";
    let digits = text.trim_end_matches(char::is_alphabetic);
    let number = u64::from(digits.parse::<u32>().map_err(|_| EXPECTED)?);
    if number == 0 {
        return Err(EXPECTED);
    }
    match text[digits.len()..].to_uppercase().as_str() {
        "K" | "KB" => Ok(number.div_ceil(1024)),
        "" | "M" | "MB" => Ok(number),
        "G" | "GB" => Ok(number << 10),
        "T" | "TB" => Ok(number << 20),
        _ => Err(EXPECTED),
    }
}

/// The GPUs of each of a job's processes.
#[derive(Clone, Debug)]
pub struct GpusPerTask {
    /// The model followed by a colon, or nothing.
    pub prefix: String,
    pub count: u64,
}

fn gpus_per_task(text: &str) -> Result<GpusPerTask, &'static str> {
    let (prefix, count) = text.split_at(text.rfind(':').map_or(0, |colon| colon + 1));
    let count = count.parse().map_err(|_| "expected a count of one model, such as 2 or a100:2")?;
    Ok(GpusPerTask { prefix: prefix.into(), count })
}

/// Parses `gpu[:MODEL][:COUNT]`, and returns it as `--gpu` takes it.
fn gpus_of_gres(text: &str) -> Result<String, &'static str> {
    match text.split_once(':').unwrap_or((text, "1")) {
        ("gpu", gpus) if !gpus.contains(',') => Ok(gpus.to_owned()),
        _ => Err("only GPUs can be reserved, as in gpu:2 or gpu:a100:2"),
    }
}
