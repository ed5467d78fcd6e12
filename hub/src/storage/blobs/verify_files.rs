//! Verifies the digests of all local blobs, and quarantines damaged ones.
//!
//! The local database keeps which files were verified, so that a restart continues where it stopped: reading terabytes
//! may take longer than the node's uptime. Files that changed since are read again.

use super::Folder;
use super::folder::if_exists;
use crate::clock::{Clock, changed_at};
use crate::storage::kv::{Kv, Verified};
use forge_event::Digest;
use forge_log::is_shortage;
use rustix::io::Errno;
use std::fs;
use std::io;
use tracing::warn;

/// Verified files, and their bytes, before the database is updated. This is what a restart may read twice.
const NOTED_COUNT_MAX: usize = 256;
const NOTED_BYTES_MAX: u64 = 1 << 30;

/// Counts of one run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VerifiedFiles {
    pub verified: u64,
    /// Verified before the last restart.
    pub skipped: u64,
    pub damaged: u64,
}

/// Verifies all files, or as many as possible before `stop`.
///
/// # Errors
/// If the disk fails. A failing database is only logged.
pub fn verify_files(
    folder: &Folder,
    mut kv: Option<&Kv>,
    clock: &Clock,
    stop: impl Fn() -> bool,
) -> io::Result<VerifiedFiles> {
    let now = clock.now();
    let interrupted = ask(&mut kv, Kv::scrub_started).flatten().filter(|began| *began <= now);
    let began = interrupted.unwrap_or(now);
    if interrupted.is_none() {
        ask(&mut kv, |kv| kv.start_scrub(now));
    }
    let (mut passed, mut noted, mut noted_bytes) = (VerifiedFiles::default(), Vec::new(), 0);
    for (digest, _) in folder.list(clock.now())? {
        if stop() {
            note(&mut kv, &mut noted);
            return Ok(passed);
        }
        // The file may have been deleted since it was listed.
        let Some(meta) = if_exists(fs::metadata(folder.path(&digest)))? else { continue };
        let (bytes, changed) = (meta.len(), changed_at(&meta));
        let known = ask(&mut kv, |kv| kv.verified(&digest)).flatten();
        let is_known = |v: Verified| (v.bytes, v.changed) == (bytes, changed) && v.at >= began && v.at <= clock.now();
        if known.is_some_and(is_known) {
            passed.skipped += 1;
            continue;
        }
        let is_whole = match folder.is_whole(&digest).or_else(|_| folder.is_whole(&digest)) {
            Err(error) if is_shortage(&error) => return Err(error),
            // A bad sector is damage. No error may keep the later files from being verified.
            Err(error) => {
                warn!(%digest, %error, "a blob cannot be read");
                (error.raw_os_error() == Some(Errno::IO.raw_os_error())).then_some(false)
            }
            Ok(whole) => whole,
        };
        match is_whole {
            Some(true) => {
                noted.push((digest, Some(Verified { bytes, changed, at: clock.now() })));
                passed.verified += 1;
            }
            Some(false) => {
                warn!(%digest, "a blob is damaged; it was quarantined and will be fetched from another node");
                folder.quarantine(&digest)?;
                noted.push((digest, None));
                passed.damaged += 1;
            }
            None => {}
        }
        noted_bytes += bytes;
        if noted.len() >= NOTED_COUNT_MAX || noted_bytes >= NOTED_BYTES_MAX {
            note(&mut kv, &mut noted);
            noted_bytes = 0;
        }
    }
    note(&mut kv, &mut noted);
    ask(&mut kv, |kv| kv.finish_scrub(began));
    Ok(passed)
}

/// Updates the database.
fn note(kv: &mut Option<&Kv>, noted: &mut Vec<(Digest, Option<Verified>)>) {
    let noted = std::mem::take(noted);
    if !noted.is_empty() {
        ask(kv, |kv| kv.record_verified(&noted));
    }
}

/// The database's answer. After an error, the verification continues without it.
fn ask<T>(kv: &mut Option<&Kv>, query: impl FnOnce(&Kv) -> io::Result<T>) -> Option<T> {
    let answer = query((*kv)?);
    if let Err(error) = &answer {
        warn!(%error, "the local database failed; the blobs are verified without it");
        *kv = None;
    }
    answer.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::Timestamp;
    use std::cell::Cell;
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::{Duration, SystemTime};

    /// Each call is a millisecond later.
    fn clock() -> Clock {
        let now = AtomicU64::new(1_000_000);
        Clock::supplied(Arc::new(move || Timestamp(now.fetch_add(1, Ordering::Relaxed))), Arc::new(|_| {}))
    }

    fn three_blobs(name: &str) -> (PathBuf, Folder, Vec<Digest>) {
        let root = std::env::temp_dir().join(format!("forge-pass-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&root);
        let folder = Folder::open(root.join("blobs")).expect("a temporary folder");
        let keep = |n: u8| folder.store(&mut [Ok::<_, io::Error>(vec![n; 1000])].into_iter()).expect("it is kept").0;
        let digests = (0..3).map(keep).collect();
        (root, folder, digests)
    }

    fn write(folder: &Folder, digest: &Digest, bytes: &[u8]) {
        fs::write(folder.path(digest), bytes).expect("a disk");
        let file = fs::File::options().write(true).open(folder.path(digest)).expect("a disk");
        file.set_modified(SystemTime::now() + Duration::from_secs(1)).expect("a disk");
    }

    #[test]
    fn an_interrupted_verification_continues() {
        let (root, folder, digests) = three_blobs("cut");
        let (path, clock) = (root.join("kv.redb"), clock());
        let looks = Cell::new(0);
        let stop = || looks.replace(looks.get() + 1) >= 2;
        let kv = Kv::open(&path).expect("a disk");
        let first = verify_files(&folder, Some(&kv), &clock, stop).expect("a disk");
        assert_eq!(first, VerifiedFiles { verified: 2, ..VerifiedFiles::default() });
        drop(kv);
        let kv = Kv::open(&path).expect("a disk");
        let second = verify_files(&folder, Some(&kv), &clock, || false).expect("a disk");
        assert_eq!(second, VerifiedFiles { verified: 1, skipped: 2, damaged: 0 });
        assert_eq!((kv.blob_count().expect("a disk"), kv.scrub_started().expect("a disk")), (3, None));
        // The next run reads everything again, and forgets deleted files.
        folder.remove(&digests[0]).expect("a disk");
        let third = verify_files(&folder, Some(&kv), &clock, || false).expect("a disk");
        assert_eq!(
            (third, kv.blob_count().expect("a disk")),
            (VerifiedFiles { verified: 2, ..VerifiedFiles::default() }, 2)
        );
        let _ = fs::remove_dir_all(&root);
    }

    #[test]
    fn a_changed_file_is_verified_again_and_quarantined_if_damaged() {
        let (root, folder, digests) = three_blobs("flip");
        let (kv, clock) = (Kv::open(&root.join("kv.redb")).expect("a disk"), clock());
        let looks = Cell::new(0);
        verify_files(&folder, Some(&kv), &clock, || looks.replace(looks.get() + 1) >= 2).expect("a disk");
        let verified = |d: &&Digest| kv.verified(d).expect("a disk").is_some();
        let seen: Vec<&Digest> = digests.iter().filter(verified).collect();
        assert_eq!(seen.len(), 2, "the pass was cut behind two files");
        write(&folder, seen[0], &[77; 1000]);
        let rest = verify_files(&folder, Some(&kv), &clock, || false).expect("a disk");
        assert_eq!(rest, VerifiedFiles { verified: 1, skipped: 1, damaged: 1 });
        assert_eq!((folder.bytes(seen[0]).expect("a disk"), kv.verified(seen[0]).expect("a disk")), (None, None));
        let _ = fs::remove_dir_all(&root);
    }

    #[test]
    fn a_damaged_database_is_replaced() {
        let (root, folder, _) = three_blobs("anew");
        let (path, clock) = (root.join("kv.redb"), clock());
        fs::write(&path, b"no database at all").expect("a disk");
        let kv = Kv::open(&path).expect("it is replaced");
        let passed = verify_files(&folder, Some(&kv), &clock, || false).expect("a disk");
        assert_eq!(passed, VerifiedFiles { verified: 3, ..VerifiedFiles::default() });
        assert_eq!(verify_files(&folder, None, &clock, || false).expect("a disk"), passed, "without an index as well");
        let _ = fs::remove_dir_all(&root);
    }
}
