//! Points from a command or flag that does not exist to the one that the user probably wants.

use clap::Command;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

/// Commands that users know from Slurm and other tools, each with its counterpart.
const COMMANDS: &[(&[&str], &str)] = &[
    (&["qsub", "bsub"], "forge run --detach --input job.sh -- bash job.sh"),
    (&["srun", "exec"], "forge run -- COMMAND"),
    (&["squeue", "qstat", "queue", "status", "list", "ls", "ps"], "forge jobs"),
    (&["scancel", "qdel", "kill", "stop"], "forge cancel JOB"),
    (&["sinfo", "nodes", "machines", "agents"], "forge agent list"),
    (&["sinfo", "sshare", "sreport"], "forge usage"),
    (&["sacct", "history"], "forge jobs --since 7d"),
    (&["sacct", "scontrol", "sstat", "seff", "status", "info"], "forge job show JOB"),
    (&["scontrol", "update"], "forge job set JOB --time-limit 2h"),
    (&["hold", "suspend", "qhold"], "forge job pause JOB"),
    (&["release", "unpause", "qrls"], "forge job resume JOB"),
    (&["requeue", "rerun", "resubmit"], "forge job retry JOB"),
    (&["log", "tail", "cat"], "forge logs JOB"),
    (&["download", "results"], "forge job result JOB --save DIR"),
    (&["plan"], "forge submit KIND --dry-run"),
];

/// What Slurm and Kubernetes call taking a machine out of service and back, each with its counterpart.
const AGENT_COMMANDS: &[(&[&str], &str)] = &[
    (&["pause", "stop", "disable", "cordon"], "forge agent drain AGENT"),
    (&["resume", "undrain", "enable", "uncordon"], "forge agent drain --disable AGENT"),
];

/// Flags with which `squeue` and `scancel` select jobs, each with its counterpart in `forge jobs` and `forge cancel`.
const FILTERS: &[(&[&str], &str)] = &[
    (&["--user", "-u"], "--owner NAME"),
    (&["--me", "--mine", "--all"], "--owner self"),
    (&["--states", "-t"], "--state running"),
    (&["--jobname", "-n"], "--name NAME"),
];

/// Commands that cannot be undone. A similar spelling is no reason to suggest one.
const IRREVERSIBLE: [&str; 4] = ["delete", "remove", "revoke", "prune"];

/// Flags of `sbatch`, each with its counterpart in `forge run`.
const FLAGS: &[(&[&str], &str)] = &[
    (&["--array", "-a"], "forge sbatch --array=1-100 job.sh"),
    (&["--array", "-a"], "forge run --each i=1..100 -- COMMAND {i}"),
    (&["--time", "--time-limit", "-t"], "forge run --time-limit 01:00:00 -- COMMAND"),
    (&["--cpus-per-task", "--ntasks", "--cores", "-c", "-n"], "forge run --cpus 4 -- COMMAND"),
    (&["--mem-per-cpu"], "forge run --memory 4GiB -- COMMAND"),
    (&["--gres", "--gpus-per-task", "-G", "--partition", "-p"], "forge run --gpu 1 -- COMMAND"),
    (&["--partition", "-p"], "forge run --region NAME -- COMMAND"),
    (&["--job-name", "-J"], "forge run --name NAME -- COMMAND"),
    (&["--dependency"], "forge run --after JOB -- COMMAND"),
    (&["--export"], "forge run --env NAME=VALUE -- COMMAND"),
    (&["--wrap"], "forge run -- sh -c SCRIPT"),
];

/// Replaces clap's guesses, which go by spelling, if the unknown word among `words` has a known counterpart.
pub fn with_tips(mut error: Error, root: &Command, words: &[String]) -> Error {
    let unknown = error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg));
    let unknown = unknown.map(ToString::to_string).unwrap_or_default();
    let path = command_path(root, words, &unknown);
    let tips = match (error.kind(), path.as_slice()) {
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
        (ErrorKind::UnknownArgument, [command @ ("jobs" | "cancel")]) => {
            counterparts(FILTERS, &unknown).iter().map(|filter| format!("try `forge {command} {filter}`")).collect()
        }
        (ErrorKind::InvalidSubcommand, ["agent"]) => look_up(AGENT_COMMANDS, &unknown),
        _ => Vec::new(),
    };
    drop_misleading_guesses(&mut error, &path);
    if !tips.is_empty() {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips.into_iter().map(Into::into).collect()));
    }
    error
}

/// Removes clap's suggestions of irreversible commands, and its advice to pass an unknown flag as a value after `--`,
/// which would make the flag the name of a job or a program.
fn drop_misleading_guesses(error: &mut Error, path: &[&str]) {
    if let Some(ContextValue::Strings(mut names)) = error.remove(ContextKind::SuggestedSubcommand) {
        names.retain(|name| !IRREVERSIBLE.contains(&name.as_str()));
        if !names.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
        }
    }
    // For a pool the advice is right: the flags after `--` go to its engine, as in `-- --partition=short`.
    if path.first() == Some(&"pool") {
        return;
    }
    if let Some(ContextValue::StyledStrs(mut tips)) = error.remove(ContextKind::Suggested) {
        tips.retain(|tip| !tip.to_string().contains("as a value"));
        if !tips.is_empty() {
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
        }
    }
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

fn counterparts<'a>(table: &[(&[&str], &'a str)], word: &str) -> Vec<&'a str> {
    let rows = table.iter().filter(|(words, _)| words.contains(&word));
    rows.map(|(_, line)| *line).collect()
}

fn look_up(table: &[(&[&str], &str)], word: &str) -> Vec<String> {
    counterparts(table, word).iter().map(|line| format!("try `{line}`")).collect()
}

/// Returns a tip for each top-level or job command named `word`. If there is none, returns one for each such command
/// that has a flag of that name.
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
    use super::{AGENT_COMMANDS, COMMANDS, FILTERS, FLAGS, with_tips};
    use crate::commands::help::command;

    fn error_message(line: &str) -> String {
        let words: Vec<String> = line.split(' ').map(String::from).collect();
        let error = command().no_binary_name(true).try_get_matches_from(&words).expect_err(line);
        with_tips(error, &command(), &words).to_string()
    }

    #[test]
    fn misleading_guesses_are_dropped() {
        for (line, guess) in [("agent remote a1", "remove"), ("logs --zzz", "-- --zzz"), ("run -Z", "-- -Z")] {
            let message = error_message(line);
            assert!(!message.contains(guess), "{line}: {message}");
        }
    }

    #[test]
    fn every_suggested_line_parses() {
        for (_, line) in COMMANDS.iter().chain(AGENT_COMMANDS).chain(FLAGS) {
            command().try_get_matches_from(line.split(' ')).expect(line);
        }
        for (_, filter) in FILTERS {
            for name in ["jobs", "cancel"] {
                command().try_get_matches_from(["forge", name].into_iter().chain(filter.split(' '))).expect(filter);
            }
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
            ("run -p gpu", "--gpu 1"),
            ("jobs -u anna", "`forge jobs --owner NAME`"),
            ("jobs --me", "`forge jobs --owner self`"),
            ("cancel --all", "`forge cancel --owner self`"),
            ("job hold j1", "`forge job pause JOB`"),
            ("agent resume a1", "drain --disable"),
            ("agent drian a1", "'drain'"),
            ("pool run slurm --qos=short", "-- --qos"),
        ] {
            let message = error_message(line);
            assert!(message.contains(expected), "{line}: {message}");
        }
    }
}
