//! The results of an agent's checks of its machine. A running agent logs these findings, and `forge doctor` prints
//! them.

use serde::Serialize;

/// How much a finding matters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Ok,
    /// Something optional is absent.
    Note,
    /// Tasks run, but less safely or less well than they could.
    Warning,
    /// Something that the agent's owner expects does not work.
    Error,
}

/// The result of one check of the agent's machine: what was found, how serious it is, and how to fix it.
///
/// A finding is logged again whenever its text changes, so the text contains no measurement that fluctuates.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub struct Finding {
    pub level: Level,
    pub summary: String,
    /// The action that fixes the problem. `None` only at [`Level::Ok`].
    pub remedy: Option<String>,
}

impl Finding {
    /// Returns a finding that needs no action.
    pub fn ok(summary: impl Into<String>) -> Finding {
        Finding { level: Level::Ok, summary: summary.into(), remedy: None }
    }

    /// Returns a finding about something optional that is absent.
    pub fn note(summary: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding { level: Level::Note, summary: summary.into(), remedy: Some(remedy.into()) }
    }

    /// Returns a finding about something that makes tasks run less safely or less well.
    pub fn warning(summary: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding { level: Level::Warning, summary: summary.into(), remedy: Some(remedy.into()) }
    }

    /// Returns a finding about something that the agent's owner expects to work, but that does not.
    pub fn error(summary: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding { level: Level::Error, summary: summary.into(), remedy: Some(remedy.into()) }
    }
}
