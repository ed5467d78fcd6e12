//! An in-memory blob store.

use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// An in-memory blob store.
#[derive(Default, Debug)]
pub struct MemoryBlobs(RefCell<BTreeMap<Digest, Vec<u8>>>);

impl MemoryBlobs {
    /// Stores a blob and returns its digest.
    pub fn keep(&self, bytes: &[u8]) -> Digest {
        let digest = Digest::of(bytes);
        self.0.borrow_mut().insert(digest, bytes.to_vec());
        digest
    }

    /// Returns the digests of all blobs in ascending order.
    pub fn digests(&self) -> Vec<Digest> {
        self.0.borrow().keys().copied().collect()
    }

    pub fn get(&self, digest: &Digest) -> Option<Vec<u8>> {
        self.0.borrow().get(digest).cloned()
    }
}

impl Blobs for MemoryBlobs {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        let found = self.0.borrow().get(digest).map(|b| b.len() as u64);
        found.ok_or_else(|| Fault::new(FailureCode::BlobMissing, format!("blob {digest} not found")))
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        self.bytes(digest)?;
        let blobs = self.0.borrow();
        let part = blobs.get(digest).and_then(|b| b.get(first as usize..)?.get(..buffer.len()));
        let part =
            part.ok_or_else(|| Fault::new(FailureCode::BlobUnreadable, format!("read past the end of blob {digest}")))?;
        buffer.copy_from_slice(part);
        Ok(())
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let mut bytes = Vec::new();
        for part in parts {
            bytes.extend_from_slice(&part?);
        }
        Ok((self.keep(&bytes), bytes.len() as u64))
    }
}
