//! Answers a Python worker's requests for data: the pickled function, the arguments of its calls (items), and other
//! objects of its job.

use super::{Batch, Interruption};
use forge_event::Digest;
use forge_tasks::command::Slice;
use forge_tasks::python::Source;

/// Maximum size of a part of a pickle that is sent to a worker.
pub(super) const READ_BYTES_MAX: u64 = 1 << 20;
/// If a call's argument is the result of another job, it can be spread over many blobs. At most this many of them are
/// downloaded before the worker asks for them.
const FETCHED_SLICES_MAX: usize = 8;

impl Batch<'_> {
    /// Handles a worker's request for a byte range of the job's function, arguments or objects. Returns the bytes,
    /// which may be fewer than requested, or `None` if the request names something that does not belong to the job.
    pub(super) fn read(&self, request: &[u8]) -> Result<Option<Vec<u8>>, Interruption> {
        let (name, offset, length): (String, u64, u64) =
            serde_json::from_slice(request).map_err(|_| Interruption::InvalidReply)?;

        // `name` is "function", "items", the digest of one of the job's objects, or a job whose result is an argument.
        if let Some(position) = self.spec.argument_jobs.iter().position(|job| *job == name) {
            let parts = self.payload.argument(position, self.capture.host.blobs())?;
            return self.read_slices(&select(&parts, offset, length)).map(Some);
        }
        let object = name.parse::<Digest>().ok().filter(|digest| self.spec.objects.contains(digest)).map(Source::Blob);
        let source = match (name.as_str(), &object) {
            ("function", _) => &self.spec.function,
            ("items", _) => &self.spec.items,
            (_, Some(object)) => object,
            (_, None) => return Ok(None),
        };
        let blobs = self.capture.host.blobs();
        let bytes = source.bytes(blobs)?.saturating_sub(offset).min(length);
        if let Some(digest) = source.blob() {
            return self.read_slices(&[Slice { digest, offset, bytes }]).map(Some);
        }
        let mut reply = vec![0; bytes as usize];
        if !reply.is_empty() {
            source.read(offset, &mut reply, blobs)?;
        }
        Ok(Some(reply))
    }

    /// Returns the first [`READ_BYTES_MAX`] bytes of the concatenated slices.
    fn read_slices(&self, slices: &[Slice]) -> Result<Vec<u8>, Interruption> {
        // Download more than the reply, because the worker will ask for the rest next.
        if let Some(shard) = self.capture.host.shard_blobs() {
            shard.fetch(slices.iter().copied().take(FETCHED_SLICES_MAX))?;
        }
        let mut reply = Vec::new();
        for slice in select(slices, 0, READ_BYTES_MAX) {
            let start = reply.len();
            reply.resize(start + slice.bytes as usize, 0);
            self.capture.host.blobs().read(&slice.digest, slice.offset, &mut reply[start..])?;
        }
        Ok(reply)
    }
}

/// Treats `parts` as one concatenated stream, and returns the slices that cover `length` bytes of it from `offset`.
/// They cover less if the stream ends earlier. No returned slice is empty.
fn select(parts: &[Slice], mut offset: u64, mut length: u64) -> Vec<Slice> {
    let mut selected = Vec::new();
    for part in parts {
        let bytes = part.bytes.saturating_sub(offset).min(length);
        if bytes > 0 {
            selected.push(Slice { digest: part.digest, offset: part.offset + offset, bytes });
        }
        offset = offset.saturating_sub(part.bytes);
        length -= bytes;
    }
    selected
}
