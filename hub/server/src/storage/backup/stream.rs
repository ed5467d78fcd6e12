//! The body of `GET /v1/backup`: files whose sizes are not known in advance.
//!
//! Each record is a kind byte, a little-endian `u32` length and that many bytes.

use super::folder::{BackupError, cannot_access};
use super::is_backup_file;
use bytes::{Buf, Bytes, BytesMut};
use forge_event::Digest;
use forge_log::BackupWriter;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

/// The kind of record that starts a new file of the backup. Its body is the file's name.
const FILE: u8 = 1;
const DATA: u8 = 2;
/// The last record of a complete backup.
const END: u8 = 3;
/// The last record of a failed backup, with the reason.
const FAILURE: u8 = 4;
const HEADER_BYTES: usize = 5;
const RECORD_BYTES_MAX: usize = 256 << 10;

/// Encodes files as records, and passes each record to `send`.
pub(super) struct Sender<F> {
    send: F,
    pending: Vec<u8>,
    hashers: Vec<(String, blake3::Hasher)>,
}

impl<F: FnMut(Bytes) -> io::Result<()>> Sender<F> {
    pub fn new(send: F) -> Sender<F> {
        Sender { send, pending: Vec::new(), hashers: Vec::new() }
    }

    fn record(&mut self, kind: u8, body: &[u8]) -> io::Result<()> {
        (self.send)([&[kind][..], &(body.len() as u32).to_le_bytes(), body].concat().into())
    }

    /// Returns the digest of every file so far.
    pub fn digests(&self) -> BTreeMap<String, String> {
        self.hashers.iter().map(|(name, hasher)| (name.clone(), Digest(hasher.finalize().into()).to_string())).collect()
    }

    /// Sends any buffered data, and then the record that marks the backup as complete.
    pub fn finish(&mut self) -> io::Result<()> {
        self.flush()?;
        self.record(END, &[])
    }

    /// Tells the client why the backup failed, unless that is because the client is gone.
    pub fn fail(&mut self, error: &io::Error) {
        if error.kind() != io::ErrorKind::BrokenPipe {
            let _ = self.record(FAILURE, error.to_string().as_bytes());
        }
    }
}

impl<F: FnMut(Bytes) -> io::Result<()>> Write for Sender<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.pending.len() == RECORD_BYTES_MAX {
            self.flush()?;
        }
        let piece = &bytes[..bytes.len().min(RECORD_BYTES_MAX - self.pending.len())];
        let (_, hasher) = self.hashers.last_mut().expect("a file has been started");
        hasher.update(piece);
        self.pending.extend_from_slice(piece);
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let pending = std::mem::take(&mut self.pending);
        if pending.is_empty() { Ok(()) } else { self.record(DATA, &pending) }
    }
}

impl<F: FnMut(Bytes) -> io::Result<()>> BackupWriter for Sender<F> {
    fn start_file(&mut self, name: &str) -> io::Result<()> {
        self.flush()?;
        self.hashers.push((name.into(), blake3::Hasher::new()));
        self.record(FILE, name.as_bytes())
    }
}

/// Unpacks a backup into a directory as it arrives. Only the owner can read the files.
pub struct Receiver {
    pub(super) dir: PathBuf,
    buffer: BytesMut,
    file: Option<(PathBuf, File)>,
    pub(super) is_complete: bool,
}

impl Receiver {
    pub(super) fn new(dir: PathBuf) -> Receiver {
        Receiver { dir, buffer: BytesMut::new(), file: None, is_complete: false }
    }

    /// Handles the next bytes of the stream. Blocks.
    ///
    /// # Errors
    /// If the node reports a failure, the stream is malformed, or a file cannot be written.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.buffer.extend_from_slice(bytes);
        while let Some(&[kind, a, b, c, d]) = self.buffer.first_chunk::<HEADER_BYTES>() {
            let length = u32::from_le_bytes([a, b, c, d]) as usize;
            if length > RECORD_BYTES_MAX {
                return Err(BackupError::Malformed);
            }
            if self.buffer.len() < HEADER_BYTES + length {
                break;
            }
            self.buffer.advance(HEADER_BYTES);
            let body = self.buffer.split_to(length);
            self.record(kind, &body)?;
        }
        Ok(())
    }

    /// Handles one record. Data is appended to the open file, and any other record first syncs and closes it.
    fn record(&mut self, kind: u8, body: &[u8]) -> Result<(), BackupError> {
        if let (DATA, Some((path, file))) = (kind, &mut self.file) {
            return file.write_all(body).map_err(cannot_access(path));
        }
        if let Some((path, file)) = self.file.take() {
            file.sync_all().map_err(cannot_access(&path))?;
        }
        match (kind, String::from_utf8_lossy(body)) {
            (FILE, name) if is_backup_file(&name) => {
                let path = self.dir.join(&*name);
                let file = File::options()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(&path)
                    .map_err(cannot_access(&path))?;
                self.file = Some((path, file));
            }
            (END, _) => self.is_complete = true,
            (FAILURE, reason) => return Err(BackupError::Node(reason.into())),
            _ => return Err(BackupError::Malformed),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(name: &str, contents: &[u8]) -> Vec<u8> {
        let mut stream = Vec::new();
        let mut sender = Sender::new(|record: Bytes| stream.write_all(&record));
        sender.start_file(name).and_then(|()| sender.write_all(contents)).and_then(|()| sender.finish()).expect("send");
        stream
    }

    #[test]
    fn file_arrives_in_chunks_of_any_size_and_is_complete_only_at_the_end() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let contents: Vec<u8> = (0..RECORD_BYTES_MAX + 9).map(|n| (n % 251) as u8).collect();
        let mut receiver = Receiver::new(dir.path().into());
        for chunk in encoded("entries", &contents).chunks(4099) {
            assert!(!receiver.is_complete);
            receiver.push(chunk).expect("receive");
        }
        assert!(receiver.is_complete && std::fs::read(dir.path().join("entries")).expect("read") == contents);
    }

    #[test]
    fn node_cannot_write_outside_the_directory() {
        let dir = tempfile::tempdir().expect("create temp dir");
        for name in ["../file", "/file", "a/../../file", ""] {
            let received = Receiver::new(dir.path().join("inner")).push(&encoded(name, b"x"));
            assert!(matches!(received, Err(BackupError::Malformed)), "{name}: {received:?}");
        }
    }
}
