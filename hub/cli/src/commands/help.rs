//! Keeps help pages short: the global options are listed only by `forge --help`.

use super::args::Cli;
use clap::{Arg, Command, CommandFactory};

const GLOBAL_OPTIONS: &str = "For global options such as -o json and --context, run `forge --help`.";

/// Returns the command line parser.
pub fn command() -> Command {
    let root = Cli::command();
    let globals: Vec<Arg> = root.get_arguments().filter(|argument| argument.is_global_set()).cloned().collect();
    root.mut_subcommands(|command| {
        // Clap passes a global option down only to commands that have none with its ID, so these hidden copies win.
        let is_inherited = |global: &&Arg| command.get_arguments().all(|own| own.get_id() != global.get_id());
        let hidden: Vec<Arg> = globals.iter().filter(is_inherited).map(|global| global.clone().hide(true)).collect();
        with_footer(command.args(hidden))
    })
}

/// Ends the page of each command that has no subcommands with a pointer to the global options.
fn with_footer(command: Command) -> Command {
    if command.has_subcommands() {
        return command.mut_subcommands(with_footer);
    }
    let own = command.get_after_help().map(|text| format!("{}\n\n", text.to_string().trim_end()));
    command.after_help(own.unwrap_or_default() + GLOBAL_OPTIONS)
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
        assert!(pages.len() > 100, "only {} commands were found", pages.len());
        pages
    }

    #[test]
    fn every_command_and_argument_is_described() {
        let mut missing = Vec::new();
        for (path, command) in pages() {
            missing.extend(command.get_about().is_none().then(|| path.clone()));
            let bare = command.get_arguments().filter(|argument| argument.get_help().is_none());
            missing.extend(bare.map(|argument| format!("{path} {}", argument.get_id())));
        }
        assert!(missing.is_empty(), "without a doc comment: {missing:#?}");
    }

    #[test]
    fn pages_are_short_and_only_the_first_lists_the_global_options() {
        let mut root = command().term_width(WIDTH);
        for (path, command) in pages() {
            let page = root.try_get_matches_from_mut(path.split(' ').chain(["--help"])).expect_err(&path).to_string();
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
            assert_eq!(Cli::from_arg_matches(&matches).expect(line).global.output, Format::Id, "{line}");
        }
    }

    #[test]
    fn unknown_output_format_is_a_usage_error() {
        let error = command().try_get_matches_from(["forge", "jobs", "-o", "xml"]).expect_err("format is rejected");
        assert!(error.use_stderr());
        assert_eq!(error.exit_code(), 2);
    }
}
