//! What an adapter reports about a job that it cannot process.

use alloc::string::String;
use forge_event::{Diagnostic, EffectFailure, FailureCode, Runs};

/// Why an adapter could not plan a job, validate it or compute its result. It becomes the job's `error`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    pub code: FailureCode,
    /// What went wrong. The log may record this text, so advice on how to fix the problem belongs in
    /// [`super::Adapter::advice`] instead.
    pub detail: String,
    /// If the job's output failed its final check, the shards that may be to blame, numbered through the stages of its
    /// [`JobProgress`](super::JobProgress). At least one of them has a wrong result. Empty for any other fault.
    pub suspects: Runs,
}

impl Fault {
    /// Creates a fault that blames no particular shard.
    pub fn new(code: FailureCode, detail: impl Into<String>) -> Fault {
        Fault { code, detail: detail.into(), suspects: Runs::default() }
    }

    /// Returns the fault for a job whose combined output failed its final check. The hub reacts by having agents
    /// compute the shards in `suspects` again.
    pub fn wrong_output(suspects: Runs) -> Fault {
        Fault { suspects, ..Fault::new(FailureCode::WrongOutput, "the output failed its final check") }
    }
}

impl From<Fault> for EffectFailure {
    fn from(Fault { code, detail, suspects }: Fault) -> EffectFailure {
        if !suspects.is_empty() {
            return EffectFailure::WrongOutput(suspects);
        }
        EffectFailure::Reported(Diagnostic { code, text: detail })
    }
}
