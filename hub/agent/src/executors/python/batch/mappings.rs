//! Answers a worker's requests to map one of its job's objects.

use super::{Batch, Interruption, Process};
use forge_event::Digest;

impl Batch<'_> {
    /// Returns the path of the file that a worker has asked for, or `None` unless that is a whole object of its job.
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
