//! Simulated snapshot and archive files. Writes are atomic: a file is either complete or absent.

use crate::storage::Powered;
use forge_log::files::{FileWriter, Files};
use std::io;

/// The simulated disk never fills up.
const FREE_BYTES: u64 = 1 << 40;

/// A handle to the files, valid until the node loses power.
#[derive(Debug)]
pub struct VirtualFiles(pub Powered);

struct Writer {
    powered: Powered,
    name: String,
    bytes: Vec<u8>,
}

impl Files for VirtualFiles {
    fn create(&self, name: &str) -> io::Result<Box<dyn FileWriter>> {
        drop(self.0.write()?);
        Ok(Box::new(Writer { powered: self.0.clone(), name: name.into(), bytes: Vec::new() }))
    }

    fn read_at(&self, name: &str, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let inner = self.0.read()?;
        let bytes = inner.files.get(name).ok_or(io::ErrorKind::NotFound)?;
        let from = (offset as usize).min(bytes.len());
        let to = from.saturating_add(length).min(bytes.len());
        Ok(bytes[from..to].to_vec())
    }

    fn length(&self, name: &str) -> io::Result<u64> {
        let inner = self.0.read()?;
        Ok(inner.files.get(name).ok_or(io::ErrorKind::NotFound)?.len() as u64)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let inner = self.0.read()?;
        let prefix = format!("{dir}/");
        let names = inner.files.keys().filter_map(|name| name.strip_prefix(&prefix));
        Ok(names.filter(|name| !name.contains('/')).map(str::to_owned).collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.write()?.files.remove(name);
        Ok(())
    }

    fn quarantine(&self, name: &str) -> io::Result<()> {
        let mut inner = self.0.write()?;
        if let Some(bytes) = inner.files.remove(name) {
            inner.files.insert(format!("quarantine/{name}"), bytes);
        }
        Ok(())
    }

    fn remove_quarantined(&self, name: &str) -> io::Result<()> {
        self.0.write()?.files.remove(&format!("quarantine/{name}"));
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.0.read().map(|_| FREE_BYTES)
    }

    fn reserve(&self, _bytes: u64) -> io::Result<()> {
        self.0.read().map(drop)
    }
}

impl FileWriter for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        drop(self.powered.write()?);
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        let Writer { powered, name, bytes } = *self;
        // Simulates the file's fsync.
        drop(powered.write()?);
        let (before, survives) = {
            let mut inner = powered.write()?;
            (inner.files.insert(name.clone(), bytes.into()), inner.rng.chance(500))
        };
        // Simulates the directory's fsync, without which the rename may be lost.
        let synced = powered.write().map(drop);
        if synced.is_err() && !survives {
            powered.undo(&name, before);
        }
        synced
    }
}
