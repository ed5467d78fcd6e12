//! Answers a Python worker's requests to memory-map one of the objects that were uploaded with its job, instead of
//! receiving a copy.

use super::{Batch, Interruption, Process};
use forge_event::Digest;

impl Batch<'_> {
    /// Handles a worker's request to memory-map an uploaded object: links the object's blob into the sandbox, and
    /// returns the path of that file. Returns `None` if the request is not for a whole object of the worker's job, or
    /// the file cannot be linked.
    pub(super) fn link(&self, request: &[u8], process: &mut Process) -> Result<Option<Vec<u8>>, Interruption> {
        let (name, bytes, mapped): (String, u64, Vec<String>) =
            serde_json::from_slice(request).map_err(|_| Interruption::InvalidReply)?;
        let Ok(digest) = name.parse::<Digest>() else { return Ok(None) };
        let Some(blobs) = self.capture.host.shard_blobs() else { return Ok(None) };
        if !self.spec.objects.contains(&digest) || self.capture.host.blobs().bytes(&digest)? != bytes {
            return Ok(None);
        }
        let in_use: Vec<Digest> = mapped.iter().filter_map(|name| name.parse().ok()).collect();
        let path = process.worker.workspace.link_blob(digest, &in_use, self.disk_bytes, blobs)?;
        Ok(path.map(String::into_bytes))
    }
}
