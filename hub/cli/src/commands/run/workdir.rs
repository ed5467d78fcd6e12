//! The local folder that corresponds to a task's working directory: how local paths map into it, and how much of it
//! `--workdir` may upload.

use crate::arguments::input_filter::absolute;
use crate::remote::url::is_url;
use crate::terminal::fail::Failure;
use crate::terminal::output::join;
use forge_api::readable::{binary_bytes, counted};
use forge_tasks::command::{ClientFolder, ClientPaths, check_path};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Maximum total size and number of the files that `--workdir` uploads, not counting those that are also named with
/// `--input`.
const BYTES_MAX: u64 = 1 << 30;
const FILES_MAX: u64 = 50_000;
/// How many of the largest top-level files and folders are named in the error for a working directory that exceeds a
/// limit.
const PARTS_MAX: usize = 3;

/// Returns a local path relative to `workdir` or else to the current folder, however either is spelled. Returns `None`
/// if it is in neither.
pub fn locate(workdir: Option<&Path>, path: &str) -> Option<String> {
    if path.is_empty() || is_url(path) {
        return None;
    }
    workdir.into_iter().chain([Path::new(".")]).find_map(|folder| within(folder, Path::new(path)))
}

/// Returns the part of `path` below `folder`. Links above the folder are resolved, and those inside it are not.
fn within(folder: &Path, path: &Path) -> Option<String> {
    let folder = folder.canonicalize().ok()?;
    let path = absolute(path);
    let is_folder = |ancestor: &&Path| ancestor.canonicalize().is_ok_and(|resolved| resolved == folder);
    let prefix = if path.starts_with(&folder) { folder.as_path() } else { path.ancestors().find(is_folder)? };
    path.strip_prefix(prefix).ok()?.to_str().map(String::from)
}

/// Converts the value of an `--output` to a path relative to the task's folder, as the hub requires. A path outside
/// that folder is returned unchanged, so that validation rejects it.
pub fn output_path(workdir: Option<&Path>, text: &str) -> String {
    let plain = text.strip_prefix("./").unwrap_or(text);
    let is_accepted = check_path(plain.strip_suffix('/').unwrap_or(plain)).is_ok();
    // A placeholder may stand for several folders, so a `..` after it cannot be resolved here.
    let is_ambiguous = text.split_once('{').is_some_and(|(_, rest)| rest.contains(".."));
    if is_accepted || is_ambiguous {
        return text.into();
    }
    let folder = workdir.unwrap_or(Path::new("."));
    match within(folder, &folder.join(text)) {
        Some(path) if !path.is_empty() => path,
        _ => text.into(),
    }
}

/// Returns the paths on this machine that are recorded in a job's spec, so that absolute paths also work in its tasks
/// and a retry knows where to save files. `folder` is the local folder that corresponds to a task's folder, and `save`
/// is where the outputs go.
pub fn client_paths(folder: Option<&Path>, save: Option<&Path>) -> Option<ClientPaths> {
    folder.or(save)?;
    let text =
        |path: &Path| Some(PathBuf::from_iter(path.components()).to_str()?.to_owned()).filter(|text| !text.is_empty());
    let mut client = ClientPaths::default();
    if let Some(folder) = folder
        && let Ok(real) = folder.canonicalize()
    {
        // `PWD` keeps the symbolic links through which the shell reached this folder, so the folder may have two paths.
        let logical = PathBuf::from(std::env::var_os("PWD").unwrap_or_default()).join(folder);
        let is_alias = logical != real && logical.canonicalize().is_ok_and(|target| target == real);
        let spellings = if is_alias { vec![real, logical] } else { vec![real] };
        client
            .folders
            .extend(spellings.iter().filter_map(|path| Some(ClientFolder { path: text(path)?, input: ".".into() })));
        client.home = std::env::home_dir().and_then(|home| text(&home));
    }
    client.save = save.and_then(|save| match save.to_str() {
        Some(url) if is_url(url) => Some(url.to_owned()),
        _ if Some(save) == folder => text(&save.canonicalize().ok()?),
        _ => text(&absolute(save)),
    });
    Some(client)
}

/// Refuses a working directory whose `files`, given by path and size, exceed a limit.
pub fn check_size(files: &[(&str, u64)]) -> Result<(), Failure> {
    let counts = files.iter().map(|(path, _)| (*path, 1));
    check_total(counts, FILES_MAX, |count| counted(count, "file"))?;
    check_total(files.iter().copied(), BYTES_MAX, binary_bytes)
}

fn check_total<'a>(
    amounts: impl Iterator<Item = (&'a str, u64)>,
    total_max: u64,
    show: fn(u64) -> String,
) -> Result<(), Failure> {
    let mut parts = BTreeMap::<&str, u64>::new();
    for (path, amount) in amounts {
        let outermost = path.split('/').next().unwrap_or(path);
        *parts.entry(outermost).or_default() += amount;
    }
    if parts.values().sum::<u64>() <= total_max {
        return Ok(());
    }
    let mut parts = Vec::from_iter(parts);
    parts.sort_by_key(|(_, amount)| Reverse(*amount));
    parts.truncate(PARTS_MAX);
    let largest = join(parts, ", ", |(name, amount)| format!("`{name}` ({})", show(amount)));
    let detail = format!("the working directory exceeds {}; its largest parts are {largest}", show(total_max));
    Err(Failure::usage(detail)
        .with_fix("list what tasks do not need in a `.forgeignore`")
        .with_fix(
            "name large files that tasks need with `--input`, which has no such limit, or read them from a `--volume`",
        )
        .with_fix("if the agents share this disk, use `--in-place`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_with_too_many_files_is_refused() {
        let mut files = vec![("frames/a.png", 0); FILES_MAX as usize];
        assert!(check_size(&files).is_ok());
        files.push(("a.py", 9));
        let failure = check_size(&files).expect_err("one file too many").to_string();
        assert!(failure.contains("`frames` (50,000 files), `a.py` (1 file)"), "{failure}");
    }
}
