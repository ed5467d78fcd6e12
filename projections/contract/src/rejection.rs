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
    /// A request to add tasks to an open job says that they start at task `first`, but the job's next task number is
    /// `next`.
    #[error("cannot add tasks: the job's next task is {next}, not {first}")]
    NotNextTask { first: u32, next: u64 },
    /// The idempotency key was used for a different request.
    #[error("this Idempotency-Key was used for a different request (at index {first} of the log); use a new key")]
    IdempotencyKeyReuse { first: EventIndex },
    /// A request with the same idempotency key is in progress.
    #[error("a request with this Idempotency-Key is still in progress; retry shortly")]
    IdempotencyInFlight,
    /// The user or the project has too many unexpired idempotency keys.
    #[error("the user or the project has used too many idempotency keys; each expires after 24 hours")]
    IdempotencyFull,
    /// No agent meets the job's requirements and is allowed to run it, both by the agent's owner and by the project.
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
    /// An agent's enrolment token, or a node's join token, has been used as often as it allows.
    #[error("the token has already been used; request a new one")]
    EnrolmentSpent,
    /// An agent's enrolment token, or a node's join token, is expired, revoked or unknown.
    #[error("the token is expired, revoked or unknown; request a new one")]
    TokenUnknown,
    /// The request comes from a connection of the agent that is not its current one. Connections are numbered by epoch.
    #[error("the session is stale: it is not the current connection of agent {agent}, which is at epoch {current}")]
    StaleEpoch { agent: AgentId, current: Epoch },
    /// The agent is not enrolled, or has been removed.
    #[error("the agent is not enrolled or has been removed")]
    AgentUnknown,
    /// The agent has delivered too many results that it has not signed yet.
    #[error("more than {limit} results are unsigned; sign them before sending more")]
    TooManyUnsigned { limit: u64 },
    /// The hash that the agent signed does not match the hub's hash chain over the results that the agent has
    /// delivered.
    #[error("the signature at position {position} does not match the hub's record of the agent's chain of results")]
    BadSignature { position: u64 },
    /// The request reports on background work of the hub, such as planning a job, that is obsolete: the work has been
    /// restarted or completed, or its job has finished.
    #[error("effect {0} is not current: that background work has been restarted or completed, or its job has finished")]
    EffectNotCurrent(EffectId),
    /// The hub's disk is almost full, and the remaining space is reserved for deletions.
    #[error("the hub's disk is full; see `forge blob list --by-job`, and delete jobs or free other space")]
    DiskFull,
    /// The cluster was founded with a fixed list of nodes, and some of those nodes are not voting members yet.
    #[error("the cluster is still forming, and accepts work once all of its nodes have joined; try again")]
    Forming,
    /// The change to the cluster's nodes would leave it without a quorum.
    #[error("{detail}")]
    QuorumAtRisk { detail: String },
    /// A fact that the hub itself produced is inconsistent with the state.
    #[error("{detail}")]
    Internal { detail: String },
    /// The project has too many unfinished jobs. The request may succeed once some have finished.
    #[error("{detail}")]
    TooManyJobs { detail: String },
}

/// The outcome of checking whether a fact may be added to the log: `Ok` if so, and otherwise the reason for rejecting
/// it.
pub type Admitted = Result<(), Rejection>;

impl Rejection {
    /// Returns the rejection for an API key that lacks `permission`, with the reason: the wrong type of key, a missing
    /// scope or a missing role.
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

/// Checks one of the conditions that a request must meet to be accepted.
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
