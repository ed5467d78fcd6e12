//! The services that an agent provides to a running kernel: cancellation, blobs and checkpoints.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::any::Any;
use forge_contract::adapter::{Blobs, Fault, NoBlobs};
use forge_event::{Digest, FailureCode, Resources};

/// A value that an agent keeps in memory between shards.
pub type Kept = Arc<dyn Any + Send + Sync>;

/// Why a shard stopped without a result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stop {
    /// The hub no longer wants the result.
    Cancelled,
    /// The payload cannot be decoded.
    BadPayload,
    /// The shard failed, with a code and a message.
    Failed { code: FailureCode, detail: String },
}

impl Stop {
    /// Returns a shard failure with this code and a message for the user.
    pub fn failed(code: FailureCode, detail: impl Into<String>) -> Stop {
        Stop::Failed { code, detail: detail.into() }
    }
}

impl<F: Into<Fault>> From<F> for Stop {
    fn from(fault: F) -> Stop {
        let Fault { code, detail, .. } = fault.into();
        if code == FailureCode::Cancelled { Stop::Cancelled } else { Stop::Failed { code, detail } }
    }
}

/// The services that an agent provides to a kernel, the code that computes a built-in kind's shard: progress reports,
/// cancellation, blobs and checkpoints.
pub trait Host {
    /// Reports that `done` of `total` steps are complete, in any unit. A kernel must call this every few milliseconds.
    ///
    /// The host keeps the largest fraction reported, so `progress(0, 1)` only checks for cancellation.
    ///
    /// # Errors
    /// [`Stop::Cancelled`], which the kernel must propagate.
    fn progress(&mut self, done: u64, total: u64) -> Result<(), Stop>;

    /// Returns the blob store. A stored blob is durable once [`Blobs::put`] returns.
    fn blobs(&self) -> &dyn Blobs;

    /// Returns the resources that are reserved for the shard.
    fn resources(&self) -> Resources {
        Resources::one_cpu(0)
    }

    /// Fills `buffer` from a blob, starting at offset `first`.
    ///
    /// # Errors
    /// [`Stop::Failed`] if the blob is unavailable or too short.
    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Stop> {
        Ok(self.blobs().read(digest, first, buffer)?)
    }

    /// Stores an output blob.
    ///
    /// # Errors
    /// [`Stop::Failed`] if no hub node accepted the upload.
    fn put(&self, bytes: &[u8]) -> Result<Digest, Stop> {
        self.store(bytes.to_vec())
    }

    /// Like [`Host::put`], without a copy.
    ///
    /// # Errors
    /// [`Stop::Failed`] if no hub node accepted the upload.
    fn store(&self, bytes: Vec<u8>) -> Result<Digest, Stop> {
        let (digest, _) = self.blobs().put(&mut core::iter::once(Ok(bytes)))?;
        Ok(digest)
    }

    /// Returns what an earlier shard of this project has [kept](Host::keep) under `key`, if the agent still has it.
    fn kept(&self, _key: &Digest) -> Option<Kept> {
        None
    }

    /// Offers the agent a value of about this many `bytes`, which later shards would otherwise compute again. The `key`
    /// must determine the value. The agent keeps it only while it has memory to spare, and the hub has the blob
    /// `source`.
    fn keep(&self, _key: Digest, _source: Digest, _value: Kept, _bytes: u64) {}

    /// Returns whether a checkpoint is due. Applies only to resumable shards; see
    /// [`resumable_cells`](forge_contract::adapter::Adapter::resumable_cells).
    fn wants_checkpoint(&mut self, _cells_done: u64, _cells: u64) -> bool {
        false
    }

    /// Sends the hub the result of the shard's first `cells_done` units of work, so that another agent can resume from
    /// there.
    fn checkpoint(&mut self, _cells_done: u64, _result: Vec<u8>) {}
}

/// A host that has no blobs and never cancels.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bare;

impl Host for Bare {
    fn progress(&mut self, _: u64, _: u64) -> Result<(), Stop> {
        Ok(())
    }

    fn blobs(&self) -> &dyn Blobs {
        &NoBlobs
    }
}
