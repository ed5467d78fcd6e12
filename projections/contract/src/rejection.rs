//! Reasons for rejecting a command. Each maps to one problem type of the API.

use crate::adapter::SpecFault;
use crate::remedy::Remedy;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::{AgentId, Credential, EffectId, Epoch, EventIndex, KeyId, Permission, limits};
use serde::{Deserialize, Serialize};

/// A problem with one field of a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FieldFault {
    pub pointer: String,
    pub code: String,
    pub detail: String,
    pub fix: Option<String>,
}

impl From<SpecFault> for FieldFault {
    fn from(f: SpecFault) -> Self {
        FieldFault { pointer: f.pointer, code: f.code.name().into(), detail: f.detail, fix: f.fix }
    }
}

/// Why a command was rejected. Nothing was applied.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// One or more fields are invalid.
    #[error("{}", first_of(.0))]
    Invalid(Vec<FieldFault>),
    /// One or more fields refer to a job or a blob that cannot be used.
    #[error("{}", first_of(.0))]
    BadReference(Vec<FieldFault>, Remedy),
    /// The object does not exist, or belongs to another project.
    #[error("{0} does not exist")]
    NotFound(String),
    /// The object's state does not allow the request.
    #[error("cannot {asked}: {reason}")]
    InvalidTransition { asked: String, reason: String },
    /// An addition to an open job does not start with the job's next task.
    #[error("cannot add tasks: the job's next task is {next}, not {first}")]
    NotNextTask { first: u32, next: u64 },
    /// The idempotency key was used for a different request.
    #[error("this Idempotency-Key was used for a different request (at index {first}); use a new key")]
    IdempotencyKeyReuse { first: EventIndex },
    /// A request with the same idempotency key is in progress.
    #[error("a request with this Idempotency-Key is still in progress; retry shortly")]
    IdempotencyInFlight,
    /// The user or the project has too many unexpired idempotency keys.
    #[error("the user or the project has used too many idempotency keys; each expires after 24 hours")]
    IdempotencyFull,
    /// No agent meets the job's requirements, or has the consent to run it.
    #[error("{detail}")]
    Unschedulable { detail: String, remedies: Vec<Remedy> },
    /// The project has insufficient credits or quota.
    #[error("{detail}")]
    QuotaExceeded { detail: String },
    /// The object has been modified since the caller read it.
    #[error("the resource was modified by event {current} after you read it; fetch it again")]
    StaleEtag { current: EventIndex },
    /// The API key lacks a permission.
    #[error("this API key may not {}: {reason}", permission.action())]
    Forbidden { permission: Permission, reason: String },
    /// The API key is revoked, expired or unknown.
    #[error("API key {0} is revoked, expired or unknown")]
    KeyNotLive(KeyId),
    /// The token has been used as often as it allows.
    #[error("the token has already been used; request a new one")]
    EnrolmentSpent,
    /// The token is expired, revoked or unknown.
    #[error("the token is expired, revoked or unknown; request a new one")]
    TokenUnknown,
    /// The session's epoch is not the current one.
    #[error("the session is stale; agent {agent} is at epoch {current}")]
    StaleEpoch { agent: AgentId, current: Epoch },
    /// The agent is not enrolled, or has been removed.
    #[error("the agent is not enrolled or has been removed")]
    AgentUnknown,
    /// The agent has too many unsigned results.
    #[error("more than {limit} results are unsigned; sign them before sending more")]
    TooManyUnsigned { limit: u64 },
    /// The signed hash is not part of the agent's chain of results.
    #[error("the signature at position {position} does not match the agent's chain of results")]
    BadSignature { position: u64 },
    /// The effect has been restarted or completed, or its job has finished.
    #[error("effect {0} is not current")]
    EffectNotCurrent(EffectId),
    /// The hub's disk is almost full, and the remaining space is reserved for deletions.
    #[error("the hub's disk is full; see `forge blob list --by-job`, and delete jobs or free other space")]
    DiskFull,
    /// A declared cluster has been founded, but some of its nodes do not vote yet.
    #[error("the cluster is still forming, and accepts work once all of its nodes have joined; try again")]
    Forming,
    /// The change would lose the quorum.
    #[error("{detail}")]
    QuorumAtRisk { detail: String },
    /// A fact that the hub itself produced is inconsistent with the state.
    #[error("{detail}")]
    Internal { detail: String },
    /// The project has too many unfinished jobs. The request may succeed once some have finished.
    #[error("{detail}")]
    TooManyJobs { detail: String },
}

/// The outcome of checking a fact.
pub type Admitted = Result<(), Rejection>;

impl Rejection {
    /// Explains why a key lacks a permission altogether.
    pub fn forbidden(credential: Credential<'_>, permission: Permission) -> Rejection {
        let scopes: Vec<String> = permission.scopes().map(|scope| alloc::format!("`{scope}`")).collect();
        let reason = match credential {
            Credential::Invitation => "it is an invitation; accept it with `forge join`".into(),
            Credential::Provider => "it is a provider key".into(),
            // A permission that no scope grants is for invitations only.
            _ if scopes.is_empty() => "it is not an invitation".into(),
            // The key has a suitable scope, so what it lacks is the role.
            _ if permission.scopes().any(|scope| credential.has(scope)) => {
                "only an administrator of the project can do that; see `forge user list`".into()
            }
            _ => alloc::format!("it needs the scope {}", scopes.join(" or ")),
        };
        Rejection::Forbidden { permission, reason }
    }

    /// Rejects the request's field at the JSON pointer `pointer`.
    pub fn invalid(pointer: &str, code: &str, detail: impl Into<String>) -> Rejection {
        Rejection::Invalid(alloc::vec![FieldFault {
            pointer: pointer.into(),
            code: code.into(),
            detail: detail.into(),
            fix: None
        }])
    }

    /// Rejects a field whose value is out of range.
    pub fn out_of_range(pointer: &str, detail: impl Into<String>) -> Rejection {
        Rejection::invalid(pointer, "out_of_range", detail)
    }

    /// Rejects a request because `what` does not exist.
    pub fn not_found(what: impl ToString) -> Rejection {
        Rejection::NotFound(what.to_string())
    }

    /// Rejects an `action` that the object's state does not allow.
    pub fn invalid_transition(action: &str, reason: impl Into<String>) -> Rejection {
        Rejection::InvalidTransition { asked: action.into(), reason: reason.into() }
    }

    /// Rejects a fact that the hub itself should never have produced.
    pub fn internal(detail: impl Into<String>) -> Rejection {
        Rejection::Internal { detail: detail.into() }
    }
}

/// Checks one condition of admission.
///
/// # Errors
/// The value of `rejection`, unless the condition `holds`.
pub fn ensure(holds: bool, rejection: impl FnOnce() -> Rejection) -> Admitted {
    if holds { Ok(()) } else { Err(rejection()) }
}

/// Checks the name at the JSON pointer `pointer`.
///
/// # Errors
/// If the name is empty, too long or has a control character.
pub fn check_name(pointer: &str, name: &str) -> Admitted {
    let is_valid = (1..=limits::NAME_BYTES_MAX).contains(&name.len()) && !name.chars().any(char::is_control);
    ensure(is_valid, || Rejection::out_of_range(pointer, "must be 1 to 255 bytes long, without control characters"))
}

fn first_of(faults: &[FieldFault]) -> String {
    faults.first().map_or("the request is invalid".into(), |f| alloc::format!("{}: {}", f.pointer, f.detail))
}
