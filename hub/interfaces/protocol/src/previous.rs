//! The messages that only agents of release 0.3 send, and what they mean in the current protocol.
//!
//! The hub converts them as soon as it has decoded them, so that nothing else has to know about that release.

use crate::message::{AgentToHub, Hello};
use alloc::vec::Vec;
use forge_event::{AgentId, Capabilities, Digest, Epoch, EventIndex, FailureCode, LeaseId, ProcessId};
use serde::{Deserialize, Serialize};

/// The failure codes with which an agent of release 0.3 reports that a task in the user's own folder (*in place*) has
/// not started. Codes for a shortage of resources mean that too, and are not listed. Once such a task has started, that
/// agent reports only `lost`.
const NOT_STARTED: [FailureCode; 20] = [
    FailureCode::AgentDisk,
    FailureCode::AgentTooSmall,
    FailureCode::ArgumentsTooLong,
    FailureCode::BadPayload,
    FailureCode::BlobUnreachable,
    FailureCode::FolderNotShared,
    FailureCode::GpuUnavailable,
    FailureCode::InterpreterNotFound,
    FailureCode::Killed,
    FailureCode::LauncherFailed,
    FailureCode::NetworkNotAllowed,
    FailureCode::NotStartedInTime,
    FailureCode::ProgramNotFound,
    FailureCode::ProgramNotStarted,
    FailureCode::PythonNotFound,
    FailureCode::PythonNotStarted,
    FailureCode::SandboxUnavailable,
    FailureCode::ScratchUnwritable,
    FailureCode::SecretNotProvided,
    FailureCode::UnknownKind,
];

/// The command features that every agent of release 0.3 supports. Those agents do not list them, because that release
/// required them of all agents.
const UNLISTED_FEATURES: [&str; 2] = ["command.each.table", "command.checkpoint"];

/// The [`Hello`] message as release 0.3 sends it, without the field that identifies the agent's process.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PreviousHello {
    pub agent: AgentId,
    pub cpus: u32,
    pub capabilities: Capabilities,
    pub position: u64,
    pub chain: [u8; 32],
    pub held: Vec<LeaseId>,
    pub unacknowledged: Vec<(LeaseId, Digest)>,
    pub crashed: Vec<LeaseId>,
    pub incarnation: EventIndex,
    pub epoch: Option<Epoch>,
}

impl From<PreviousHello> for Hello {
    fn from(mut hello: PreviousHello) -> Hello {
        if let Some(features) = &mut hello.capabilities.features {
            features.extend(UNLISTED_FEATURES);
        }
        Hello {
            // An ephemeral agent enrols again at each start, so all of its sessions come from one process.
            process: hello.capabilities.is_ephemeral.then_some(ProcessId(0)),
            agent: hello.agent,
            cpus: hello.cpus,
            capabilities: hello.capabilities,
            position: hello.position,
            chain: hello.chain,
            held: hello.held,
            unacknowledged: hello.unacknowledged,
            crashed: hello.crashed,
            incarnation: hello.incarnation,
            epoch: hello.epoch,
        }
    }
}

impl AgentToHub {
    /// Returns the message that a current agent would have sent instead of this one.
    pub fn into_current(self) -> AgentToHub {
        match self {
            AgentToHub::PreviousHello(hello) => AgentToHub::Hello(hello.into()),
            AgentToHub::PreviousFailed { code, detail } => {
                let known = FailureCode::from_name(&code);
                let never_started = known.is_some_and(|code| NOT_STARTED.contains(&code) || code.shortage().is_some());
                AgentToHub::Failed { code, detail, never_started }
            }
            current => current,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::String;

    #[test]
    fn only_listed_codes_promise_that_a_task_has_not_started() {
        let promises = |code: &str| {
            let message = AgentToHub::PreviousFailed { code: code.into(), detail: String::new() }.into_current();
            matches!(message, AgentToHub::Failed { never_started: true, .. })
        };
        assert_eq!(["not_started_in_time", "agent_disk_full", "program_not_found"].map(promises), [true; 3]);
        assert_eq!(["lost", "panicked", "a_later_code"].map(promises), [false; 3]);
    }
}
