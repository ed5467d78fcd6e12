//! Finds the result checks that keep crashing this node.
//!
//! Checks are too frequent to record in the log, so a running one has a file in the data directory instead. The files
//! that a node finds at startup are the checks that were running when it died. Those are suspects, and run one at a time.
//! A check that was running at two crashes is guilty.

use forge_event::{Digest, JobId};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Name of the directory within the data directory.
pub const CHECKS_DIR: &str = "checks";
/// A check that was running at this many crashes is not run again.
const CRASHES_MAX: u8 = 2;

/// A job, and the digest of one of its results.
pub type CheckId = (JobId, Digest);

/// The checks that were running when this node crashed. The default, for nodes without a disk, records nothing.
#[derive(Debug)]
pub struct CheckCrashes {
    dir: Option<PathBuf>,
    /// The number of crashes of each suspect.
    suspects: Mutex<BTreeMap<CheckId, u8>>,
    suspect_turn: Semaphore,
}

/// The file of a running check. Dropping it removes the file.
#[derive(Debug)]
pub struct Marker(Option<PathBuf>);

impl Drop for Marker {
    fn drop(&mut self) {
        self.0.iter().for_each(|path| drop(fs::remove_file(path)));
    }
}

impl Default for CheckCrashes {
    fn default() -> CheckCrashes {
        CheckCrashes { dir: None, suspects: Mutex::default(), suspect_turn: Semaphore::new(1) }
    }
}

/// Parses the name of a marker: the job, the digest, and the number of crashes if the node dies now.
fn parse(name: &str) -> Option<(CheckId, u8)> {
    let [job, digest, crashes] = name.split('.').collect::<Vec<_>>()[..] else { return None };
    Some(((job.parse().ok()?, format!("blake3:{digest}").parse().ok()?), crashes.parse().ok()?))
}

impl CheckCrashes {
    /// Reads the markers that a crash left in `dir`, creating it if necessary.
    ///
    /// # Errors
    /// If the directory cannot be created or listed.
    pub fn open(dir: PathBuf) -> io::Result<CheckCrashes> {
        fs::create_dir_all(&dir)?;
        let mut suspects = BTreeMap::new();
        for entry in fs::read_dir(&dir)? {
            if let Some((check, crashes)) = entry?.file_name().to_str().and_then(parse) {
                let known: &mut u8 = suspects.entry(check).or_default();
                *known = crashes.max(*known);
            }
        }
        Ok(CheckCrashes { dir: Some(dir), suspects: Mutex::new(suspects), ..CheckCrashes::default() })
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<CheckId, u8>> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn crashes(&self, check: CheckId) -> u8 {
        self.known().get(&check).copied().unwrap_or(0)
    }

    fn path(&self, (job, digest): CheckId, crashes: u8) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.join(format!("{job}.{}.{crashes}", digest.hex())))
    }

    pub(super) fn suspects(&self) -> Vec<CheckId> {
        self.known().keys().copied().collect()
    }

    pub(super) fn is_guilty(&self, check: CheckId) -> bool {
        self.crashes(check) >= CRASHES_MAX
    }

    /// Waits until no other suspect is running, if this check is one.
    pub(super) async fn take_turn(&self, check: CheckId) -> Option<SemaphorePermit<'_>> {
        if self.crashes(check) == 0 { None } else { self.suspect_turn.acquire().await.ok() }
    }

    /// Marks a check as running. The file only has to outlive the process, so it is not synced, and a check also runs if
    /// the disk is full.
    pub(super) fn mark(&self, check: CheckId) -> Marker {
        Marker(self.path(check, self.crashes(check).saturating_add(1)).filter(|path| fs::File::create(path).is_ok()))
    }

    /// Forgets the crashes of a check that has run to its end, or whose job has ended.
    pub(super) fn clear(&self, check: CheckId) {
        let crashes = self.known().remove(&check).unwrap_or(0);
        (1..=crashes).for_each(|count| drop(Marker(self.path(check, count))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn only_the_check_that_was_running_at_two_crashes_is_guilty() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let restart = || CheckCrashes::open(dir.path().into()).expect("list the markers");
        let [culprit, bystander, finished] = [1, 2, 3].map(|job| (JobId(job), Digest::of(b"result")));

        let node = restart();
        drop(node.mark(finished));
        std::mem::forget([node.mark(culprit), node.mark(bystander)]);

        let node = restart();
        assert_eq!(node.suspects(), [culprit, bystander]);
        assert!(!node.is_guilty(culprit));
        let turn = node.take_turn(culprit).now_or_never().flatten();
        assert!(turn.is_some() && node.take_turn(bystander).now_or_never().is_none(), "one suspect runs at a time");
        assert!(node.take_turn(finished).now_or_never().is_some(), "other checks do not wait");
        std::mem::forget(node.mark(culprit));

        let node = restart();
        assert_eq!((node.is_guilty(culprit), node.is_guilty(bystander)), (true, false));
        node.suspects().into_iter().for_each(|check| node.clear(check));
        assert_eq!(restart().suspects(), []);
    }
}
