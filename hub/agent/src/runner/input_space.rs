//! Limits the disk space that the inputs of commands take in an agent's workspaces.

use super::shared_copies::CopyIndex;
use super::usage::ENTRY_BYTES;
use crate::machine::disk;
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use forge_tasks::command::InputFile;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// A budget of disk space for the input files of tasks. The same limit applies to the inputs of any single task, and to
/// the copies of inputs in the working directories of all tasks together.
///
/// A copy that several working directories share counts once.
#[derive(Clone, Debug)]
pub struct InputSpace {
    bytes_max: u64,
    copied_bytes: Arc<AtomicU64>,
    pub(super) copies: Arc<Mutex<CopyIndex>>,
}

/// The disk space reserved for one copy of an input. It is released on drop.
#[derive(Debug)]
pub(super) struct Reservation {
    bytes: u64,
    copied_bytes: Arc<AtomicU64>,
}

impl InputSpace {
    /// Returns an empty space with room for `bytes_max` of inputs.
    pub fn new(bytes_max: u64) -> InputSpace {
        InputSpace { bytes_max, copied_bytes: Arc::default(), copies: Arc::default() }
    }

    /// Checks that these inputs of a task fit if no other task is running.
    ///
    /// # Errors
    /// `inputs_too_large` if they exceed the limit.
    pub fn check<'f>(&self, inputs: impl Iterator<Item = &'f InputFile>) -> Result<(), Stop> {
        let bytes = disk_bytes(inputs);
        let bytes_max = self.bytes_max;
        if bytes <= bytes_max {
            return Ok(());
        }
        let detail = format!("the task's inputs need {bytes} bytes, but the agent has {bytes_max} bytes of disk space");
        Err(Stop::failed(FailureCode::InputsTooLarge, detail))
    }

    /// Reserves the space for a copy of some inputs.
    ///
    /// # Errors
    /// `agent_disk_full`, after which the hub runs the task later or elsewhere.
    pub(super) fn reserve<'f>(&self, inputs: impl IntoIterator<Item = &'f InputFile>) -> Result<Reservation, Stop> {
        // If the copy does not fit, dropping the reservation subtracts its bytes again.
        let reservation = Reservation { bytes: disk_bytes(inputs), copied_bytes: self.copied_bytes.clone() };
        if self.copied_bytes.fetch_add(reservation.bytes, Ordering::Relaxed).saturating_add(reservation.bytes)
            > self.bytes_max
        {
            return Err(disk::full_fault("the inputs of other tasks take up its disk space").into());
        }
        Ok(reservation)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.copied_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

fn disk_bytes<'f>(inputs: impl IntoIterator<Item = &'f InputFile>) -> u64 {
    inputs.into_iter().map(|input| input.entry.bytes().saturating_add(ENTRY_BYTES)).fold(0, u64::saturating_add)
}
