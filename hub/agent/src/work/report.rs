//! What the compute threads tell their agent.

use super::packs::Member;
use forge_event::{JobId, LeaseId};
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
    SetAside(LeaseId),
    /// A task's program has ended, and its thread is uploading its logs and files. `Ended` follows.
    Uploading(LeaseId),
    /// A task's program has ended, and its logs and files are ready to be added to a pack. `Uploaded` follows.
    Packed(Box<Member>),
    /// The upload of a job's pack has ended, and so have its tasks.
    Uploaded(JobId, Vec<(LeaseId, Result<Vec<u8>, Stop>)>),
    Ended(LeaseId, Result<Vec<u8>, Stop>),
}
