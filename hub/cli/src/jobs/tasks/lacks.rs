//! Guesses from a failed task's error output whether it needed something that the user has locally but did not give it:
//! the network, a file, a package or an environment variable.
//!
//! A guess can be wrong, so it only ever explains a failure. It never rejects a command or warns about one.

use super::log_reader::{LogReader, text};
use crate::jobs::command_output;
use crate::session::Session;
use crate::terminal::output::{escaped_line, shell_word};
use forge_api::job::Job;
use forge_api::task::Task;
use forge_api::task_log::LogStream;
use forge_api::tree::InputTree;
use forge_client::Request;
use forge_tasks::command::Spec;
use std::path::{Path, PathBuf};

/// How much of the end of each task's stderr is searched.
const STDERR_BYTES_MAX: u64 = 4096;
/// Phrases that common programs print, in lower case, when they lack something.
const NO_NETWORK: &[&str] =
    &["name resolution", "service not known", "resolve host", "network is unreachable", "urlopen error"];
const NO_FILE: &[&str] = &["no such file", "not found", "not exist", "cannot open", "can't open", "cannot run"];
const NO_VARIABLE: &[&str] = &["keyerror", "unbound variable", "not set", "environment variable"];
/// The characters that surround a name in an error message, apart from spaces.
const DELIMITERS: [char; 10] = ['\'', '"', '`', '‘', '’', ':', ',', '(', ')', '$'];

/// Returns hints about what the failed tasks of a command seem to have been missing: at most one each for the network,
/// a Python module, a file and an environment variable. Failed requests are ignored, so that they cannot hide the
/// tasks' own failure.
pub async fn hints(session: &Session, job: &Job, failed: &[Task]) -> Vec<String> {
    let Some(spec) = command_output::spec(job) else { return Vec::new() };
    if failed.is_empty() {
        return Vec::new();
    }
    let mut errors = Vec::new();
    for task in failed {
        errors.extend(task.detail.clone());
        let mut stderr = LogReader::new(&job.id, task.task, LogStream::Stderr);
        stderr.seek(task.stderr_bytes.unwrap_or(0).saturating_sub(STDERR_BYTES_MAX));
        errors.push(text(&stderr.next(&session.client).await.unwrap_or_default().bytes));
    }
    let inputs = session.client.json::<InputTree>(Request::get(format!("/v1/jobs/{}/inputs", job.id))).await;
    let files = inputs.map(|tree| tree.files).unwrap_or_default();
    let sent = files.into_iter().map(|file| file.path.into()).collect();
    Evidence { spec, sent, errors: errors.join("\n") }.hints()
}

/// The settings and error messages of some failed tasks.
struct Evidence {
    spec: Spec,
    sent: Vec<PathBuf>,
    errors: String,
}

impl Evidence {
    fn hints(&self) -> Vec<String> {
        let mut hints = Vec::new();
        if !self.spec.options.network && !self.lines_with(NO_NETWORK).is_empty() {
            hints.push("tasks have no network unless you add `--network`".to_owned());
        }
        hints.extend(self.module_hint());
        if let Some(path) = self.names_near(NO_FILE).into_iter().find_map(|name| self.unsent_file(name)) {
            hints.push(self.file_hint(path));
        }
        let is_unsent = |name: &&str| std::env::var_os(name).is_some() && !self.spec.env.contains_key(*name);
        if let Some(name) = self.names_near(NO_VARIABLE).into_iter().find(is_unsent) {
            hints.push(format!("`{name}` is set here, but not for tasks; add `--env {name}`"));
        }
        hints.iter().map(|hint| escaped_line(hint)).collect()
    }

    /// Returns the lines that contain one of `phrases`, last first.
    fn lines_with(&self, phrases: &[&str]) -> Vec<&str> {
        let has_phrase = |line: &&str| phrases.iter().any(|phrase| line.to_lowercase().contains(phrase));
        self.errors.lines().rev().filter(has_phrase).collect()
    }

    /// Returns the possible names of files or variables in the error lines that contain one of `phrases`: each quoted
    /// string, and each word.
    fn names_near(&self, phrases: &[&str]) -> Vec<&str> {
        let mut names = Vec::new();
        for line in self.lines_with(phrases) {
            // A line such as `/bin/sh: …` starts with the program that complains.
            let program_count = usize::from(line.starts_with('/'));
            for part in line.split(DELIMITERS).skip(program_count) {
                names.push(part.trim());
                names.extend(part.split_whitespace());
            }
        }
        names
    }

    /// Says how to send the module that Python could not import.
    fn module_hint(&self) -> Option<String> {
        let (_, rest) = self.errors.rsplit_once("No module named ")?;
        let module = rest.split_whitespace().next()?.trim_matches(['\'', ';']);
        // Python looks next to its script, which is one of the command's words.
        for folder in self.spec.argv.iter().filter_map(|word| Path::new(word).parent()) {
            let package = folder.join(module.replace('.', "/"));
            for path in [package.with_extension("py"), package] {
                if path.is_relative() && self.is_unsent(&path) {
                    return Some(self.file_hint(&path));
                }
            }
        }
        let package = PathBuf::from(module.replace('.', "/"));
        if self.sent.iter().any(|sent| sent.starts_with(&package) || *sent == package.with_extension("py")) {
            return Some(format!("`{module}` was sent, but is not on Python's path; add `--env PYTHONPATH=.`"));
        }
        Some(format!("tasks lack the module `{module}`; name its package or your requirements file with `--packages`"))
    }

    /// Returns the local file that a task meant by `name`, if that was not sent.
    fn unsent_file<'a>(&self, name: &'a str) -> Option<&'a Path> {
        let mut paths = vec![name.trim_start_matches("./")];
        if name.starts_with('/') {
            let mut folders = self.spec.client.iter().flat_map(|client| &client.folders);
            if let Some(inside) = folders.find_map(|folder| Path::new(name).strip_prefix(&folder.path).ok()) {
                return Some(inside).filter(|path| self.is_unsent(path));
            }
            // The path may begin with the task's folder on the agent.
            paths.extend(name.match_indices('/').map(|(at, _)| &name[at + 1..]));
        }
        paths.into_iter().map(Path::new).find(|path| self.is_unsent(path))
    }

    fn is_unsent(&self, path: &Path) -> bool {
        path.file_name().is_some() && path.exists() && !self.sent.iter().any(|sent| sent.starts_with(path))
    }

    fn file_hint(&self, path: &Path) -> String {
        let name = path.to_string_lossy();
        let option = format!("`--input {}`", shell_word(&name));
        if path.is_absolute() || path.starts_with("..") {
            format!("`{name}` is outside the task's folder; send it with {option}, and use its path in that folder")
        } else if self.spec.workdir {
            format!("`{name}` was left out of the working directory; add {option}")
        } else {
            format!("`{name}` was not sent; add {option}, or `--workdir .` for the whole folder")
        }
    }
}
