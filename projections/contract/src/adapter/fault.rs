//! What an adapter reports about a job that it cannot process.

use alloc::string::String;
use forge_event::{Diagnostic, EffectFailure, FailureCode, Runs};

/// Why planning, validation or reduction failed. It becomes the job's `error`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    pub code: FailureCode,
    /// What was found. The log may record it, so the fix belongs in [`super::Adapter::advice`].
    pub detail: String,
    /// If the output failed its final check: the first-stage shards of which at least one has a wrong result.
    pub suspects: Runs,
}

impl Fault {
    /// Creates a fault that blames no particular shard.
    pub fn new(code: FailureCode, detail: impl Into<String>) -> Fault {
        Fault { code, detail: detail.into(), suspects: Runs::default() }
    }

    /// Returns the fault for an output that failed its final check. The hub has the `suspects` computed again.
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
