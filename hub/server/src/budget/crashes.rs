//! Finds the jobs whose work keeps crashing this node: planning, reduction or a check of a result.
//!
//! The log cannot tell a crash from an election, so running work has a file in the data directory instead, which an
//! orderly shutdown removes. The files that a node finds at startup name the work that was running when it died. Such
//! *suspects* run one at a time. Work that was running at three crashes counts as their cause, and is not run again.

use forge_event::{Digest, JobId};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Name of the directory within the data directory.
pub const RUNNING_DIR: &str = "running";
/// Work that was running at this many crashes is not run again.
const CRASHES_MAX: u8 = 3;

/// Identifies a piece of work by its job and by the digest of the result to check or of the effect to run.
pub type WorkId = (JobId, Digest);

/// Records which pieces of work were running when this node crashed, so that work that keeps crashing it is not run
/// again. The default value, for nodes without a disk, records nothing.
#[derive(Debug)]
pub struct Crashes {
    dir: Option<PathBuf>,
    /// For each piece of work that was running at a crash, the number of crashes at which it was running.
    suspects: Mutex<BTreeMap<WorkId, u8>>,
    suspect_slot: Semaphore,
}

/// A marker file that exists while a piece of work is running. Dropping this removes the file.
#[derive(Debug)]
pub struct Marker(Option<PathBuf>);

impl Drop for Marker {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            let _ = fs::remove_file(path);
        }
    }
}

impl Default for Crashes {
    fn default() -> Crashes {
        Crashes { dir: None, suspects: Mutex::default(), suspect_slot: Semaphore::new(1) }
    }
}

/// Parses the name of a marker file, `JOB.DIGEST.COUNT`. `COUNT` is the number of crashes that the work has been
/// running at, including the one that would leave this file behind.
fn parse(name: &str) -> Option<(WorkId, u8)> {
    let [job, digest, crashes] = name.split('.').collect::<Vec<_>>()[..] else { return None };
    Some(((job.parse().ok()?, format!("blake3:{digest}").parse().ok()?), crashes.parse().ok()?))
}

impl Crashes {
    /// Reads the markers that a crash left in `dir`, creating it if necessary.
    ///
    /// # Errors
    /// If the directory cannot be created or listed.
    pub fn open(dir: PathBuf) -> io::Result<Crashes> {
        fs::create_dir_all(&dir)?;
        let mut suspects = BTreeMap::new();
        for entry in fs::read_dir(&dir)? {
            if let Some((work, crash_count)) = entry?.file_name().to_str().and_then(parse) {
                let highest: &mut u8 = suspects.entry(work).or_default();
                *highest = crash_count.max(*highest);
            }
        }
        Ok(Crashes { dir: Some(dir), suspects: Mutex::new(suspects), ..Crashes::default() })
    }

    fn lock_suspects(&self) -> MutexGuard<'_, BTreeMap<WorkId, u8>> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn crash_count(&self, work: WorkId) -> u8 {
        self.lock_suspects().get(&work).copied().unwrap_or(0)
    }

    fn path(&self, (job, digest): WorkId, crashes: u8) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.join(format!("{job}.{}.{crashes}", digest.hex())))
    }

    /// Returns the work that was running when this node crashed.
    pub fn suspects(&self) -> Vec<WorkId> {
        self.lock_suspects().keys().copied().collect()
    }

    /// Returns whether the node has crashed so often during this work that the work is taken to be the cause.
    pub fn is_crash_cause(&self, work: WorkId) -> bool {
        self.crash_count(work) >= CRASHES_MAX
    }

    /// If this work was running at an earlier crash, waits until no other such work is running. Running them one at a
    /// time shows which of them causes the next crash.
    pub(super) async fn take_slot(&self, work: WorkId) -> Option<SemaphorePermit<'_>> {
        if self.crash_count(work) == 0 { None } else { self.suspect_slot.acquire().await.ok() }
    }

    /// Creates the marker file that shows that this work is running. The file only has to survive a crash of the
    /// process, so it is not synced. If it cannot be created, for example on a full disk, the work runs anyway.
    pub(super) fn mark(&self, work: WorkId) -> Marker {
        Marker(self.path(work, self.crash_count(work).saturating_add(1)).filter(|path| fs::File::create(path).is_ok()))
    }

    /// Returns a guard that removes the work's marker file when it is dropped. A shutdown drops the work's future while
    /// its thread may still be running, and a file that was left behind would count as a crash.
    pub(super) fn unmark_on_drop(&self, work: WorkId) -> Marker {
        Marker(self.path(work, self.crash_count(work).saturating_add(1)))
    }

    /// Forgets the crashes of work that has run to its end, or whose job has ended.
    pub fn clear(&self, work: WorkId) {
        let crashes = self.lock_suspects().remove(&work).unwrap_or(0);
        // Each crash left one file, which dropping its marker removes.
        (1..=crashes).for_each(|count| drop(Marker(self.path(work, count))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn only_the_work_that_was_running_at_three_crashes_is_their_cause() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let restart = || Crashes::open(dir.path().into()).expect("list the markers");
        let [culprit, bystander, finished] = [1, 2, 3].map(|job| (JobId(job), Digest::of(b"result")));

        let node = restart();
        drop(node.mark(finished));
        std::mem::forget([node.mark(culprit), node.mark(bystander)]);

        let node = restart();
        assert_eq!(node.suspects(), [culprit, bystander]);
        assert!(!node.is_crash_cause(culprit));
        let slot = node.take_slot(culprit).now_or_never().flatten();
        assert!(slot.is_some() && node.take_slot(bystander).now_or_never().is_none(), "one suspect runs at a time");
        assert!(node.take_slot(finished).now_or_never().is_some(), "other work does not wait");
        std::mem::forget(node.mark(culprit));

        for _ in 0..CRASHES_MAX {
            let node = restart();
            let _orderly_shutdown = node.unmark_on_drop(bystander);
            std::mem::forget(node.mark(bystander));
        }
        assert!(!restart().is_crash_cause(culprit));
        std::mem::forget(restart().mark(culprit));

        let node = restart();
        assert_eq!((node.is_crash_cause(culprit), node.is_crash_cause(bystander)), (true, false));
        node.suspects().into_iter().for_each(|work| node.clear(work));
        assert_eq!(restart().suspects(), []);
    }
}
