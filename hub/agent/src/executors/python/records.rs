//! Collects the pickled return values and exceptions (the *records*) of a batch of Python calls. Together, they may be
//! too large for memory.

use crate::attempt::Contents;
use crate::machine::disk;
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The most bytes of Python calls' results that are buffered in memory. Beyond that, they are written to a temporary
/// file.
pub const MEMORY_BYTES_MAX: usize = 1 << 20;

/// Collects the results of a batch of Python calls, in memory at first and in a file once they are large.
#[derive(Debug)]
pub struct Records<'a> {
    folder: &'a Path,
    /// The file with the first `spilled` bytes of the records. `memory` has the rest.
    file: Option<File>,
    spilled: u64,
    /// The running hash of the bytes that have been written to the file. `None` if the file has since been truncated,
    /// which makes the hash invalid.
    hasher: Option<blake3::Hasher>,
    memory: Vec<u8>,
}

impl<'a> Records<'a> {
    /// Returns an empty buffer that spills to a file in `folder`.
    pub fn new(folder: &'a Path) -> Records<'a> {
        Records { folder, file: None, spilled: 0, hasher: Some(blake3::Hasher::new()), memory: Vec::new() }
    }

    /// Returns the size of the records so far.
    pub fn bytes(&self) -> u64 {
        self.spilled + self.memory.len() as u64
    }

    /// Appends bytes, and moves the buffer to disk if it has grown too large.
    ///
    /// # Errors
    /// `scratch_unwritable`.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        self.memory.extend_from_slice(bytes);
        // Aligned blocks are the fastest to hash and to write.
        while self.memory.len() > MEMORY_BYTES_MAX {
            self.spill(MEMORY_BYTES_MAX).map_err(unwritable)?;
        }
        Ok(())
    }

    /// Keeps only the first `bytes`.
    pub fn truncate(&mut self, bytes: u64) {
        if bytes < self.spilled {
            self.spilled = bytes;
            self.hasher = None;
        }
        self.memory.truncate((bytes - self.spilled) as usize);
    }

    /// Moves the first `bytes` in memory to the file, which is created on first use.
    fn spill(&mut self, bytes: usize) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => fs::create_dir_all(self.folder).and_then(|()| tempfile::tempfile_in(self.folder))?,
        };
        let block = &self.memory[..bytes];
        self.file.insert(file).write_all_at(block, self.spilled)?;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(block);
        }
        self.spilled += bytes as u64;
        self.memory.drain(..bytes);
        Ok(())
    }

    /// Returns all records, in memory or as a file.
    ///
    /// # Errors
    /// See [`Records::append`].
    pub fn finish(mut self) -> Result<Contents, Fault> {
        if self.spilled > 0 {
            self.spill(self.memory.len()).map_err(unwritable)?;
        }
        let digest = self.hasher.map(|hasher| Digest(hasher.finalize().into()));
        Ok(match self.file {
            Some(file) if self.spilled > 0 => Contents::File { file, bytes: self.spilled, digest },
            _ => Contents::Bytes(self.memory),
        })
    }
}

fn unwritable(error: io::Error) -> Fault {
    disk::fault(FailureCode::ScratchUnwritable, "the task's return values", &error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_bytes_are_replaced_in_memory_and_on_disk() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let large = MEMORY_BYTES_MAX + 1;
        for (kept, dropped) in [(3, 5), (0, large), (3, large), (large, 5), (large, large)] {
            let mut records = Records::new(folder.path());
            records.append(&vec![1; kept]).and_then(|()| records.append(&vec![2; dropped])).expect("append");
            records.truncate(kept as u64);
            records.append(&[3]).expect("append");
            let found = match records.finish().expect("finish") {
                Contents::Closed { .. } => unreachable!("records are in no folder"),
                Contents::Bytes(bytes) => bytes,
                Contents::File { file, bytes, digest } => {
                    let mut found = vec![0; bytes as usize];
                    file.read_exact_at(&mut found, 0).expect("read");
                    let expected = if dropped == large { None } else { Some(Digest::of(&found)) };
                    assert_eq!(digest, expected, "{kept} kept, {dropped} dropped");
                    found
                }
            };
            assert!(found == [vec![1; kept], vec![3]].concat(), "{kept} kept, {dropped} dropped");
        }
    }
}
