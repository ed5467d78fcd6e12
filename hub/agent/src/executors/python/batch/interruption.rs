//! The ways in which a call can end without a record.

use crate::runner::Halt;
use forge_contract::adapter::Fault;
use forge_kernels::host::Stop;

/// Why a call has no record from its worker, which has to be replaced.
pub(super) enum Interruption {
    Halt(Halt),
    InvalidReply,
    /// The call's record has this many bytes, for which there is no room.
    TooLarge(u64),
}

impl From<Halt> for Interruption {
    fn from(halt: Halt) -> Interruption {
        Interruption::Halt(halt)
    }
}

impl From<Stop> for Interruption {
    fn from(stop: Stop) -> Interruption {
        Interruption::Halt(Halt::Stopped(stop))
    }
}

impl From<Fault> for Interruption {
    fn from(fault: Fault) -> Interruption {
        Stop::from(fault).into()
    }
}
