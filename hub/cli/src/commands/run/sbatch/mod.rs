//! `forge sbatch`: reads a Slurm script, and translates it into a command line of `forge run`.

mod directives;
#[cfg(test)]
mod tests;
mod translate;

use super::RunOptions;
use super::inputs::{Inputs, Source, relative};
use crate::terminal::fail::Failure;
use crate::terminal::output::{self, Format, shell_word};
use clap::{Args, Command, FromArgMatches};
use directives::Directives;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// How much of the start of a script is read. Directives come before its first command.
const HEADER_BYTES_MAX: u64 = 64 << 10;
/// The path at which tasks see a script that is outside the current folder.
const OUTSIDE_SCRIPT: &str = ".forge-script";

const HELP: &str = "Examples:
  forge sbatch job.sh
  forge sbatch --array=3,7 --mem=8G job.sh     override its #SBATCH lines
  forge sbatch job.sh -- --conda samtools      add options of `forge run`

Each task runs in a copy of the current folder. The command waits, and brings back what they wrote.";

#[derive(Args)]
#[command(after_help = HELP)]
#[command(override_usage = "forge sbatch [SBATCH_OPTION]... SCRIPT [ARGUMENT]... [-- RUN_OPTION...]")]
pub struct Sbatch {
    /// The script and its arguments, after any of Slurm's options
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "SCRIPT")]
    words: Vec<String>,
}

impl Sbatch {
    /// Returns the equivalent options of `forge run`, and says which directives have no effect.
    pub fn to_run(&self, format: Format) -> Result<RunOptions, Failure> {
        let mut parts = self.words.splitn(2, |word| word == "--");
        let sbatch_words = parts.next().unwrap_or_default();
        let run_words = parts.next().unwrap_or_default();

        let script = Directives::from_words(sbatch_words)?.command.remove(0);
        let header = read_header(Path::new(&script));
        let header = header.map_err(|error| Failure::usage(format!("cannot read `{script}`: {error}")))?;
        let directives = Directives::from_script(&header, sbatch_words)?;
        let task_path = translate::within_folder(&script).unwrap_or_else(|| OUTSIDE_SCRIPT.to_owned());

        let mut line = vec!["--workdir=.".to_owned(), format!("--input={script}={task_path}")];
        line.extend(translate::options(&directives)?);
        line.extend_from_slice(run_words);
        line.push("--".to_owned());
        line.extend(translate::command(&header, &task_path, &directives.command[1..])?);
        let parser = RunOptions::augment_args(Command::new("run"));
        let matches = directives::parse(parser, &line)?;
        let mut options = RunOptions::from_arg_matches(&matches).map_err(directives::rejected)?;

        // Every file is compared, and a script's log usually has times in it.
        if options.is_verified() {
            translate::omit_log_files(&mut options.env);
            output::note(format, "a verified script writes no log files; `forge logs` shows what it prints");
        }
        if !directives.without_effect.is_empty() {
            let list = directives.without_effect.join(", ");
            output::note(format, &format!("these directives have no effect here: {list}"));
        }
        Ok(options)
    }
}

/// Returns a warning if the command of `forge run` names a Slurm script, unless it also sets Slurm's variables.
pub fn warning(options: &RunOptions, inputs: &Inputs) -> Option<String> {
    if options.env.iter().any(|variable| variable.starts_with("SLURM_")) {
        return None;
    }
    options.command.iter().find_map(|word| {
        let input = inputs.files.get(&relative(word)?)?;
        let Source::File(path) = &input.source else { return None };
        // Skip a file that cannot be read. The upload will report the error.
        let header = read_header(path).ok()?;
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

fn read_header(path: &Path) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(HEADER_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
