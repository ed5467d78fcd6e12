//! Limits the disk space that the inputs of commands take in an agent's workspaces.

use super::shared_copies::SharedCopies;
use super::usage::ENTRY_BYTES;
use crate::machine::disk;
use forge_adapters::command::InputFile;
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// One limit for the inputs of any task, and for the copies of inputs in all workspaces together.
///
/// Links into the cache are left out of that total, because any number of them take the space of one file.
#[derive(Clone, Debug)]
pub struct InputSpace {
    bytes_max: u64,
    copied_bytes: Arc<AtomicU64>,
    pub(super) shared_copies: Arc<SharedCopies>,
}

/// The disk space reserved for one copy of an input. It is released on drop.
#[derive(Debug)]
pub(super) struct Claim {
    bytes: u64,
    copied_bytes: Arc<AtomicU64>,
}

impl InputSpace {
    /// Returns an empty space with room for `bytes_max` of inputs.
    pub fn new(bytes_max: u64) -> InputSpace {
        InputSpace { bytes_max, copied_bytes: Arc::default(), shared_copies: Arc::default() }
    }

    /// Checks that these inputs of a task fit if no other task is running.
    ///
    /// # Errors
    /// `inputs_too_large`.
    pub fn check<'f>(&self, inputs: impl Iterator<Item = &'f InputFile>) -> Result<(), Stop> {
        let bytes = inputs.map(disk_bytes).fold(0, u64::saturating_add);
        let bytes_max = self.bytes_max;
        if bytes <= bytes_max {
            return Ok(());
        }
        let detail = format!("the task's inputs need {bytes} bytes, but the agent has {bytes_max} bytes of disk space");
        Err(Stop::failed(FailureCode::InputsTooLarge, detail))
    }

    /// Returns whether a copy of an input would leave half of the space for the inputs that cannot be shared.
    pub(super) fn has_room_to_spare(&self, input: &InputFile) -> bool {
        self.copied_bytes.load(Ordering::Relaxed).saturating_add(disk_bytes(input)) <= self.bytes_max / 2
    }

    /// Reserves the space for a copy of an input.
    ///
    /// # Errors
    /// `agent_disk_full`, after which the hub runs the task later or elsewhere.
    pub(super) fn claim(&self, input: &InputFile) -> Result<Claim, Stop> {
        // If the copy does not fit, dropping the claim subtracts its bytes again.
        let claim = Claim { bytes: disk_bytes(input), copied_bytes: self.copied_bytes.clone() };
        if self.copied_bytes.fetch_add(claim.bytes, Ordering::Relaxed).saturating_add(claim.bytes) > self.bytes_max {
            return Err(disk::full_fault("the inputs of other tasks take up its disk space").into());
        }
        Ok(claim)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.copied_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

fn disk_bytes(input: &InputFile) -> u64 {
    input.entry.bytes().saturating_add(ENTRY_BYTES)
}
