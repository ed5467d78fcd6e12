//! Lays out the help pages. `forge --help` groups the commands, and is the only page that lists the global options.

use super::args::Cli;
use clap::{Arg, Command, CommandFactory};

const GLOBAL_OPTIONS: &str = "For global options such as -o json and --context, run `forge --help`.";

/// The top-level commands, grouped by who needs them.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Daily work", &["run", "jobs", "logs", "cancel", "watch", "explain", "submit", "sbatch", "job"]),
    ("Capacity and data", &["usage", "dashboard", "blob", "software"]),
    ("Getting started", &["join", "dev", "demo", "doctor", "context", "completions"]),
    ("For administrators of a team", &["invite", "user", "key", "project"]),
    ("For operators of machines", &["hub", "agent", "pool", "cluster", "backup", "uninstall"]),
    ("For providers and auditors", &["provider", "payout", "ledger", "audit"]),
];

/// Everyday command lines, each with its purpose.
const EXAMPLES: [(&str, &str); 14] = [
    ("forge run --input job.sh -- bash job.sh", "run a script, and wait for it"),
    ("forge run --cpus 4 --memory 8GiB --time-limit 2h -- nproc", "reserve resources"),
    ("forge run --each i=1..9 --detach -- echo {i}", "start 9 tasks, and return at once"),
    ("forge run --input a.c --output a.out -- cc a.c", "download the file that it writes"),
    ("forge jobs --state running", "list the running jobs"),
    ("forge logs last --follow", "follow your latest job's output"),
    ("forge cancel j12", "cancel a job, by ID or name"),
    ("forge job show j12", "show its state and settings"),
    ("forge job result j12 --save out", "download its output files"),
    ("forge job result j12 -o csv", "print its table of results"),
    ("forge job retry j12 --failed", "run its failed tasks again"),
    ("forge submit monte_carlo model=pi samples=1e8", "run a built-in kind of job"),
    ("forge agent list", "list the machines"),
    ("forge hub start", "start a hub for your team"),
];

/// Returns the template of `forge --help`. Clap itself can only list all commands under one heading.
fn overview(root: &Command) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let mut page = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        page += &format!("\n{header}{heading}:{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            page += &format!("  {literal}{:<11}{literal:#}  {about}\n", command.get_name());
        }
    }
    page += &format!("\n{header}Examples:{header:#}\n");
    for (line, purpose) in EXAMPLES {
        page += &format!("  {line:<57}  {purpose}\n");
    }
    page + &format!("\n{header}Global options:{header:#}\n{{options}}")
}

/// Returns the command line parser.
pub fn command() -> Command {
    let root = super::stability::mark(Cli::command());
    let globals: Vec<Arg> = root.get_arguments().filter(|argument| argument.is_global_set()).cloned().collect();
    let template = overview(&root);
    root.help_template(template).mut_subcommands(|command| {
        // Keep the global options off each subcommand's help page by giving it hidden copies of them. Clap passes a
        // global option down only to commands that have none with its ID, so the copies take their place.
        let is_inherited = |global: &&Arg| command.get_arguments().all(|own| own.get_id() != global.get_id());
        let hidden: Vec<Arg> = globals.iter().filter(is_inherited).map(|global| global.clone().hide(true)).collect();
        with_footer(command.args(hidden))
    })
}

/// Ends the page of each command that has no subcommands with a pointer to the global options.
fn with_footer(mut command: Command) -> Command {
    if command.has_subcommands() {
        return command.mut_subcommands(with_footer);
    }
    if let Some(text) = command.get_after_long_help().cloned() {
        command = command.after_long_help(format!("{text}\n\n{GLOBAL_OPTIONS}"));
    }
    let existing_footer = command.get_after_help().map(|text| format!("{}\n\n", text.to_string().trim_end()));
    command.after_help(existing_footer.unwrap_or_default() + GLOBAL_OPTIONS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::output::Format;
    use clap::FromArgMatches;

    /// The width at which clap wraps help.
    const WIDTH: usize = 100;
    const PAGE_LINES_MAX: usize = 110;

    /// Returns every command with its path, such as `forge job show`.
    fn pages() -> Vec<(String, Command)> {
        let mut root = command();
        root.build();
        let mut pending = vec![("forge".to_owned(), root)];
        let mut pages = Vec::new();
        while let Some((path, command)) = pending.pop() {
            let verbs = command.get_subcommands().filter(|verb| verb.get_name() != "help" && !verb.is_hide_set());
            pending.extend(verbs.map(|verb| (format!("{path} {}", verb.get_name()), verb.clone())));
            pages.push((path, command));
        }
        assert!(pages.len() > 50, "only {} commands were found", pages.len());
        pages
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let root = command();
        let mut names: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.into_iter().flat_map(|(_, names)| names).copied().collect();
        names.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, names);
    }

    #[test]
    fn examples_of_the_overview_parse() {
        for (line, _) in EXAMPLES {
            command().try_get_matches_from(line.split(' ')).expect(line);
        }
    }

    #[test]
    fn short_help_of_run_fits_on_one_screen_and_long_help_has_the_rest() {
        let page = |flag: &str| {
            command().term_width(80).try_get_matches_from(["forge", "run", flag]).expect_err("help").to_string()
        };
        let short = page("-h");
        assert!(short.lines().count() <= 24 && short.contains("--memory <"), "{short}");
        assert!(short.contains("--name <"), "{short}");
        assert!(page("--help").contains("--checkpoint <"));
    }

    #[test]
    fn every_command_and_argument_is_described() {
        let mut missing = Vec::new();
        for (path, command) in pages() {
            if command.get_about().is_none() {
                missing.push(path.clone());
            }
            let bare = command.get_arguments().filter(|argument| argument.get_help().is_none());
            missing.extend(bare.map(|argument| format!("{path} {}", argument.get_id())));
        }
        assert!(missing.is_empty(), "without a doc comment: {missing:#?}");
    }

    #[test]
    fn pages_are_short_and_only_the_first_lists_the_global_options() {
        let mut root = command().term_width(WIDTH);
        for (path, command) in pages() {
            let page = root.try_get_matches_from_mut(path.split(' ').chain(["-h"])).expect_err(&path).to_string();
            assert_eq!(page.contains("--in-project <"), path == "forge", "{page}");
            assert!(page.lines().count() <= PAGE_LINES_MAX, "{page}");
            assert!(command.has_subcommands() || page.trim_end().ends_with(GLOBAL_OPTIONS), "{page}");
        }
    }

    #[test]
    fn clap_prints_help_as_it_was_written() {
        for (path, command) in pages() {
            let texts =
                command.get_arguments().map(Arg::get_help).chain([command.get_about(), command.get_after_help()]);
            for text in texts.flatten().map(ToString::to_string) {
                assert!(!text.contains("{n}"), "clap replaces `{{n}}` with a newline in `{path} --help`: {text}");
            }
            let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let wrapped = examples.lines().find(|line| line.chars().count() > WIDTH);
            assert_eq!(wrapped, None, "clap wraps this line of `{path} --help`");
        }
    }

    #[test]
    fn hidden_global_options_are_accepted_at_every_level() {
        for line in
            ["forge -o id job show j1", "forge job -o id show j1", "forge job show j1 -o id", "forge run -o id -- x"]
        {
            let matches = command().try_get_matches_from(line.split(' ')).expect(line);
            assert_eq!(Cli::from_arg_matches(&matches).expect(line).global.format, Format::Id, "{line}");
        }
    }

    #[test]
    fn unknown_output_format_is_a_usage_error() {
        let error = command().try_get_matches_from(["forge", "jobs", "-o", "xml"]).expect_err("format is rejected");
        assert!(error.use_stderr());
        assert_eq!(error.exit_code(), 2);
    }
}
