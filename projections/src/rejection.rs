//! Reasons to refuse a command. Each maps to one problem type of the API.

use crate::adapter::SpecFault;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// What is wrong with one field of a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FieldFault {
    pub pointer: String,
    pub code: String,
    pub detail: String,
    pub fix: Option<String>,
}

impl From<SpecFault> for FieldFault {
    fn from(f: SpecFault) -> Self {
        FieldFault { pointer: f.pointer, code: f.code.into(), detail: f.detail, fix: f.fix }
    }
}

/// Why a command was refused. Nothing was applied.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// At least one field is wrong.
    #[error("{}", first_of(.0))]
    Invalid(Vec<FieldFault>),
    /// There is no such object, or it belongs to another project.
    #[error("there is no {0}")]
    NotFound(String),
    /// The object's state does not allow the request.
    #[error("{asked}: {reason}")]
    InvalidTransition { asked: String, reason: String },
    /// The Idempotency-Key was used for another request.
    #[error("this Idempotency-Key was used for another request, at index {first}; choose a new one")]
    IdempotencyKeyReuse { first: EventIndex },
    /// A request with the same Idempotency-Key is being worked on.
    #[error("a request with this Idempotency-Key is being worked on; try again")]
    IdempotencyInFlight,
    /// The project has too many remembered Idempotency-Keys.
    #[error("the project remembers too many Idempotency-Keys; they expire after 24 h")]
    IdempotencyFull,
    /// No class of agents can meet the job's requirements.
    #[error("{detail}")]
    Unschedulable { detail: String },
    /// The project's credits or quota do not suffice.
    #[error("{detail}")]
    QuotaExceeded { detail: String },
    /// The object was changed by this event since the caller read it.
    #[error("it was changed by event {current} since you read it; read it again")]
    StaleEtag { current: EventIndex },
    /// The API key lacks this scope.
    #[error("the key lacks the scope {}", scope.name())]
    Forbidden { scope: Scope },
    /// The API key is revoked, expired or unknown.
    #[error("key {0} is revoked, expired or unknown")]
    KeyNotLive(KeyId),
    /// The one-time token was used before.
    #[error("the enrolment token was used before; ask for a new one")]
    EnrolmentSpent,
    /// The one-time token is expired or unknown.
    #[error("the token is expired or unknown; ask for a new one")]
    TokenUnknown,
    /// The session's epoch is not the current one.
    #[error("agent {agent} has a newer session, epoch {current}")]
    StaleEpoch { agent: AgentId, current: Epoch },
    /// The agent is not enrolled, or removed.
    #[error("the agent is not enrolled, or was removed")]
    AgentUnknown,
    /// The agent has too many unsigned results.
    #[error("more than {limit} results wait for a seal; seal first")]
    TooManyUnsealed { limit: u64 },
    /// The signed hash is not that of the agent's chain.
    #[error("the seal at position {position} does not continue the agent's chain")]
    BadSeal { position: u64 },
    /// The effect was started again, is finished, or its job is over.
    #[error("effect {0} is not current")]
    EffectNotCurrent(EffectId),
    /// Time would go back.
    #[error("log time does not go back")]
    TimeGoesBack,
    /// The change would lose the quorum.
    #[error("{detail}")]
    QuorumAtRisk { detail: String },
    /// A fact made by the hub itself does not fit the state.
    #[error("{detail}")]
    Internal { detail: String },
    /// The project has too many open jobs. Once some have ended, the request may succeed.
    #[error("{detail}")]
    TooManyJobs { detail: String },
}

fn first_of(faults: &[FieldFault]) -> String {
    faults.first().map_or("the request is not valid".into(), |f| alloc::format!("{}: {}", f.pointer, f.detail))
}
