//! The services that an agent offers to a running kernel: cancellation, blobs, checkpoints.

use alloc::string::String;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault, NoBlobs};

/// Why a shard has no result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stop {
    /// The hub no longer wants the result.
    Cancelled,
    /// The payload cannot be decoded.
    BadPayload,
    /// Kebab-case code and explanation.
    Failed { code: &'static str, detail: String },
}

impl Stop {
    pub fn failed(code: &'static str, detail: impl Into<String>) -> Stop {
        Stop::Failed { code, detail: detail.into() }
    }
}

impl<F: Into<Fault>> From<F> for Stop {
    fn from(fault: F) -> Stop {
        let Fault { code, detail } = fault.into();
        Stop::Failed { code, detail }
    }
}

/// What a kernel can ask of its agent.
pub trait Host {
    /// Reports progress. A kernel must call this every few milliseconds.
    ///
    /// # Errors
    /// [`Stop::Cancelled`]: the kernel must return it.
    fn progress(&mut self, cells_done: u64) -> Result<(), Stop>;

    /// The blobs that the payload names. Those that the kernel stores are durable when [`Blobs::put`] returns.
    fn blobs(&self) -> &dyn Blobs;

    /// Fills `buffer` from byte `first` of a blob.
    ///
    /// # Errors
    /// [`Stop::Failed`] if the blob is not available or too short.
    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Stop> {
        Ok(self.blobs().read(digest, first, buffer)?)
    }

    /// Stores a blob for the result.
    ///
    /// # Errors
    /// [`Stop::Failed`] if no hub accepted it.
    fn put(&self, bytes: &[u8]) -> Result<Digest, Stop> {
        let (digest, _) = self.blobs().put(&mut core::iter::once(Ok(bytes.to_vec())))?;
        Ok(digest)
    }

    /// Whether a checkpoint is due. Only for shards that can be resumed, see
    /// [`resumable_cells`](forge_projections::family::Family::resumable_cells).
    fn wants_checkpoint(&mut self, _cells_done: u64, _cells: u64) -> bool {
        false
    }

    /// Sends the result of the first `cells_done` cells. If this agent is lost, another one continues from there.
    fn checkpoint(&mut self, _cells_done: u64, _result: Vec<u8>) {}
}

/// A host without blobs that never cancels.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bare;

impl Host for Bare {
    fn progress(&mut self, _: u64) -> Result<(), Stop> {
        Ok(())
    }

    fn blobs(&self) -> &dyn Blobs {
        &NoBlobs
    }
}
