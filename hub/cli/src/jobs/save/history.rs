//! Tells the user's own files from the outputs of earlier jobs, so that saving replaces only the latter without a copy.
//!
//! A job may have been deleted long ago, so the hub cannot say whether it has produced a file. Instead, each saved
//! output leaves a record in the user's cache: a hash of its absolute path and its version. A file's version is its
//! digest, and a link's is its target. Losing a record only costs a needless backup.
//!
//! The Python client reads and writes the same records, in `_backups.py`.

use forge_api::tree::FileEntry;
use forge_client::hash_file;
use forge_event::Digest;
use rustix::fs::{Access, access};
use std::collections::HashMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The size of a record: 32 hexadecimal digits and a line break.
const RECORD_BYTES: usize = 33;
/// How many earlier records each of the 4,096 cache files keeps when another is added.
const RECORDS_MAX: usize = 256;

/// Whose contents are at the path where an output is to be saved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Occupant {
    /// Nothing would be lost: the path is free, or has an earlier output or the same contents.
    Disposable,
    /// The user's own contents, which the job was sent.
    Sent,
    /// The user's own contents, which the job has never seen.
    Unsent,
}

/// What is known about the files in the folder that a job is saved to.
pub struct History {
    /// The folder, without symbolic links.
    root: PathBuf,
    /// The folder of the records, if any are kept.
    records: Option<PathBuf>,
    /// The versions of each path that the job was sent.
    sent: HashMap<String, Vec<String>>,
}

impl History {
    pub fn new(root: PathBuf, records: Option<PathBuf>) -> History {
        History { root, records, sent: HashMap::new() }
    }

    /// Notes that the job was sent this version of a file.
    pub fn add_sent(&mut self, entry: &FileEntry) {
        self.sent.entry(entry.path.clone()).or_default().push(version_of(entry).into());
    }

    /// Returns whose contents an output with the version `new` would replace. Fails if they are write-protected.
    pub fn occupant(&self, path: &str, new: &str) -> io::Result<Occupant> {
        let local = self.root.join(path);
        let old = match local.read_link() {
            Ok(target) => target.to_string_lossy().into_owned(),
            Err(_) if local.is_file() => {
                hash_file(&local).map_err(|error| io::Error::other(error.to_string()))?.to_string()
            }
            Err(_) => return Ok(Occupant::Disposable),
        };
        if old != new && is_write_protected(&local) {
            return Err(io::Error::other("it is write-protected; to replace it, run `chmod u+w` on it first"));
        }
        Ok(if self.is_output(path, &old) {
            Occupant::Disposable
        } else if self.sent.get(path).is_some_and(|versions| old == new || versions.contains(&old)) {
            Occupant::Sent
        } else if old == new {
            Occupant::Disposable
        } else {
            Occupant::Unsent
        })
    }

    /// Records that a job has produced this version of a path. A failure is ignored, since this is only a cache.
    ///
    /// What a job makes of a file of the user's is not recorded, because it may still hold the user's data.
    pub fn record(&self, path: &str, version: &str, replaced: Occupant) {
        let Some((file, record)) = self.locate(path, version) else { return };
        let known = fs::read_to_string(&file).unwrap_or_default();
        if replaced == Occupant::Sent || known.contains(&record) {
            return;
        }
        let newest = &known.as_bytes()[known.len().saturating_sub(RECORDS_MAX * RECORD_BYTES)..];
        let contents = [newest, record.as_bytes()].concat();
        let _ = fs::create_dir_all(file.parent().unwrap_or(&file)).and_then(|()| fs::write(&file, contents));
    }

    fn is_output(&self, path: &str, version: &str) -> bool {
        let Some((file, record)) = self.locate(path, version) else { return false };
        fs::read_to_string(file).is_ok_and(|known| known.contains(&record))
    }

    /// Returns the cache file for a version of a path, and its record.
    fn locate(&self, path: &str, version: &str) -> Option<(PathBuf, String)> {
        let key = Digest::of(format!("{}\n{version}", self.root.join(path).display()).as_bytes()).hex();
        Some((self.records.as_ref()?.join(&key[..3]), format!("{}\n", &key[32..])))
    }
}

/// Returns a file's digest, or a link's target.
pub fn version_of(entry: &FileEntry) -> &str {
    entry.digest.as_deref().or(entry.target.as_deref()).unwrap_or_default()
}

/// Returns whether `local` is a file that this user may not write to. Its mode counts for root too.
pub fn is_write_protected(local: &Path) -> bool {
    let Ok(found) = local.symlink_metadata() else { return false };
    found.is_file() && (found.mode() & 0o200 == 0 || access(local, Access::WRITE_OK).is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_a_job_has_extended_is_still_the_users() {
        let directory = tempfile::tempdir().expect("a directory");
        let history = || History::new(directory.path().into(), Some(directory.path().join("records")));
        let version = |text: &str| Digest::of(text.as_bytes()).to_string();
        let save = |history: &History, text: &str| {
            let occupant = history.occupant("log", &version(text)).expect("a writable file");
            fs::write(directory.path().join("log"), text).expect("a file");
            history.record("log", &version(text), occupant);
            occupant
        };
        fs::write(directory.path().join("log"), "a").expect("a file");
        let mut with_input = history();
        with_input.add_sent(&FileEntry { path: "log".into(), digest: Some(version("a")), ..FileEntry::default() });
        assert_eq!(save(&with_input, "ab"), Occupant::Sent);
        assert_eq!(save(&history(), "c"), Occupant::Unsent);
        assert_eq!(save(&history(), "d"), Occupant::Disposable);
    }
}
