//! Answers a worker's requests for its function, its items and other objects.

use super::{Batch, Interruption};
use forge_adapters::command::Slice;
use forge_adapters::python::Source;
use forge_event::Digest;

/// Maximum size of a part of a pickle that is sent to a worker.
pub(super) const READ_BYTES_MAX: u64 = 1 << 20;

impl Batch<'_> {
    /// Returns the bytes that a worker has asked for, as far as they exist, or `None` if they are not its job's.
    pub(super) fn read(&self, request: &[u8]) -> Result<Option<Vec<u8>>, Interruption> {
        let (name, offset, length): (String, u64, u64) =
            serde_json::from_slice(request).map_err(|_| Interruption::InvalidReply)?;

        // `name` is "function", "items", the digest of one of the job's objects, or a job whose result is an argument.
        let object = name.parse::<Digest>().ok().filter(|digest| self.spec.objects.contains(digest));
        let argument = self.spec.argument_jobs.iter().zip(&self.payload.arguments).find(|(job, _)| **job == name);
        let object = object.or(argument.map(|(_, digest)| *digest)).map(Source::Blob);
        let source = match (name.as_str(), &object) {
            ("function", _) => &self.spec.function,
            ("items", _) => &self.spec.items,
            (_, Some(object)) => object,
            (_, None) => return Ok(None),
        };
        let blobs = self.capture.host.blobs();
        let bytes = source.bytes(blobs)?.saturating_sub(offset).min(length);
        // A reply has at most `READ_BYTES_MAX` bytes, but download the whole requested range now, because the worker
        // will ask for the rest next.
        if let Some(digest) = source.blob()
            && let Some(shard) = crate::blobs::ShardBlobs::of(self.capture.host)
        {
            shard.fetch([Slice { digest, offset, bytes }])?;
        }
        let mut part = vec![0; bytes.min(READ_BYTES_MAX) as usize];
        if !part.is_empty() {
            source.read(offset, &mut part, blobs)?;
        }
        Ok(Some(part))
    }
}
