//! The local folder that a task's folder stands for: how paths relate to it, and how large it may be.

use crate::arguments::input_filter::absolute;
use crate::remote::url::is_url;
use crate::terminal::fail::Failure;
use crate::terminal::output::join;
use forge_api::readable::{binary_bytes, counted};
use forge_tasks::command::{ClientFolder, ClientPaths, check_path};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Maximum size and number of the files that travel with a working directory without being named.
const BYTES_MAX: u64 = 1 << 30;
const FILES_MAX: u64 = 50_000;
/// Number of parts that are named of a folder that exceeds a limit.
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

/// Returns an output's path in a spelling that the hub accepts. One outside the folder is left for it to reject.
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

/// Describes where a job's files are on this machine. `folder` is the one that a task's folder stands for.
pub fn client_paths(folder: Option<&Path>, save: Option<&Path>) -> Option<ClientPaths> {
    folder.or(save)?;
    let text =
        |path: &Path| Some(PathBuf::from_iter(path.components()).to_str()?.to_owned()).filter(|text| !text.is_empty());
    let mut client = ClientPaths::default();
    if let Some(folder) = folder
        && let Ok(real) = folder.canonicalize()
    {
        // A shell remembers the links through which it has come here.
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
        .with_fix("name what they do need with `--input`, which has no such limit, or read it from a `--volume`")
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
