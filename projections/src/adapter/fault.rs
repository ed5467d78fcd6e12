//! What an adapter reports about a job that it cannot process.

use alloc::string::String;
use forge_event::{Diagnostic, EffectFailure};

/// Why planning, validation or reduction failed. It becomes the job's `error`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    /// A kebab-case code: the adapter's own, or one from [`super::Blobs`].
    pub code: &'static str,
    /// What was found. The log may record it, so the fix belongs in [`super::Adapter::advice`].
    pub detail: String,
}

impl Fault {
    pub fn new(code: &'static str, detail: impl Into<String>) -> Fault {
        Fault { code, detail: detail.into() }
    }
}

impl From<Fault> for EffectFailure {
    fn from(Fault { code, detail }: Fault) -> EffectFailure {
        EffectFailure::Reported(Diagnostic { code: code.into(), text: detail })
    }
}
