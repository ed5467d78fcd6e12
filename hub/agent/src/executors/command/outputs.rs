//! Finds the files that a task has declared as its outputs, once all of its processes are gone.

use crate::attempt::{Contents, OutputFile};
use crate::runner::{Workspace, tree};
use forge_adapters::command::{
    OUTPUT_BYTES_MAX, OUTPUTS_MAX, Outcome, PATH_BYTES_MAX, Pattern, check_path, outputs_fit,
};
use forge_projections::adapter::Fault;
use rustix::fs::FileType;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;

/// A file up to this size is read at once, so that it does not hold a file descriptor while it waits for its upload.
const READ_BYTES_MAX: u64 = 64 << 10;

/// Returns the regular files that match `patterns`, sorted by path, and what is wrong with the outputs, if anything.
///
/// # Errors
/// `scratch-unreadable` for an error that the task cannot have caused.
pub fn collect(workspace: &Workspace, patterns: &[Pattern]) -> Result<(Vec<OutputFile>, Option<Outcome>), Fault> {
    let mut search = Search { workspace, patterns, paths: Vec::new(), folders: Vec::new(), unsafe_path: None };
    let mut pending = Vec::from_iter((!patterns.is_empty()).then(String::new));
    while let Some(folder) = pending.pop().filter(|_| search.paths.len() <= OUTPUTS_MAX) {
        let visited = search.visit(&folder, &mut pending);
        search.check(visited, if folder.is_empty() { "." } else { &folder })?;
    }
    if !outputs_fit(search.paths.iter().map(String::as_str)) {
        return Ok((Vec::new(), Some(Outcome::TooManyOutputs)));
    }
    let (mut paths, mut files) = (std::mem::take(&mut search.paths), Vec::new());
    paths.sort();
    for path in &paths {
        files.extend(search.check(open(workspace, path), path)?);
    }
    if files.iter().fold(0u64, |bytes, file| bytes.saturating_add(file.contents.bytes())) > OUTPUT_BYTES_MAX {
        return Ok((Vec::new(), Some(Outcome::OutOfDisk)));
    }
    let missing =
        patterns.iter().find(|pattern| !paths.iter().chain(&search.folders).any(|path| pattern.matches(path)));
    let missing = missing.map(|pattern| Outcome::MissingOutput(pattern.to_string()));
    Ok((files, search.unsafe_path.map(Outcome::UnsafeOutput).or(missing)))
}

struct Search<'a> {
    workspace: &'a Workspace,
    patterns: &'a [Pattern],
    /// The matching files.
    paths: Vec<String>,
    /// The outermost matching folders. An empty one is not a missing output.
    folders: Vec<String>,
    unsafe_path: Option<String>,
}

impl Search<'_> {
    /// Records the matches in a folder, and adds the subfolders that may have more to `pending`.
    fn visit(&mut self, parent: &str, pending: &mut Vec<String>) -> io::Result<()> {
        let (folder, patterns) = (tree::open_folders(self.workspace.work(), parent)?, self.patterns);
        let literals = || patterns.iter().filter(|pattern| !pattern.is_glob()).map(Pattern::as_str);
        for name in tree::names(&folder)? {
            let name = name?;
            let path = [parent, &name.to_string_lossy()].join(if parent.is_empty() { "" } else { "/" });
            let is_match = patterns.iter().any(|pattern| pattern.matches(&path));
            if !is_match && !patterns.iter().any(|pattern| pattern.may_match_below(&path)) {
                continue;
            }
            let (kind, inode) = tree::inspect(&folder, &name)?;
            // `*.csv` does not mean the CSV files that the task was given.
            if self.workspace.is_input(&path, inode) && !literals().any(|literal| literal == path) {
                continue;
            }
            let is_named_safely = name.to_str().is_some() && check_path(&path).is_ok();
            let leads_to_literal = || literals().any(|literal| literal.starts_with(&format!("{path}/")));
            match kind {
                FileType::RegularFile if is_match && is_named_safely => self.paths.push(path),
                FileType::Directory if is_named_safely => {
                    let is_outermost = |pattern: &Pattern| pattern.matches(&path) && !pattern.matches(parent);
                    self.folders.extend(patterns.iter().any(is_outermost).then(|| path.clone()));
                    pending.push(path);
                }
                _ if is_match || kind == FileType::Symlink && leads_to_literal() => self.reject(&path),
                _ => {}
            }
            if self.paths.len() > OUTPUTS_MAX {
                break;
            }
        }
        Ok(())
    }

    fn reject(&mut self, path: &str) {
        // The name is shown to the user, whose terminal must not interpret it.
        let printable = || path.chars().take(PATH_BYTES_MAX).map(|c| if c.is_control() { '?' } else { c }).collect();
        self.unsafe_path.get_or_insert_with(printable);
    }

    /// Blames the task if it has made `path` unreadable, and the agent for any other error.
    fn check<T>(&mut self, result: io::Result<T>, path: &str) -> Result<Option<T>, Fault> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                self.reject(path);
                Ok(None)
            }
            Err(error) => Err(Fault::new("scratch-unreadable", format!("cannot read the output `{path}`: {error}"))),
        }
    }
}

fn open(workspace: &Workspace, path: &str) -> io::Result<OutputFile> {
    let file = tree::open_file(workspace.work(), path)?;
    let found = file.metadata()?;
    let contents = if found.len() > READ_BYTES_MAX {
        Contents::File { file, bytes: found.len() }
    } else {
        let mut bytes = Vec::with_capacity(found.len() as usize);
        file.take(found.len()).read_to_end(&mut bytes)?;
        Contents::Bytes(bytes)
    };
    Ok(OutputFile { path: path.into(), executable: found.permissions().mode() & 0o100 != 0, contents })
}
