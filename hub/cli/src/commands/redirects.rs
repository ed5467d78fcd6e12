//! Points from a command or flag that does not exist to the one that the user probably wants.

use clap::Command;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

/// Commands that users know from Slurm and other tools, each with its counterpart.
const COMMANDS: &[(&[&str], &str)] = &[
    (&["sbatch", "qsub", "bsub"], "forge run --detach --input job.sh -- bash job.sh"),
    (&["srun", "exec"], "forge run -- COMMAND"),
    (&["squeue", "qstat", "queue", "status", "list", "ls", "ps"], "forge jobs"),
    (&["scancel", "qdel", "kill", "stop"], "forge cancel JOB"),
    (&["sinfo", "nodes", "machines", "agents"], "forge agent list"),
    (&["sinfo", "sshare", "sreport"], "forge usage"),
    (&["sacct", "history"], "forge jobs --since 7d"),
    (&["sacct", "scontrol", "sstat", "seff", "status", "info"], "forge job show JOB"),
    (&["scontrol", "update"], "forge job set JOB --time-limit 2h"),
    (&["log", "tail", "cat"], "forge logs JOB"),
    (&["download", "results"], "forge job result JOB --save DIR"),
    (&["plan"], "forge submit KIND --dry-run"),
];

/// Flags of `sbatch`, each with its counterpart in `forge run`.
const FLAGS: &[(&[&str], &str)] = &[
    (&["--array", "-a"], "forge run --each i=1..100 -- COMMAND {i}"),
    (&["--time", "--time-limit", "-t"], "forge run --time-limit 01:00:00 -- COMMAND"),
    (&["--cpus-per-task", "--ntasks", "--cores", "-c", "-n"], "forge run --cpus 4 -- COMMAND"),
    (&["--mem-per-cpu"], "forge run --memory 4GiB -- COMMAND"),
    (&["--gres", "--gpus-per-task", "-G"], "forge run --gpu 1 -- COMMAND"),
    (&["--job-name", "-J"], "forge run --name NAME -- COMMAND"),
    (&["--dependency"], "forge run --after JOB -- COMMAND"),
    (&["--export"], "forge run --env NAME=VALUE -- COMMAND"),
    (&["--wrap"], "forge run -- sh -c SCRIPT"),
];

/// Replaces clap's guesses, which go by spelling, if the unknown word among `words` has a known counterpart.
pub fn with_tips(mut error: Error, root: &Command, words: &[String]) -> Error {
    let unknown = error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg));
    let unknown = unknown.map(ToString::to_string).unwrap_or_default();
    let tips = match (error.kind(), command_path(root, words, &unknown).as_slice()) {
        (ErrorKind::InvalidSubcommand, [] | ["job"]) => {
            [look_up(COMMANDS, &unknown), namesakes(root, &unknown)].concat()
        }
        (ErrorKind::UnknownArgument, ["run" | "submit"] | ["job", "retry"]) if unknown == "--wait" => {
            vec!["this command waits unless you pass `--detach`".to_owned()]
        }
        (ErrorKind::UnknownArgument, ["run"]) if !unknown.starts_with('-') => {
            vec![format!("put `--` before the program: `forge run [OPTIONS] -- {unknown}`")]
        }
        (ErrorKind::UnknownArgument, ["run" | "submit"]) => look_up(FLAGS, &unknown),
        _ => Vec::new(),
    };
    if !tips.is_empty() {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips.into_iter().map(Into::into).collect()));
    }
    error
}

/// Returns the names of the subcommands that precede the unknown word.
fn command_path<'a>(mut command: &'a Command, words: &[String], unknown: &str) -> Vec<&'a str> {
    let mut path = Vec::new();
    for word in words.iter().take_while(|word| word.as_str() != unknown) {
        if let Some(inner) = command.find_subcommand(word) {
            path.push(inner.get_name());
            command = inner;
        }
    }
    path
}

fn look_up(table: &[(&[&str], &str)], word: &str) -> Vec<String> {
    let rows = table.iter().filter(|(words, _)| words.contains(&word));
    rows.map(|(_, line)| format!("try `{line}`")).collect()
}

/// Returns a tip for each command of `forge` or `forge job` that is named `word`, or has a flag of that name.
fn namesakes(root: &Command, word: &str) -> Vec<String> {
    let job = root.find_subcommand("job").expect("`forge job` exists");
    let mut commands = Vec::new();
    let mut flags = Vec::new();
    for (prefix, parent) in [("forge", root), ("forge job", job)] {
        for command in parent.get_subcommands() {
            let name = command.get_name();
            if name == word {
                commands.push(format!("try `{prefix} {name}`"));
            } else if command.get_arguments().any(|flag| !flag.is_global_set() && flag.get_long() == Some(word)) {
                flags.push(format!("try `{prefix} {name} --{word}`"));
            }
        }
    }
    if commands.is_empty() { flags } else { commands }
}

#[cfg(test)]
mod tests {
    use super::{COMMANDS, FLAGS, with_tips};
    use crate::commands::help::command;

    #[test]
    fn every_suggested_line_parses() {
        for (_, line) in COMMANDS.iter().chain(FLAGS) {
            command().try_get_matches_from(line.split(' ')).expect(line);
        }
    }

    #[test]
    fn wrong_guesses_lead_to_the_right_command() {
        for (line, expected) in [
            ("job logs last", "`forge logs`"),
            ("job list", "`forge jobs`"),
            ("-o json retry last", "`forge job retry`"),
            ("job plot last", "`forge job result --plot`"),
            ("squeue -u anna", "`forge jobs`"),
            ("run --array=1-9 -- true", "--each i="),
            ("run -c 4 -- true", "--cpus 4"),
            ("run hostname", "-- hostname"),
            ("submit null --wait", "--detach"),
            ("submit job.sh", "forge run --input job.sh -- bash job.sh"),
        ] {
            let words: Vec<String> = line.split(' ').map(String::from).collect();
            let error = command().no_binary_name(true).try_get_matches_from(&words).expect_err(line);
            let message = with_tips(error, &command(), &words).to_string();
            assert!(message.contains(expected), "{line}: {message}");
        }
    }
}
