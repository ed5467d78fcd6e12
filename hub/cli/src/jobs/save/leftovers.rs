//! Finds the files at a destination that match a job's outputs but were not saved from it, such as the results of a
//! sample that has been renamed since an earlier run.
//!
//! They are only reported, because they may be the user's own, or the results of another batch.

use super::Save;
use super::names::pattern_for_any_task;
use crate::jobs::command_output;
use crate::remote::bucket::Bucket;
use crate::session::Session;
use crate::terminal::output;
use forge_adapters::command::Pattern;
use forge_api::job::Job;
use forge_api::readable::counted;
use forge_api::tree::InputTree;
use forge_client::Request;
use forge_event::JobId;
use std::collections::{HashSet, VecDeque};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Maximum number of entries of a destination that are examined.
const ENTRIES_MAX: usize = 100_000;

/// The paths under which any run of a command could have saved a file. Hidden names are not among them.
struct OutputPaths {
    patterns: Vec<Pattern>,
    has_task_folders: bool,
}

impl OutputPaths {
    fn contains(&self, path: &str) -> bool {
        self.any_pattern(path, Pattern::matches)
    }

    fn may_be_below(&self, folder: &str) -> bool {
        self.is_task_folder(folder) || self.any_pattern(folder, Pattern::may_match_below)
    }

    /// Returns whether a pattern passes `test` with this path, or with the part of it inside a task's folder.
    fn any_pattern(&self, path: &str, test: fn(&Pattern, &str) -> bool) -> bool {
        if path.split('/').any(|name| name.starts_with('.')) {
            return false;
        }
        let passes = |path: &str| self.patterns.iter().any(|pattern| test(pattern, path));
        passes(path) || path.split_once('/').is_some_and(|(folder, rest)| self.is_task_folder(folder) && passes(rest))
    }

    /// Returns whether a path has the form of a task's own folder, such as `7` or `rate-0.1`.
    fn is_task_folder(&self, path: &str) -> bool {
        self.has_task_folders && !path.contains('/') && (path.contains('-') || path.parse::<u32>().is_ok())
    }

    /// Lists the files of those folders below `root` that can have an output.
    fn list(&self, root: &Path) -> Vec<String> {
        let mut files = Vec::new();
        let mut pending_folders = VecDeque::from([String::new()]);
        let mut examined_count = 0;
        while let Some(prefix) = pending_folders.pop_front() {
            let Ok(entries) = root.join(&prefix).read_dir() else { continue };
            for entry in entries.flatten() {
                examined_count += 1;
                if examined_count > ENTRIES_MAX {
                    return files;
                }
                let Ok(kind) = entry.file_type() else { continue };
                let path = format!("{prefix}{}", entry.file_name().to_string_lossy());
                // The outermost folder may be the user's link to a larger disk.
                let is_folder = kind.is_dir() || (kind.is_symlink() && prefix.is_empty());
                if kind.is_file() {
                    files.push(path);
                } else if is_folder && self.may_be_below(&path) {
                    pending_folders.push_back(format!("{path}/"));
                }
            }
        }
        files
    }
}

/// Warns if the destination of a finished save has leftovers: files that match the job's output patterns, but did not
/// come from this download.
pub async fn warn(session: &Session, job: &Job, save: &Save) {
    let mut leftovers = find(job, save).await;
    if leftovers.is_empty() {
        return;
    }
    let id = &job.id;
    // An output such as `*.txt` can also match the job's own inputs.
    if let Ok(inputs) = session.client.json::<InputTree>(Request::get(format!("/v1/jobs/{id}/inputs"))).await {
        let inputs: HashSet<&Path> = inputs.files.iter().map(|file| Path::new(&file.path)).collect();
        leftovers.retain(|path| !inputs.contains(path.as_path()));
    }
    if let Some(first) = leftovers.iter().min() {
        let files = counted(leftovers.len() as u64, "file");
        output::warn(&format!(
            "the outputs also match {files} not from this download, such as `{}`; for the files of {id} alone, save to \
             an empty folder with `forge job result {id} --save DIR`",
            first.display()
        ));
    }
}

/// Warns if the destination has the result document of a job that is not among those `saved`. A built-in kind declares
/// no outputs, but its files are always saved with that document.
pub(super) async fn warn_of_other_jobs(save: &Save, saved: &HashSet<JobId>) {
    let names: Vec<String> = match &save.bucket {
        Some((bucket, _)) => object_names(bucket, save).await,
        None => {
            let entries = save.path.read_dir().into_iter().flatten().take(ENTRIES_MAX).flatten();
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
        }
    };
    let jobs = names.iter().filter_map(|name| name.strip_suffix(".json")?.parse::<JobId>().ok());
    if let Some(other) = jobs.filter(|job| !saved.contains(job)).min() {
        let path = save.path.display();
        output::warn(&format!("`{path}` also has the results of {other}; to keep jobs apart, save to an empty folder"));
    }
}

async fn object_names(bucket: &Bucket, save: &Save) -> Vec<String> {
    bucket.names(ENTRIES_MAX).await.unwrap_or_else(|error| {
        output::warn(&format!("cannot check {} for files of earlier runs: {error}", save.path.display()));
        Vec::new()
    })
}

/// Returns the files at the destination that look like outputs of this job, but that it has not saved.
async fn find(job: &Job, save: &Save) -> Vec<PathBuf> {
    let patterns = save.declared.clone().unwrap_or_else(|| declared_by(job));
    let has_task_folders = save.tally().has_task_folders;
    let output_paths = OutputPaths { patterns, has_task_folders };
    let names = match &save.bucket {
        Some((bucket, _)) => object_names(bucket, save).await,
        None if save.was_empty => Vec::new(),
        None => output_paths.list(&save.path),
    };
    let is_saved = |name: &str| {
        let metadata = save.local_path().join(name).metadata();
        metadata.is_ok_and(|metadata| save.tally().saved.contains(&(metadata.dev(), metadata.ino())))
    };
    let destination = save.path.strip_prefix(".").unwrap_or(save.path.as_path());
    let leftovers = names.iter().filter(|name| output_paths.contains(name) && !is_saved(name.as_str()));
    leftovers.map(|name| destination.join(name)).collect()
}

/// Returns a pattern for each output that a command or a Python job declares.
fn declared_by(job: &Job) -> Vec<Pattern> {
    let outputs: Vec<String> = match command_output::spec(job) {
        Some(spec) => spec.all_outputs().cloned().collect(),
        None => command_output::python_spec(job)
            .map(|spec| [spec.outputs, spec.optional_outputs].concat())
            .unwrap_or_default(),
    };
    outputs.iter().map(|output| pattern_for_any_task(output)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_output_is_found() {
        let directory = tempfile::tempdir().expect("a directory");
        for name in ["a.bam", "notes.txt", "parts/x/1", "parts/.hidden", "n-1/plot.png", "mine/plot.png"] {
            let file = directory.path().join(name);
            std::fs::create_dir_all(file.parent().expect("a parent")).expect("a folder");
            std::fs::write(file, "").expect("a file");
        }
        for (output, has_task_folders, expected) in [
            ("a.bam", false, "a.bam"),
            ("*.bam", false, "a.bam"),
            ("{sample}.bam", false, "a.bam"),
            ("parts", false, "parts/x/1"),
            ("plot.png", true, "n-1/plot.png"),
            ("plot.png", false, ""),
        ] {
            let paths = OutputPaths { patterns: vec![pattern_for_any_task(output)], has_task_folders };
            let mut found = paths.list(directory.path());
            found.retain(|name| paths.contains(name));
            assert_eq!(found.join(" "), expected, "{output}");
        }
    }
}
