//! Says which commands and flags are stable, and marks the others in their help.

use clap::{Arg, Command};

/// The suffix of the description of a command or flag that may change in any release.
pub const UNSTABLE: &str = " (unstable)";

/// The stable commands and groups: running jobs, reading results, operating nodes and agents, and auditing exports.
pub const STABLE_COMMANDS: &[&str] = &[
    "run",
    "submit",
    "jobs",
    "logs",
    "cancel",
    "watch",
    "job show",
    "job wait",
    "job result",
    "job close",
    "job set",
    "job pause",
    "job resume",
    "job retry",
    "job delete",
    "blob",
    "join",
    "context",
    "invite",
    "hub",
    "agent",
    "uninstall",
    "cluster",
    "backup",
    "audit export",
    "audit follow",
    "audit prune",
    "audit verify",
];

/// The unstable flags of stable commands.
pub const UNSTABLE_FLAGS: &[&str] = &["by-job", "plot", "settings", "summary", "verification"];

/// Appends [`UNSTABLE`] to the description of each command and flag below `root` that is not stable.
pub fn mark(root: Command) -> Command {
    root.mut_subcommands(|command| mark_command(command, ""))
}

/// Labels the unstable ones among a command, its subcommands and their flags in the help. `prefix` is the path of the
/// parent command followed by a space, or empty.
fn mark_command(command: Command, prefix: &str) -> Command {
    let path = format!("{prefix}{} ", command.get_name());
    let command = command.mut_subcommands(|inner| mark_command(inner, &path));
    // A command counts as stable if it is listed, is below a listed command, or has a listed command below it. Then
    // only its flags may need the label.
    let mut stable_paths = STABLE_COMMANDS.iter().map(|stable| format!("{stable} "));
    if stable_paths.any(|stable| path.starts_with(&stable) || stable.starts_with(&path)) {
        return command.mut_args(mark_flag);
    }
    let about = command.get_about().cloned().unwrap_or_default();
    command.about(format!("{about}{UNSTABLE}"))
}

fn mark_flag(flag: Arg) -> Arg {
    if !flag.get_long().is_some_and(|name| UNSTABLE_FLAGS.contains(&name)) {
        return flag;
    }
    let help = flag.get_help().cloned().unwrap_or_default();
    flag.help(format!("{help}{UNSTABLE}"))
}
