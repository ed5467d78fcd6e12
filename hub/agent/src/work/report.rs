//! What the compute threads tell their agent.

use forge_event::LeaseId;
use forge_kernels::host::Stop;

#[derive(Debug)]
pub(crate) enum Report {
    /// The partial result of a shard's first `cells` cells.
    Checkpoint {
        lease: LeaseId,
        cells: u64,
        result: Vec<u8>,
    },
    /// A task waits for its software environment to be built, and its resources can be freed. This report is repeated
    /// until `Ended` follows.
    Parked(LeaseId),
    /// A task's program has ended, and its thread is uploading its logs and files. `Ended` follows.
    Uploading(LeaseId),
    Ended(LeaseId, Result<Computed, Stop>),
}

/// What a shard has produced.
#[derive(Debug)]
pub(crate) struct Computed {
    pub result: Vec<u8>,
    /// A task's small logs, files and values, which are sent together with `result`. Empty if there are none, or they
    /// were uploaded separately.
    pub attachment: Vec<u8>,
}

impl From<Vec<u8>> for Computed {
    fn from(result: Vec<u8>) -> Computed {
        Computed { result, attachment: Vec::new() }
    }
}
