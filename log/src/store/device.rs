//! Backing storage for the journal and redb: two files, or one virtual disk in simulations.

use super::journal::BLOCK_BYTES;
use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Size of each half of the write-ahead journal's file. One half is filled while the other is flushed to redb.
pub const HALF_BYTES: usize = 4 << 20;
/// Size of each half of the journal on a virtual disk. It is small so that simulations wrap around often.
pub const HALF_BYTES_VIRTUAL: usize = 64 << 10;

const JOURNAL_BYTES_VIRTUAL: u64 = 2 * HALF_BYTES_VIRTUAL as u64;

/// Returns the path of the journal that belongs to the database file `redb`.
pub fn journal_path(redb: &Path) -> PathBuf {
    redb.with_extension("journal")
}

/// Prefixes an error with the file's path.
pub fn named(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Creates an empty journal, writing every block up front so that later writes change no metadata.
///
/// Blocks are written one at a time. Linux caches a single large write as one large folio and then scans all of it on
/// every block write, which costs 10% of the writer's time.
///
/// # Errors
/// If the file cannot be written.
pub fn create_journal(path: &Path) -> io::Result<()> {
    let mut file = File::create(path)?;
    for _ in 0..2 * HALF_BYTES / BLOCK_BYTES {
        file.write_all(&[0; BLOCK_BYTES])?;
    }
    file.sync_all()
}

/// Opens an existing journal file.
///
/// # Errors
/// `InvalidData` if the file is missing or has the wrong size, since acknowledged entries may have been lost.
pub fn open_journal(path: &Path) -> io::Result<Arc<dyn StorageBackend>> {
    let bad = |reason: String| io::Error::new(io::ErrorKind::InvalidData, format!("{} {reason}", path.display()));
    let length = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(bad("is missing".into())),
        other => other?.len(),
    };
    if length != 2 * HALF_BYTES as u64 {
        return Err(bad(format!("is {length} bytes long; expected {}", 2 * HALF_BYTES)));
    }
    let file = File::options().read(true).write(true).open(path).map_err(|error| named(path, &error))?;
    // Turn readahead off, because it would cache the file in large multi-page units, which slow down small writes. This
    // is only a hint, so errors are ignored.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random);
    Ok(Arc::new(FileBackend::new(file)))
}

/// The part of a simulation's virtual disk that redb uses: everything after the journal.
#[derive(Debug)]
pub struct AfterJournal(Arc<dyn StorageBackend>);

impl AfterJournal {
    /// Wraps `disk`, and first reserves space for the journal if the disk is new.
    ///
    /// # Errors
    /// If the disk cannot be measured, extended or synced.
    pub fn on(disk: Arc<dyn StorageBackend>) -> io::Result<AfterJournal> {
        if disk.len()? < JOURNAL_BYTES_VIRTUAL {
            disk.set_len(JOURNAL_BYTES_VIRTUAL)?;
            disk.sync_data()?;
        }
        Ok(AfterJournal(disk))
    }
}

impl StorageBackend for AfterJournal {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len()?.saturating_sub(JOURNAL_BYTES_VIRTUAL))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.read(JOURNAL_BYTES_VIRTUAL + offset, out)
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        self.0.set_len(JOURNAL_BYTES_VIRTUAL + length)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.write(JOURNAL_BYTES_VIRTUAL + offset, data)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.0.close()
    }
}
