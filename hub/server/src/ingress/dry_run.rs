//! Blobs for planning a job that has not been submitted, which must store nothing.

use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// How much of a written blob can be read back. A plan reads only the headers of the arrays that it has converted.
const HEAD_BYTES_MAX: usize = 4096;

/// Wraps blobs that only hash what is written, and remembers the size and the first bytes of each.
pub struct DryRun<'b> {
    blobs: &'b dyn Blobs,
    written: RefCell<BTreeMap<Digest, (u64, Vec<u8>)>>,
}

impl<'b> DryRun<'b> {
    /// Wraps `blobs` for a dry run that has written nothing yet.
    pub fn new(blobs: &'b dyn Blobs) -> DryRun<'b> {
        DryRun { blobs, written: RefCell::default() }
    }
}

impl Blobs for DryRun<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        if let Some((bytes, _)) = self.written.borrow().get(digest) {
            return Ok(*bytes);
        }
        self.blobs.bytes(digest)
    }

    /// Reads from the first bytes that `put` has kept of a blob, or else from the underlying blobs.
    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        let written = self.written.borrow();
        match written.get(digest).and_then(|(_, head)| head.get(first as usize..)?.get(..buffer.len())) {
            Some(part) => buffer.copy_from_slice(part),
            None => self.blobs.read(digest, first, buffer)?,
        }
        Ok(())
    }

    /// Passes a blob on, and remembers its size and its first `HEAD_BYTES_MAX` bytes for later reads.
    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let mut head = Vec::new();
        let (digest, bytes) = self.blobs.put(&mut parts.inspect(|part| {
            let room = HEAD_BYTES_MAX - head.len();
            head.extend(part.iter().flatten().take(room).copied());
        }))?;
        self.written.borrow_mut().insert(digest, (bytes, head));
        Ok((digest, bytes))
    }
}
