//! Captures a task's stdout and stderr. If a task prints more than the limit, the first and the last bytes are kept.

use crate::machine::disk;
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode};
use forge_protocol::log::{LogPart, Stream, part_at};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The most bytes of a task's stdout or stderr that are kept in memory. A larger log is moved to a temporary file.
const MEMORY_BYTES_MAX: u64 = 1 << 20;

/// A task's standard output and standard error. Clones share them.
#[derive(Clone, Debug)]
pub struct Logs(Arc<[Log; 2]>);

impl Logs {
    /// Creates two logs that keep at most `bytes_max` bytes each, in `folder` if they get large.
    pub fn new(bytes_max: u64, folder: &Path) -> Logs {
        Logs(Arc::new([Log::new(bytes_max, folder), Log::new(bytes_max, folder)]))
    }

    /// Returns the log of stdout or of stderr.
    pub fn of(&self, stream: Stream) -> &Log {
        &self.0[stream as usize]
    }
}

/// The captured stdout or stderr of a task. Half of the size limit is for the first bytes that the task printed, and
/// the other half is a ring buffer of the latest bytes.
#[derive(Debug)]
pub struct Log {
    head_bytes: u64,
    /// The capacity of the ring buffer for the latest bytes. At least 1.
    tail_bytes: u64,
    folder: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    written: u64,
    hasher: blake3::Hasher,
    /// The kept bytes while the log is small. Empty once they have moved to `file`.
    memory: Vec<u8>,
    file: Option<File>,
}

impl Log {
    fn new(bytes_max: u64, folder: &Path) -> Log {
        let head_bytes = bytes_max / 2;
        let tail_bytes = bytes_max.div_ceil(2).max(1);
        Log { head_bytes, tail_bytes, folder: folder.to_owned(), state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how many bytes the program has written, including those that were not kept.
    pub fn written(&self) -> u64 {
        self.state().written
    }

    /// Returns the digest of all that the program has written.
    pub fn digest(&self) -> Digest {
        Digest(self.state().hasher.finalize().into())
    }

    /// Returns the range of offsets in the middle of the output that was dropped to stay within the size limit. The
    /// range is empty if nothing was dropped.
    pub fn omitted(&self) -> Range<u64> {
        self.omitted_of(self.written())
    }

    /// Returns the range of offsets that has been dropped from the middle of the log once the program has printed
    /// `written` bytes.
    fn omitted_of(&self, written: u64) -> Range<u64> {
        let end = written.saturating_sub(self.tail_bytes);
        if end > self.head_bytes { self.head_bytes..end } else { 0..0 }
    }

    /// Returns where the byte at `offset` is stored, and how many of the `length` bytes from there are contiguous.
    fn locate(&self, offset: u64, length: usize) -> (u64, usize) {
        // The tail is a ring buffer that follows the head.
        let position = if offset < self.head_bytes {
            offset
        } else {
            self.head_bytes + (offset - self.head_bytes) % self.tail_bytes
        };
        let contiguous = self.head_bytes + self.tail_bytes - position;
        (position, contiguous.min(length as u64) as usize)
    }

    /// Appends bytes that the program has printed to the log.
    ///
    /// # Errors
    /// `scratch_unwritable` if the log's temporary file cannot be written.
    pub fn append(&self, mut bytes: &[u8]) -> Result<(), Fault> {
        let mut state = self.state();
        state.hasher.update(bytes);
        while !bytes.is_empty() {
            let (position, count) = self.locate(state.written, bytes.len());
            let written = state.write_at(&bytes[..count], position, &self.folder);
            written.map_err(|error| disk::fault(FailureCode::ScratchUnwritable, "the task's log", &error))?;
            state.written += count as u64;
            bytes = &bytes[count..];
        }
        Ok(())
    }

    /// Returns the next part of the log from `offset` on. A part has a limited size, and ends where bytes were omitted.
    ///
    /// # Errors
    /// `scratch_unreadable` if the log's temporary file cannot be read.
    pub fn read(&self, offset: u64) -> Result<LogPart, Fault> {
        let state = self.state();
        let range = part_at(offset, &self.omitted_of(state.written), state.written);
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let mut filled = 0;
        while filled < bytes.len() {
            let (position, count) = self.locate(range.start + filled as u64, bytes.len() - filled);
            let read = state.read_at(&mut bytes[filled..filled + count], position);
            read.map_err(|error| {
                Fault::new(FailureCode::ScratchUnreadable, format!("cannot read the task's log: {error}"))
            })?;
            filled += count;
        }
        Ok(LogPart { offset: range.start, bytes, written: state.written })
    }

    /// Returns all the bytes that were kept, in parts.
    pub fn parts(&self) -> impl Iterator<Item = Result<Vec<u8>, Fault>> {
        let mut offset = 0;
        std::iter::from_fn(move || match self.read(offset) {
            Ok(part) => {
                offset = part.offset + part.bytes.len() as u64;
                if part.bytes.is_empty() { None } else { Some(Ok(part.bytes)) }
            }
            Err(fault) => {
                // The next read is then empty, which ends the iteration.
                offset = u64::MAX;
                Some(Err(fault))
            }
        })
    }
}

impl State {
    /// Stores bytes at `position`. Moves the log to a file in `folder` first if it would get too large for memory.
    fn write_at(&mut self, bytes: &[u8], position: u64, folder: &Path) -> io::Result<()> {
        let end = position + bytes.len() as u64;
        if self.file.is_none() && end > MEMORY_BYTES_MAX {
            fs::create_dir_all(folder)?;
            let file = tempfile::tempfile_in(folder)?;
            file.write_all_at(&self.memory, 0)?;
            self.file = Some(file);
            self.memory = Vec::new();
        }
        if let Some(file) = &self.file {
            return file.write_all_at(bytes, position);
        }
        self.memory.resize(self.memory.len().max(end as usize), 0);
        self.memory[position as usize..end as usize].copy_from_slice(bytes);
        Ok(())
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<()> {
        if let Some(file) = &self.file {
            return file.read_exact_at(buffer, position);
        }
        buffer.copy_from_slice(&self.memory[position as usize..position as usize + buffer.len()]);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_and_last_bytes_are_kept_in_memory_and_on_disk() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let large = MEMORY_BYTES_MAX as usize + 11;
        for (limit, length, step) in [(10, 10, 3), (10, 11, 1), (11, 1000, 7), (10, 99, 99), (large, 3 * large, 70_001)]
        {
            let mut printed = vec![0; length];
            blake3::Hasher::new().finalize_xof().fill(&mut printed);
            let log = Log::new(limit as u64, folder.path());
            printed.chunks(step).for_each(|chunk| log.append(chunk).expect("append"));
            let tail = length - limit.div_ceil(2);
            let kept = log.parts().collect::<Result<Vec<_>, _>>().expect("read").concat();
            assert!(kept == [&printed[..limit / 2], &printed[tail..]].concat(), "{length} bytes, limit {limit}");
            assert_eq!((log.written(), log.omitted().count()), (length as u64, length - limit));
            assert_eq!(log.read(limit as u64 / 2).expect("read").offset, tail as u64);
            assert_eq!(log.state().file.is_some(), limit == large);
        }
    }

    #[test]
    fn reader_that_keeps_up_misses_nothing() {
        let log = Log::new(8, Path::new("unused"));
        let mut seen = Vec::new();
        for word in ["one ", "two ", "six ", "a ", "ten"] {
            log.append(word.as_bytes()).expect("append");
            seen.extend(log.read(seen.len() as u64).expect("read").bytes);
        }
        assert_eq!(seen, b"one two six a ten");
    }
}
