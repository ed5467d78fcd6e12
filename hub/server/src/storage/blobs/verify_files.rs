//! Verifies the digest of every local blob and quarantines corrupt ones.
//!
//! Reading terabytes can take longer than a node's uptime, so progress is saved in the local database and resumed after
//! a restart. Files modified in the meantime are verified again.

use super::BlobDir;
use super::dir::if_exists;
use crate::clock::{Clock, changed_at};
use crate::storage::kv::{Kv, Verified};
use forge_event::Digest;
use forge_log::is_shortage;
use rustix::io::Errno;
use std::fs;
use std::io;
use tracing::warn;

/// Progress is saved after this many files or bytes, which bounds the work repeated after a restart.
const UNSAVED_FILES_MAX: usize = 256;
const UNSAVED_BYTES_MAX: u64 = 1 << 30;

/// Statistics for one run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VerifiedFiles {
    pub verified: u64,
    /// Files already verified before the last restart.
    pub skipped: u64,
    pub damaged: u64,
}

/// Verifies files until all are done or `stop` returns `true`.
///
/// # Errors
/// Fails on I/O errors. Database errors are only logged.
pub fn verify_files(
    dir: &BlobDir,
    mut kv: Option<&Kv>,
    clock: &Clock,
    stop: impl Fn() -> bool,
) -> io::Result<VerifiedFiles> {
    let now = clock.now();
    // An interrupted scrub keeps its start time, so that the files verified since then can be skipped.
    let interrupted = with_kv(&mut kv, Kv::scrub_started).flatten().filter(|started| *started <= now);
    let started = interrupted.unwrap_or(now);
    if interrupted.is_none() {
        with_kv(&mut kv, |kv| kv.start_scrub(now));
    }
    let mut stats = VerifiedFiles::default();
    let mut unsaved_entries = Vec::new();
    let mut unsaved_bytes = 0;
    for (digest, _) in dir.list(clock.now())? {
        if stop() {
            save_progress(&mut kv, &mut unsaved_entries);
            return Ok(stats);
        }
        // The file may have been deleted since it was listed.
        let Some(meta) = if_exists(fs::metadata(dir.path(&digest)))? else { continue };
        let bytes = meta.len();
        let changed = changed_at(&meta);
        let last_verified = with_kv(&mut kv, |kv| kv.verified(&digest)).flatten();
        let is_still_valid =
            |v: Verified| (v.bytes, v.changed) == (bytes, changed) && v.at >= started && v.at <= clock.now();
        if last_verified.is_some_and(is_still_valid) {
            stats.skipped += 1;
            continue;
        }

        // A failed read is tried once more.
        let is_intact = match dir.is_intact(&digest).or_else(|_| dir.is_intact(&digest)) {
            Err(error) if is_shortage(&error) => return Err(error),
            // A bad sector counts as corruption. No read error may prevent the remaining files from being verified.
            Err(error) => {
                warn!(%digest, %error, "failed to read blob");
                if error.raw_os_error() == Some(Errno::IO.raw_os_error()) { Some(false) } else { None }
            }
            Ok(intact) => intact,
        };
        match is_intact {
            Some(true) => {
                unsaved_entries.push((digest, Some(Verified { bytes, changed, at: clock.now() })));
                stats.verified += 1;
            }
            Some(false) => {
                warn!(%digest, "blob is corrupt; quarantining it and refetching from another node");
                dir.quarantine(&digest)?;
                unsaved_entries.push((digest, None));
                stats.damaged += 1;
            }
            // The file has gone, or could not be read for a reason other than damage.
            None => {}
        }
        unsaved_bytes += bytes;
        if unsaved_entries.len() >= UNSAVED_FILES_MAX || unsaved_bytes >= UNSAVED_BYTES_MAX {
            save_progress(&mut kv, &mut unsaved_entries);
            unsaved_bytes = 0;
        }
    }
    save_progress(&mut kv, &mut unsaved_entries);
    with_kv(&mut kv, |kv| kv.finish_scrub(started));
    Ok(stats)
}

/// Saves progress to the database.
fn save_progress(kv: &mut Option<&Kv>, entries: &mut Vec<(Digest, Option<Verified>)>) {
    let entries = std::mem::take(entries);
    if !entries.is_empty() {
        with_kv(kv, |kv| kv.record_verified(&entries));
    }
}

/// Queries the database. After the first error, verification continues without it.
fn with_kv<T>(kv: &mut Option<&Kv>, query: impl FnOnce(&Kv) -> io::Result<T>) -> Option<T> {
    let result = query((*kv)?);
    if let Err(error) = &result {
        warn!(%error, "local database failed; verifying blobs without it");
        *kv = None;
    }
    result.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::Timestamp;
    use std::cell::Cell;
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    /// Returns a clock that advances by 1 ms on every read.
    fn clock() -> Clock {
        let now = AtomicU64::new(1_000_000);
        Clock::supplied(Arc::new(move || Timestamp(now.fetch_add(1, Ordering::Relaxed))), Arc::new(|_| {}))
    }

    fn three_blobs(name: &str) -> (PathBuf, BlobDir, Vec<Digest>) {
        let root = std::env::temp_dir().join(format!("forge-pass-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&root);
        let dir = BlobDir::open(root.join("blobs")).expect("create temp dir");
        let keep = |n: u8| dir.store(&mut [Ok::<_, io::Error>(vec![n; 1000])].into_iter()).expect("store blob").0;
        let digests = (0..3).map(keep).collect();
        (root, dir, digests)
    }

    fn write(dir: &BlobDir, digest: &Digest, bytes: &[u8]) {
        fs::write(dir.path(digest), bytes).expect("disk I/O");
        let file = fs::File::options().write(true).open(dir.path(digest)).expect("disk I/O");
        let modified = file.metadata().and_then(|metadata| metadata.modified()).expect("disk I/O");
        file.set_modified(modified + Duration::from_secs(1)).expect("disk I/O");
    }

    #[test]
    fn interrupted_verification_resumes() {
        let (root, dir, digests) = three_blobs("cut");
        let path = root.join("kv.redb");
        let clock = clock();
        let calls = Cell::new(0);
        let stop = || calls.replace(calls.get() + 1) >= 2;
        let kv = Kv::open(&path).expect("disk I/O");
        let first = verify_files(&dir, Some(&kv), &clock, stop).expect("disk I/O");
        assert_eq!(first, VerifiedFiles { verified: 2, ..VerifiedFiles::default() });
        drop(kv);
        let kv = Kv::open(&path).expect("disk I/O");
        let second = verify_files(&dir, Some(&kv), &clock, || false).expect("disk I/O");
        assert_eq!(second, VerifiedFiles { verified: 1, skipped: 2, damaged: 0 });
        assert_eq!((kv.blob_count().expect("disk I/O"), kv.scrub_started().expect("disk I/O")), (3, None));
        // The next run verifies everything again and forgets deleted files.
        dir.remove(&digests[0]).expect("disk I/O");
        let third = verify_files(&dir, Some(&kv), &clock, || false).expect("disk I/O");
        assert_eq!(
            (third, kv.blob_count().expect("disk I/O")),
            (VerifiedFiles { verified: 2, ..VerifiedFiles::default() }, 2)
        );
        let _ = fs::remove_dir_all(&root);
    }

    #[test]
    fn modified_file_is_reverified_and_quarantined_if_corrupt() {
        let (root, dir, digests) = three_blobs("flip");
        let kv = Kv::open(&root.join("kv.redb")).expect("disk I/O");
        let clock = clock();
        let calls = Cell::new(0);
        verify_files(&dir, Some(&kv), &clock, || calls.replace(calls.get() + 1) >= 2).expect("disk I/O");
        let verified = |d: &&Digest| kv.verified(d).expect("disk I/O").is_some();
        let seen: Vec<&Digest> = digests.iter().filter(verified).collect();
        assert_eq!(seen.len(), 2, "the first run stopped after two files");
        write(&dir, seen[0], &[77; 1000]);
        let rest = verify_files(&dir, Some(&kv), &clock, || false).expect("disk I/O");
        assert_eq!(rest, VerifiedFiles { verified: 1, skipped: 1, damaged: 1 });
        assert_eq!((dir.bytes(seen[0]).expect("disk I/O"), kv.verified(seen[0]).expect("disk I/O")), (None, None));
        let _ = fs::remove_dir_all(&root);
    }

    #[test]
    fn corrupt_database_is_replaced() {
        let (root, dir, _) = three_blobs("anew");
        let path = root.join("kv.redb");
        let clock = clock();
        fs::write(&path, b"no database at all").expect("disk I/O");
        let kv = Kv::open(&path).expect("recreate database");
        let stats = verify_files(&dir, Some(&kv), &clock, || false).expect("disk I/O");
        assert_eq!(stats, VerifiedFiles { verified: 3, ..VerifiedFiles::default() });
        assert_eq!(
            verify_files(&dir, None, &clock, || false).expect("disk I/O"),
            stats,
            "verification also works without a database"
        );
        let _ = fs::remove_dir_all(&root);
    }
}
