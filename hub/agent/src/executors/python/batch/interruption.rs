//! The ways in which a Python call can end without its worker sending a return value or an exception.

use crate::runner::Halt;
use forge_contract::adapter::Fault;
use forge_kernels::host::Stop;

/// Why a Python worker did not deliver a call's return value or exception. In every case, the worker cannot be used
/// again.
pub(super) enum Interruption {
    Halt(Halt),
    InvalidReply,
    /// The call's pickled value or exception has this many bytes, which exceeds the limit.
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
