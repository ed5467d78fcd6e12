//! Checks the command line as a whole: the meanings of its flags, and its stable part.

use crate::commands::args::Cli;
use crate::commands::stability::{self, STABLE_COMMANDS, UNSTABLE, UNSTABLE_FLAGS};
use clap::builder::StyledStr;
use clap::{Arg, Command, CommandFactory, Parser};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const MEANINGS: &str = include_str!("flag_meanings.txt");

/// Returns every command and group by its path, such as `forge job show`.
fn tree(root: Command) -> BTreeMap<String, Command> {
    let mut root = stability::mark(root);
    root.build();
    let mut pending = vec![("forge".to_owned(), root)];
    let mut tree = BTreeMap::new();
    while let Some((path, command)) = pending.pop() {
        let verbs = command.get_subcommands().filter(|verb| verb.get_name() != "help");
        pending.extend(verbs.map(|verb| (format!("{path} {}", verb.get_name()), verb.clone())));
        tree.insert(path, command);
    }
    tree
}

/// Returns a command's arguments, other than `--help` and those that it inherits from the root.
fn own_arguments(command: &Command) -> Vec<&Arg> {
    let is_root = command.get_name() == "forge";
    let is_own = |argument: &&Arg| argument.get_long() != Some("help") && (is_root || !argument.is_global_set());
    command.get_arguments().filter(is_own).collect()
}

/// Returns the placeholder of an argument's value, or `-` if it takes none.
fn value_name(argument: &Arg) -> String {
    if !argument.get_num_args().is_some_and(|count| count.takes_values()) {
        return "-".into();
    }
    let names = argument.get_value_names().into_iter().flatten();
    Vec::from_iter(names.map(ToString::to_string)).join(" ")
}

/// Returns a flag's full description in lower case, without the default and the mark of instability.
fn description(flag: &Arg) -> String {
    let help = flag.get_long_help().or(flag.get_help()).map(ToString::to_string).unwrap_or_default();
    help.trim_end_matches(UNSTABLE).split(" [default").next().unwrap_or_default().to_lowercase()
}

/// Returns whether a flag takes the value, and has one of the words, that `flag_meanings.txt` records for its name.
fn has_recorded_meaning(flag: &Arg) -> bool {
    let mut rows = MEANINGS.lines().map(|line| Vec::from_iter(line.split(" | ")));
    let Some(row) = rows.find(|row| Some(row[0]) == flag.get_long()) else { return false };
    let [_, values, words, _] = row[..] else { panic!("expected four columns: {row:?}") };
    values.split(", ").any(|value| value == value_name(flag))
        && words.split(", ").any(|word| description(flag).contains(word))
}

/// Returns the uses of flags that differ from another use of the same flag, and from its recorded meaning.
fn ambiguous_flags(root: Command) -> Vec<String> {
    let tree = tree(root);
    let mut uses: BTreeMap<&str, Vec<(&String, &Arg)>> = BTreeMap::new();
    let mut letters: BTreeMap<char, BTreeSet<Option<&str>>> = BTreeMap::new();
    for (path, command) in &tree {
        for flag in own_arguments(command) {
            if let Some(name) = flag.get_long() {
                uses.entry(name).or_default().push((path, flag));
            }
            if let Some(letter) = flag.get_short() {
                letters.entry(letter).or_default().insert(flag.get_long());
            }
        }
    }
    letters.retain(|_, names| names.len() > 1);
    let mut ambiguous = Vec::from_iter(letters.iter().map(|(letter, names)| format!("-{letter} stands for {names:?}")));
    for (name, uses) in uses {
        let variants = BTreeSet::from_iter(uses.iter().map(|(_, flag)| (value_name(flag), description(flag))));
        for (path, flag) in uses {
            if variants.len() > 1 && !has_recorded_meaning(flag) {
                ambiguous.push(format!("{path} --{name} {}: {}", value_name(flag), description(flag)));
            }
        }
    }
    ambiguous
}

#[test]
fn no_flag_has_two_meanings() {
    let ambiguous = ambiguous_flags(Cli::command());
    assert!(ambiguous.is_empty(), "rename these flags, or record their meaning in flag_meanings.txt: {ambiguous:#?}");
}

#[test]
fn second_meaning_of_a_flag_is_found() {
    let flag = |name: &'static str, value: &'static str, help: &'static str| {
        Arg::new(name).long(name).value_name(value).help(help)
    };
    let planted = [
        (flag("output", "FORMAT", "Output format"), "forge planted --output"),
        (flag("until", "INDEX", "Stop before this event"), "forge planted --until"),
        (flag("timeout", "DURATION", "How long a task may run"), "forge planted --timeout"),
        (flag("filter", "TEXT", "Filter").short('f'), "-f stands for"),
    ];
    for (flag, expected) in planted {
        let found = ambiguous_flags(Cli::command().subcommand(Command::new("planted").arg(flag)));
        assert!(found.iter().any(|line| line.starts_with(expected)), "{expected}: {found:#?}");
    }
}

/// Describes what a script relies on when it passes an argument.
fn signature(argument: &Arg) -> String {
    let mut words = vec![argument.to_string()];
    words.extend(argument.get_short().map(|letter| format!("-{letter}")));
    words.extend(argument.get_all_aliases().into_iter().flatten().map(|alias| format!("--{alias}")));
    if argument.is_required_set() {
        words.push("required".to_owned());
    }
    words.extend(argument.get_env().map(|name| format!("env={}", name.to_string_lossy())));
    if value_name(argument) != "-" {
        words.extend(argument.get_default_values().iter().map(|value| format!("default={}", value.to_string_lossy())));
        words.extend(argument.get_possible_values().iter().map(|value| format!("value={}", value.get_name())));
    }
    words.join(" ")
}

#[test]
fn stable_commands_match_their_snapshot() {
    let is_stable = |help: Option<&StyledStr>| !help.is_some_and(|help| help.to_string().ends_with(UNSTABLE));
    let mut current = String::new();
    for (path, command) in tree(Cli::command()).iter().filter(|(_, command)| is_stable(command.get_about())) {
        let mut arguments = own_arguments(command);
        arguments
            .retain(|argument| is_stable(argument.get_help()) && (argument.is_positional() || !argument.is_hide_set()));
        arguments.sort_by(|one, other| one.get_long().cmp(&other.get_long()));
        current += &format!("{path}\n");
        for argument in arguments {
            current += &format!("  {}\n", signature(argument));
        }
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/stable_commands.txt");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&file, &current).expect("failed to write the snapshot");
    }
    let known = std::fs::read_to_string(&file).expect("failed to read the snapshot");
    let differing = known.lines().zip(current.lines()).find(|(known, current)| known != current);
    assert!(known == current, "a stable command has changed; if that is intended, set UPDATE_GOLDEN=1: {differing:?}");
}

#[test]
fn stability_is_declared_only_for_what_exists() {
    let tree = tree(Cli::command());
    for path in STABLE_COMMANDS {
        assert!(tree.contains_key(&format!("forge {path}")), "{path}");
    }
    for name in UNSTABLE_FLAGS {
        assert!(tree.values().flat_map(own_arguments).any(|flag| flag.get_long() == Some(*name)), "{name}");
    }
}

#[test]
fn commands_with_several_modes_accept_one_at_a_time() {
    let cases = [
        ("invite lisa --admin", "invite lisa --node"),
        ("invite --provider --reusable", "invite --agent --reusable"),
        ("invite -o json list", "invite"),
        ("agent enrol --replace-key", "agent enrol TOKEN"),
        ("agent show --data d", "agent show a1 --data d"),
        ("cluster set --leader n2", "cluster set"),
        ("key create --data d", "key create ci --data d"),
        ("uninstall hub", "uninstall pool"),
    ];
    let parses = |line: &str| Cli::try_parse_from(std::iter::once("forge").chain(line.split(' '))).is_ok();
    for (valid, invalid) in cases {
        assert!(parses(valid), "{valid}");
        assert!(!parses(invalid), "{invalid}");
    }
}
