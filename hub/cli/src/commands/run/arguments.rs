//! Catches the mistake that every new user makes: a command that needs something which its tasks will not get.
//!
//! Nothing is uploaded unless the user has named it, so these checks only say what to add.

use super::inputs::{Inputs, default_name, relative};
use super::options::RunOptions;
use crate::terminal::fail::Failure;
use crate::terminal::output::{self, shell_word};
use forge_adapters::command::{Axis, Pattern, TaskOptions, is_name};
use std::collections::BTreeMap;
use std::path::Path;

/// What separates the words of a shell script.
const SEPARATORS: [char; 11] = [' ', '\t', '\n', ';', '|', '&', '(', ')', '<', '"', '\''];

/// GNU parallel's replacement strings, each with the closest placeholder.
const REPLACEMENT_STRINGS: [(&str, &str); 7] = [
    ("{}", "{NAME}"),
    ("{1}", "{NAME}"),
    ("{.}", "{NAME.dir}/{NAME.stem}"),
    ("{/}", "{NAME.name}"),
    ("{//}", "{NAME.dir}"),
    ("{/.}", "{NAME.stem}"),
    ("{#}", "{task}"),
];

struct Mistake {
    detail: String,
    fix: String,
    /// False if the word may well mean something else, as in `make test` next to a folder named `test`.
    is_certain: bool,
}

/// Returns `name` if `text` is `{name}`.
pub fn placeholder(text: &str) -> Option<&str> {
    text.strip_prefix('{')?.strip_suffix('}').filter(|name| is_name(name))
}

/// Rejects a command that names a local file which is not an input. If the word may mean something else, it only warns.
///
/// `provided` has the inputs and folders that come from earlier jobs. Those can supply any file, so a job that gets
/// files from them is never rejected.
pub fn check(
    options: &RunOptions,
    task: &TaskOptions,
    inputs: &Inputs,
    first_values: &BTreeMap<String, String>,
    provided: &[String],
) -> Result<(), Failure> {
    let mut outputs: Vec<Pattern> =
        options.all_outputs().iter().filter_map(|text| Some(Pattern::new(&relative(text)?))).collect();
    if let Some((path, _)) = inputs
        .files
        .iter()
        .find(|(path, input)| !input.role.is_writable && outputs.iter().any(|output| output.matches(path)))
    {
        output::warn(&format!(
            "`{path}` matches an output, but it is a read-only input; use `--writable-input` to change it"
        ));
    }
    // From here on, `outputs` covers every path that may exist in a task's folder without being a local input, which
    // includes volumes and the files of earlier jobs.
    outputs.extend(task.volume_names().map(Pattern::new));
    outputs.extend(provided_patterns(provided, first_values));
    let has_dependencies = provided.iter().any(|path| !path.is_empty());
    let checker = Checker { inputs, outputs, first_values, has_dependencies };
    let mut warned = Vec::new();
    for Mistake { detail, fix, is_certain } in checker.mistakes(&options.command) {
        if is_certain && !has_dependencies {
            return Err(Failure::usage(detail).with_fix(fix));
        } else if !warned.contains(&detail) {
            output::warn(&format!("{detail}; if the program needs it, {fix}"));
            warned.push(detail);
        }
    }
    Ok(())
}

/// Returns the paths that the first task gets from earlier jobs, except for its folder as a whole.
fn provided_patterns(provided: &[String], first_values: &BTreeMap<String, String>) -> Vec<Pattern> {
    let paths = provided.iter().map(|text| placeholder(text).and_then(|name| first_values.get(name)).unwrap_or(text));
    let names = paths.filter_map(|path| relative(path));
    names.filter(|name| !name.is_empty()).map(|name| Pattern::new(&name)).collect()
}

struct Checker<'a> {
    inputs: &'a Inputs,
    outputs: Vec<Pattern>,
    first_values: &'a BTreeMap<String, String>,
    has_dependencies: bool,
}

impl Checker<'_> {
    /// Returns the mistakes in a command's program, its arguments, and the words of a script that follows `-c`.
    fn mistakes(&self, command: &[String]) -> Vec<Mistake> {
        let Some((program, arguments)) = command.split_first() else { return Vec::new() };
        let mut mistakes = Vec::from_iter(self.program(program));
        for (previous, argument) in command.iter().zip(arguments) {
            if let Some(mistake) = self.word(argument) {
                mistakes.push(mistake);
            } else if let Some((_, value)) = argument.split_once('=')
                && let Some(mistake) = self.word(value)
            {
                mistakes.push(mistake);
            }
            // A word in a shell script is often not a path, so its mistakes are downgraded: certain ones become
            // warnings, and uncertain ones are dropped.
            let is_script = previous.starts_with('-') && previous.ends_with('c') && argument.contains(SEPARATORS);
            if is_script {
                let words = argument.split(SEPARATORS).filter(|word| !word.starts_with('/'));
                let found = words.filter_map(|word| self.word(word)).filter(|mistake| mistake.is_certain);
                mistakes.extend(found.map(|mistake| Mistake { is_certain: false, ..mistake }));
            }
        }
        mistakes
    }

    /// Returns the mistake in a command's first word, if it names a program that tasks could not start.
    fn program(&self, program: &str) -> Option<Mistake> {
        let mistake = |detail: String, fix: String| Some(Mistake { detail, fix, is_certain: true });
        let quoted = shell_word(program);
        // A bare name is looked up in the PATH, never in the task's folder.
        if !program.contains('/') {
            let path = std::env::var_os("PATH").unwrap_or_default();
            let is_installed = std::env::split_paths(&path).any(|folder| folder.join(program).is_file());
            return if !is_installed && self.inputs.files.contains_key(program) {
                mistake(format!("`{program}` is an input, not in the PATH"), format!("write ./{quoted}"))
            } else if !is_installed && Path::new(program).is_file() {
                mistake(self.not_an_input(program, "file"), format!("add `--input {quoted}`, and write ./{quoted}"))
            } else if program.contains(' ') {
                one_word(program)
            } else if placeholder(program).is_some() {
                self.word(program)
            } else {
                None
            };
        }

        let Some(name) = relative(program) else { return self.word(program) };
        if !self.inputs.contains(&name) && self.outputs.iter().any(|output| output.matches(&name)) {
            return self.word(program);
        }
        let is_missing = !Path::new(program).exists();
        match self.inputs.files.get(&name) {
            Some(input) if !input.is_executable => mistake(
                format!("`{program}` is not executable"),
                format!("run `chmod +x {quoted}`, or name its interpreter"),
            ),
            None if is_missing && program.contains(' ') => one_word(program),
            None if is_missing && !program.contains('{') && !self.has_dependencies => {
                mistake(format!("`{program}` is neither an input nor a local file"), "check the path".into())
            }
            _ => self.word(program),
        }
    }

    /// Returns the mistake in a word of the command, if it names a local file that tasks will not find at that path.
    fn word(&self, word: &str) -> Option<Mistake> {
        // For a placeholder, check the value that the first task gets. `path` differs from `word` only in that case.
        let path = placeholder(word).and_then(|name| self.first_values.get(name)).map_or(word, String::as_str);
        let local = Path::new(path);
        let name = relative(path);
        let is_visible_to_tasks = |name: &String| {
            name.is_empty() || self.inputs.contains(name) || self.outputs.iter().any(|output| output.matches(name))
        };
        if name.as_ref().is_some_and(is_visible_to_tasks) || !(local.is_file() || local.is_dir()) {
            return None;
        }
        let quoted = shell_word(word);
        let name_as_input = default_name(path);
        if path == word
            && let Some(name) = self.inputs.name_of(local)
        {
            let detail = format!("tasks see `{path}` as `{name}`");
            return Some(Mistake {
                detail,
                fix: format!("write ./{} in the command", shell_word(name)),
                is_certain: true,
            });
        }
        // An absolute path counts as a forgotten input only if it is inside the current folder. Any other, such as
        // /usr/bin/env, probably refers to a file on the agent.
        let lies_inside = |folder: std::path::PathBuf| folder.parent().is_some() && local.starts_with(folder);
        if name_as_input.is_empty() || (local.is_absolute() && !std::env::current_dir().is_ok_and(lies_inside)) {
            return None;
        }
        let fix = match name {
            None if path == word => {
                format!("add `--input {quoted}`, and write ./{} in the command", shell_word(&name_as_input))
            }
            _ => format!("add `--input {quoted}`, or `--output {quoted}` if the program writes it"),
        };
        let detail = self.not_an_input(path, if local.is_file() { "file" } else { "folder" });
        Some(Mistake { detail, fix, is_certain: local.is_file() && local.is_relative() })
    }

    fn not_an_input(&self, path: &str, what: &str) -> String {
        let exception = if self.has_dependencies { " unless an earlier job provides it" } else { "" };
        format!("the command names the local {what} `{path}`, which tasks cannot see{exception}")
    }
}

/// Returns the mistake of quoting a whole command line as one word.
fn one_word(program: &str) -> Option<Mistake> {
    let fix = format!("remove the quotes, or use a shell: -- sh -c {}", shell_word(program));
    Some(Mistake { detail: format!("`{program}` would be taken as the name of a program"), fix, is_certain: true })
}

/// Warns about the syntax of GNU parallel. It cannot be rejected, because `find -exec` and JSON use `{}` too.
pub fn warn_about_parallel_syntax(command: &[String], axes: &[Axis]) {
    if let Some(warning) = parallel_syntax(command, axes) {
        output::warn(&warning);
    }
}

/// Returns a warning if a command uses the syntax of GNU Parallel.
fn parallel_syntax(command: &[String], axes: &[Axis]) -> Option<String> {
    if command.iter().any(|word| word == ":::") {
        return Some(
            "`:::` reaches the program as it is; to run a task per value, pass `--each NAME=A,B,C` and write `{NAME}`"
                .into(),
        );
    }
    let name = match axes.first()? {
        Axis::Values { name, .. } | Axis::Range { name, .. } => name.as_str(),
        Axis::Table { .. } => "NAME",
    };
    let mut words = command.iter().flat_map(|word| word.split(SEPARATORS)).flat_map(|word| word.split(['=', '>']));
    let (parallel_form, forge_form) = words
        .find_map(|word| REPLACEMENT_STRINGS.iter().find(|(parallel_form, _)| word.starts_with(*parallel_form)))?;
    Some(format!(
        "`{parallel_form}` reaches the program as it is; for each task's value, write `{}`",
        forge_form.replace("NAME", name)
    ))
}

/// Warns if the names of files become part of a shell script, which splits them at spaces and may execute them.
pub fn warn_about_script(command: &[String], file_parameters: &[String]) {
    if let Some(name) = parameter_in_script(command, file_parameters) {
        output::warn(&format!(
            "the shell will read the file names in `{{{name}}}` as code; pass them as arguments: \
             sh -c '... \"$1\"' sh {{{name}}}"
        ));
    }
}

/// Returns the first of `names` whose placeholder appears in the script of `sh -c` or a similar shell.
fn parameter_in_script<'a>(command: &[String], names: &'a [String]) -> Option<&'a String> {
    let [program, option, script, ..] = command else { return None };
    let is_shell = matches!(program.rsplit('/').next(), Some("sh" | "bash" | "dash" | "zsh"));
    if !(is_shell && option.starts_with('-') && option.ends_with('c')) {
        return None;
    }
    // Neither `${name}` nor `{{name}}` is a placeholder.
    let script = script.replace("{{", "").replace("${", "");
    names.iter().find(|name| script.contains(&format!("{{{name}}}")) || script.contains(&format!("{{{name}.")))
}

/// Warns if data is waiting in a pipe or file on stdin, and returns whether it did.
pub fn warn_about_stdin() -> bool {
    use std::io::IsTerminal;
    let stdin = std::io::stdin();
    let has_data = !stdin.is_terminal() && rustix::io::ioctl_fionread(&stdin).is_ok_and(|bytes| bytes > 0);
    if has_data {
        output::warn("the program does not get this stdin; pass `--stdin` to send it, or redirect from /dev/null");
    }
    has_data
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the fixes, marking the uncertain ones with `?`. Tests run in the crate's folder.
    fn fixes(options: &[&str], command: &[&str]) -> String {
        let mut inputs = Inputs::default();
        options
            .iter()
            .for_each(|option| inputs.add_option(option, super::super::inputs::Role::SHARED).expect("an input"));
        let first_values = [("f".into(), "README.md".into())].into();
        let outputs = vec![Pattern::new("DECISIONS.md")];
        let checker = Checker { inputs: &inputs, outputs, first_values: &first_values, has_dependencies: false };
        let mistakes = checker.mistakes(&command.iter().map(ToString::to_string).collect::<Vec<_>>());
        output::join(mistakes, "\n", |one| format!("{}{}", if one.is_certain { "" } else { "?" }, one.fix))
    }

    #[test]
    fn local_files_need_an_input() {
        for (options, command, expected) in [
            (&[][..], &["cat", "./README.md"][..], "add `--input ./README.md`"),
            (&[], &["cat", "--file=README.md"], "add `--input README.md`"),
            (&[], &["cat", "{f}"], "add `--input '{f}'`"),
            (&[], &["cat", "../README.md"], "add `--input ../README.md`, and write ./README.md"),
            (&["../README.md"], &["cat", "../README.md"], "write ./README.md"),
            (&[], &["make", "tests"], "?add `--input tests`"),
            (&[], &["sh", "-c", "cd tests; wc <README.md"], "?add `--input README.md`"),
            (&[], &["README.md"], "add `--input README.md`, and write ./README.md"),
            (&["README.md"], &["./README.md"], "run `chmod +x"),
            (&[], &["./missing"], "check the path"),
            (&[], &["echo hi | wc"], "remove the quotes"),
        ] {
            let fixes = fixes(options, command);
            assert!(fixes.starts_with(expected) && !fixes.contains('\n'), "{command:?}: {fixes}");
        }
    }

    #[test]
    fn local_copies_of_files_from_earlier_jobs_are_accepted() {
        let inputs = Inputs::default();
        let first_values = BTreeMap::from([("f".to_owned(), "README.md".to_owned())]);
        let outputs = provided_patterns(&["{f}", "src", ".", ""].map(String::from), &first_values);
        let checker = Checker { inputs: &inputs, outputs, first_values: &first_values, has_dependencies: true };
        let mistakes = checker.mistakes(&["cat", "{f}", "src/main.rs", "Cargo.toml"].map(String::from));
        assert_eq!(mistakes.len(), 1);
        assert!(mistakes[0].detail.ends_with("`Cargo.toml`, which tasks cannot see unless an earlier job provides it"));
    }

    #[test]
    fn file_names_in_a_script_are_noticed() {
        let names = ["f".to_owned()];
        let is_noticed = |script: &str| {
            let command = ["sh", "-c", script, "sh", "{f}"].map(String::from);
            parameter_in_script(&command, &names).is_some()
        };
        assert!(is_noticed("wc {f}") && is_noticed("date > {f.stem}.txt"));
        assert!(!is_noticed("wc $1 ${f} {{f}} {foo}"));
    }

    #[test]
    fn syntax_of_gnu_parallel_is_noticed() {
        let axes = [Axis::Values { name: "f".into(), values: Vec::new() }];
        let warning = |word: &str, axes: &[Axis]| parallel_syntax(&["echo".into(), word.into()], axes);
        for (word, expected) in [("{}", "`{f}`"), ("wc >{/.}.txt", "`{f.stem}`"), (":::", "`{NAME}`")] {
            assert!(warning(word, &axes).is_some_and(|text| text.ends_with(expected)), "{word}");
        }
        assert_eq!([warning("{f} {{}} a{1}", &axes), warning("{}", &[])], [None, None]);
    }

    #[test]
    fn inputs_outputs_and_system_paths_are_accepted() {
        let command =
            ["/bin/sh", "./README.md", "DECISIONS.md", "src", "src/main.rs", ".", "..", "/", "", "x=1", "{g}"];
        assert_eq!(fixes(&["README.md", "src/main.rs"], &command), "");
    }
}
