//! Reads an export from disk with bounded memory.

use crate::terminal::fail::{Failure, OTHER, VERIFICATION};
use forge_event::archive::{ArchiveError, Reader};
use forge_hub::handle::committed;
use forge_projections::World;
use forge_projections::replay::{SOURCE_BYTES_MIN, Source};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// How many bytes are read from the start of an export to tell whether it begins with a snapshot.
const START_BYTES: u64 = 32;

/// The batches of an export.
pub struct ExportFile<'a> {
    path: &'a Path,
    input: Box<dyn Read>,
    /// The bytes from `offset` onwards that have been read.
    window: Vec<u8>,
    offset: usize,
    failure: Option<io::Error>,
}

impl ExportFile<'_> {
    /// Opens an export, and returns the snapshot that it begins with if the log was pruned.
    ///
    /// # Errors
    /// If the file cannot be read, has an unsupported format, or begins with a corrupt snapshot.
    pub fn open(path: &Path) -> Result<(ExportFile<'_>, Option<World>), Failure> {
        let mut file = File::open(path).map_err(|error| failure(path, &error))?;
        let mut start = Vec::new();
        (&mut file).take(START_BYTES).read_to_end(&mut start).map_err(|error| failure(path, &error))?;
        let has_snapshot = forge_log::is_snapshot(&start);
        let mut input: Box<dyn Read> = Box::new(io::Cursor::new(start).chain(file));
        let snapshot = has_snapshot.then(|| committed::load(&mut input)).transpose();
        let snapshot = snapshot.map_err(|error| failure(path, &error))?;
        let mut export = ExportFile { path, input, window: Vec::new(), offset: 0, failure: None };
        if let Err(ArchiveError::Format(error)) = Reader::new(export.bytes_from(0)) {
            return Err(failure(path, &io::Error::new(io::ErrorKind::Unsupported, error.to_string())));
        }
        Ok((export, snapshot))
    }

    /// Reports a read error, which the verifier would mistake for a truncated file.
    pub fn close(self) -> Result<(), Failure> {
        self.failure.map_or(Ok(()), |error| Err(failure(self.path, &error)))
    }
}

impl Source for ExportFile<'_> {
    fn bytes_from(&mut self, offset: usize) -> &[u8] {
        if self.offset + self.window.len() < offset + SOURCE_BYTES_MIN && self.failure.is_none() {
            let read = (&mut self.input).take(2 * SOURCE_BYTES_MIN as u64).read_to_end(&mut self.window);
            // Drop the consumed bytes only if more were read. Near the end of the file, every batch gets here, and each
            // would otherwise shift the rest of the buffer again.
            if !matches!(read, Ok(0)) {
                self.window.drain(..offset - self.offset);
                self.offset = offset;
            }
            self.failure = read.err();
        }
        &self.window[offset - self.offset..]
    }
}

pub fn failure(path: &Path, error: &io::Error) -> Failure {
    let path = path.display();
    match error.kind() {
        io::ErrorKind::Unsupported => Failure::new(OTHER, "unsupported_format", format!("{path}: {error}")),
        io::ErrorKind::InvalidData => Failure::new(VERIFICATION, "unverified", format!("{path}: {error}")),
        _ => Failure::new(OTHER, "unreadable", format!("failed to read {path}: {error}")),
    }
}
