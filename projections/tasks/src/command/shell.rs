//! Finds the placeholders that a shell would read as part of its script, as in `sh -c 'cat {file}'`.
//!
//! A placeholder is replaced before the shell starts, so the shell cannot tell a value from code. The file name
//! `run 2.txt` would become two arguments, and `$(reboot).txt` a command. Quoting the value for the user would change
//! what a working script does, so a job with such a value is rejected instead. Which characters are harmful depends on
//! the [`Quoting`] around the placeholder: `sh -c 'cat "{file}"'` is fine for `run 2.txt`.

use super::template::{Part, Source, Template};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

const SHELLS: [&str; 10] = ["ash", "bash", "csh", "dash", "fish", "ksh", "mksh", "sh", "tcsh", "zsh"];

/// How a shell reads the text at some point of its script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Quoting {
    None,
    Single,
    Double,
    Comment,
}

impl Quoting {
    /// Returns the first character of a value that the shell would not pass on as text.
    pub fn interpreted(self, value: &str) -> Option<char> {
        let special = match self {
            Quoting::None if value.starts_with(['#', '~']) => return value.chars().next(),
            Quoting::None => " \t\n|&;<>()$`\\\"'*?[{",
            Quoting::Single => "'",
            Quoting::Double => "$`\\\"",
            Quoting::Comment => "\n",
        };
        value.chars().find(|character| special.contains(*character))
    }
}

/// Returns the positions of the arguments that are the script of a shell. The shell need not be the first argument, as
/// in `timeout 10 bash -ec SCRIPT`.
pub(super) fn script_positions(argv: &[String]) -> impl Iterator<Item = usize> {
    let is_shell = |word: &str| word.rsplit('/').next().is_some_and(|name| SHELLS.contains(&name));
    (0..argv.len()).filter(move |at| is_shell(&argv[*at])).filter_map(|at| script_after(argv, at))
}

/// Returns the position of the first argument after a shell's options, if `-c` is among those.
fn script_after(argv: &[String], shell: usize) -> Option<usize> {
    let mut has_script = false;
    let mut at = shell + 1;
    while argv.get(at)?.starts_with(['-', '+']) {
        let option = &argv[at];
        let is_short = !option.starts_with("--");
        has_script |= is_short && option.contains('c');
        let takes_value = is_short && option.contains(['o', 'O']) || option == "--rcfile" || option == "--init-file";
        at += if takes_value { 2 } else { 1 };
    }
    has_script.then_some(at)
}

/// A placeholder for a parameter in a shell's script.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Exposed<'a> {
    pub parameter: usize,
    pub part: &'a Part,
    pub quoting: Quoting,
}

/// Returns the distinct placeholders for parameters in a script. A script that is nothing but one placeholder has none,
/// because its values are meant to be commands.
pub(super) fn exposed(script: &Template) -> Vec<Exposed<'_>> {
    let is_blank = |part: &&Part| matches!(part, Part::Text(text) if text.trim().is_empty());
    let mut found = Vec::new();
    if script.0.iter().filter(|part| !is_blank(part)).count() == 1 {
        return found;
    }
    let mut scanner = Scanner { open: vec![Quoting::None], previous: ' ', is_lost: false };
    for part in &script.0 {
        if let Part::Text(text) = part {
            scanner.read(text);
            continue;
        }
        scanner.previous = '_';
        if let Part::Placeholder(Source::Parameter(parameter), _) = *part {
            let exposed = Exposed { parameter, part, quoting: scanner.quoting() };
            if !found.contains(&exposed) {
                found.push(exposed);
            }
        }
    }
    found
}

/// Follows the quotes of a script.
struct Scanner {
    /// The quotes and parentheses that have not been closed, innermost last.
    open: Vec<Quoting>,
    previous: char,
    /// Whether the script has used syntax with rules of its own, such as a here-document. The rest of the script then
    /// counts as unquoted, which allows the fewest characters.
    is_lost: bool,
}

impl Scanner {
    fn quoting(&self) -> Quoting {
        self.open.last().copied().filter(|_| !self.is_lost).unwrap_or(Quoting::None)
    }

    fn read(&mut self, text: &str) {
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            match (self.quoting(), self.previous, character) {
                (Quoting::Single, _, '\'') | (Quoting::Double, _, '"') | (Quoting::Comment, _, '\n') => {
                    self.open.pop();
                }
                (Quoting::Single | Quoting::Comment, ..) => {}
                (_, _, '\\') => {
                    characters.next();
                }
                (_, _, '`') | (Quoting::None, '<', '<') | (Quoting::None, '$', '\'') => self.is_lost = true,
                // Each pattern of a `case` ends with a `)`, which must not be taken for the end of a `"$(`.
                (Quoting::None, _, 'c') if self.open.len() > 1 && characters.as_str().starts_with("ase ") => {
                    self.is_lost = true;
                }
                (Quoting::Double, '$', '(') | (Quoting::None, _, '(') => self.open.push(Quoting::None),
                (Quoting::None, _, ')') => {
                    self.open.pop();
                }
                (Quoting::None, _, '\'') => self.open.push(Quoting::Single),
                (Quoting::None, _, '"') => self.open.push(Quoting::Double),
                (Quoting::None, ' ' | '\t' | '\n' | ';', '#') => self.open.push(Quoting::Comment),
                _ => {}
            }
            self.previous = character;
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::command::{Axis, Spec, validate};
    use alloc::string::String;
    use alloc::vec;

    /// Returns why a command is rejected if one of the values of `{f}` is `value`.
    fn rejection(argv: &[&str], value: &str) -> Option<String> {
        let each = vec![Axis::Values { name: "f".into(), values: vec!["plain".into(), value.into()] }];
        let spec = Spec { argv: argv.iter().copied().map(String::from).collect(), each, ..Spec::default() };
        validate(&spec, &[], &[]).err().map(|faults| faults[0].detail.clone())
    }

    #[test]
    fn value_is_rejected_exactly_where_the_shell_would_interpret_it() {
        let values = ["a-1.5_x/y=z,é:%+@", "run 2", "$(id)", "it's", "say \"hi\"", "*.txt", "~/a", "a~#"];
        let [plain, space, dollar, single, double, glob, tilde, inner] = values;
        let unquoted: &[&str] = &[space, dollar, single, double, glob, tilde];
        for (script, rejected) in [
            ("cat {f} | wc -l", unquoted),
            ("cat \"in/{f}\"", &[dollar, double]),
            ("cat '{f}'", &[single]),
            ("echo \"it's\" \\' {f}", unquoted),
            ("echo \"$(cat {f})\"", unquoted),
            ("echo \"$(case x in x) cat {f};; esac)\"", unquoted),
            ("echo \"$(date) {f}\"", &[dollar, double]),
            ("# it's a comment\ncat {f}", unquoted),
            ("cat <<END\nit's {f}\nEND", unquoted),
            ("echo {task} \"$FORGE_PARAM_f\"", &[]),
            (" {f} ", &[]),
        ] {
            for value in [plain, space, dollar, single, double, glob, tilde, inner] {
                let found = rejection(&["sh", "-c", script], value);
                assert_eq!(found.is_some(), rejected.contains(&value), "{value} in {script}: {found:?}");
            }
        }
    }

    #[test]
    fn script_is_found_behind_wrappers_and_options() {
        for argv in [
            &["/bin/bash", "-ec", "cat {f}"][..],
            &["timeout", "9", "bash", "--norc", "-euo", "pipefail", "-c", "cat {f}"],
            &["sh", "-c", "exec \"$@\"", "sh", "zsh", "-c", "-e", "cat {f}"],
        ] {
            let detail = rejection(argv, "a;b");
            assert_eq!(detail.as_deref(), Some(r#"value 2: the shell would interpret ';' in `f`, which is "a;b""#));
        }
        for argv in
            [&["sh", "-c", "cat \"$1\"", "sh", "x{f}"][..], &["sh", "run.sh", "-c", "x{f}"], &["wc", "-c", "x{f}"]]
        {
            assert_eq!(rejection(argv, "a;b"), None, "{argv:?}");
        }
    }

    #[test]
    fn only_the_part_of_a_path_that_is_used_counts() {
        assert_eq!(rejection(&["sh", "-c", "echo {f.stem}"], "my files/a.txt"), None);
        assert!(rejection(&["sh", "-c", "echo {f.dir}"], "my files/a.txt").is_some());
    }
}
