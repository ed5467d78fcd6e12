//! Problems with a job's input files. The spec's tolerance says which are errors, and the others become warnings.

use super::grid::TEXT_BYTES_MAX;
use super::members::Members;
use super::spec::{DOUBTS, Spec};
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::SpecFault;
use forge_event::FailureCode;
use serde::{Deserialize, Serialize};

/// A problem with the input files that does not keep the modes from being computed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Problem {
    pub code: FailureCode,
    pub text: String,
}

impl Problem {
    /// Creates a problem which means that the result may be wrong. `code` must be one of [`DOUBTS`].
    pub fn doubt(code: FailureCode, text: impl Into<String>) -> Problem {
        Problem { code, text: text.into() }
    }

    /// Creates a problem that fails only a `strict` job.
    pub fn warning(text: impl Into<String>) -> Problem {
        Problem { code: FailureCode::StrictWarning, text: text.into() }
    }

    /// Whether an honest agent could have reported this problem.
    pub fn is_consistent(&self) -> bool {
        self.text.len() <= TEXT_BYTES_MAX
            && (self.code == FailureCode::StrictWarning || DOUBTS.contains(&self.code.name()))
    }
}

/// Returns the warnings for the result document.
///
/// # Errors
/// The first problem that the spec does not tolerate.
pub fn judge(spec: &Spec, members: &Members, problems: Vec<Problem>) -> Result<Vec<String>, SpecFault> {
    let mut warnings = Vec::new();
    for Problem { code, text } in problems {
        let fault = SpecFault { pointer: members.pointer().into(), code, detail: text.clone(), fix: None };
        if let Some(refusal) = spec.tolerance().refusal(fault) {
            return Err(refusal);
        }
        warnings.push(text);
    }
    Ok(warnings)
}
