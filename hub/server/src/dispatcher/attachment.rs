//! The logs, files and values that arrive with a task's result. They are checked like a blob before they are stored.

use bytes::Bytes;
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault, MemoryCause, NoBlobs};
use forge_protocol::limits::ATTACHMENT_BYTES_MAX;
use forge_tasks::command::{TaskResult, check_stored};

/// The small logs, files and values that arrive with a task's result. Together they are the only blob that the result
/// refers to. Cheap to clone.
#[derive(Clone)]
pub(super) struct Attachment {
    digest: Digest,
    pub contents: Bytes,
}

impl Attachment {
    pub fn new(contents: Vec<u8>) -> Attachment {
        Attachment { digest: Digest::of(&contents), contents: contents.into() }
    }

    /// Returns whether this attachment has the digest and size that `result` states. `is_compared` means that the
    /// result will be compared with another run of the task, and then the digests of the individual files have to be
    /// right too.
    pub fn matches(&self, task: ShardIndex, result: &TaskResult, is_compared: bool) -> bool {
        let has_claimed_digests = || check_stored(task, result, &WithAttachment(Some(self), &NoBlobs)).unwrap_or(false);
        (1..=ATTACHMENT_BYTES_MAX).contains(&self.contents.len())
            && result.describes_attachment(self.digest, self.contents.len() as u64)
            && (!is_compared || has_claimed_digests())
    }
}

/// A view of a blob store that also serves the bytes that arrived with a result (its attachment) as if they were
/// already a stored blob.
pub(super) struct WithAttachment<'a>(pub Option<&'a Attachment>, pub &'a dyn Blobs);

impl WithAttachment<'_> {
    fn contents(&self, digest: &Digest) -> Option<&[u8]> {
        self.0.filter(|attachment| attachment.digest == *digest).map(|attachment| &attachment.contents[..])
    }
}

impl Blobs for WithAttachment<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        match self.contents(digest) {
            Some(contents) => Ok(contents.len() as u64),
            None => self.1.bytes(digest),
        }
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        let wanted = self.contents(digest).and_then(|contents| contents.get(first as usize..)?.get(..buffer.len()));
        let Some(wanted) = wanted else { return self.1.read(digest, first, buffer) };
        buffer.copy_from_slice(wanted);
        Ok(())
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        self.1.put(parts)
    }

    fn reserve(&self, bytes: u64, cause: MemoryCause) -> Result<(), Fault> {
        self.1.reserve(bytes, cause)
    }

    fn ensure_wanted(&self) -> Result<(), Fault> {
        self.1.ensure_wanted()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_tasks::command::{Log, Outcome, Slice};

    #[test]
    fn result_must_name_all_of_its_attachment_and_nothing_else() {
        let attachment = Attachment::new(b"hello".to_vec());
        let whole = Slice { digest: attachment.digest, offset: 0, bytes: 5 };
        let log = |kept| Some(Log { kept, digest: attachment.digest, ..Log::default() });
        let honest = TaskResult { stdout: log(whole), ..TaskResult::default() };
        assert!(attachment.matches(0, &honest, true));

        let other = Digest::of(b"another task's pack");
        let forged = [
            TaskResult { stdout: log(Slice { bytes: 4, ..whole }), ..honest.clone() },
            TaskResult { stdout: log(Slice { offset: 1, ..whole }), ..honest.clone() },
            TaskResult { stderr: log(Slice { digest: other, ..whole }), ..honest.clone() },
            TaskResult { outcome: Outcome::Checkpointed(other), ..honest.clone() },
        ];
        for result in forged {
            assert!(!attachment.matches(0, &result, false), "{result:?}");
        }
        let false_claim = TaskResult { stdout: Some(Log { kept: whole, digest: other, ..Log::default() }), ..honest };
        assert!(!attachment.matches(0, &false_claim, true));
    }
}
