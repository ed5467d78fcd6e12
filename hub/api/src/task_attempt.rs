//! The attempts at a task before its last.

use crate::task::{TaskFailure, one_line};
use forge_adapters::command::TaskResult;
use forge_event::RequeueReason;
use forge_projections::EndedAttempt;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use forge_event::Phase;

/// An attempt that ended without finishing its task.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct EarlierAttempt {
    pub attempt: u16,
    pub agent: String,
    pub ended_at: String,
    #[schema(value_type = crate::schema::RequeueReason)]
    pub reason: RequeueReason,
    /// Why it ended, for people to read.
    #[schema(example = "exited with code 3")]
    pub detail: String,
    /// Null if its agent did not deliver a result.
    pub duration_ms: Option<u64>,
    /// Whether it printed anything that its agent could deliver. Pass `of_attempt` to read that.
    pub has_logs: bool,
}

impl From<EndedAttempt> for EarlierAttempt {
    fn from(ended: EndedAttempt) -> EarlierAttempt {
        use RequeueReason::*;
        let result = ended.result.as_deref().and_then(TaskResult::decode);
        let detail = match ended.reason {
            _ if let Some(reported) = &ended.reported => one_line(&reported.text),
            TaskFailed | OutOfMemory
                if let Some(failure) = ended.result.as_deref().and_then(TaskFailure::of_result) =>
            {
                failure.detail
            }
            Preempted => "stopped because its agent was shutting down".into(),
            Checkpointed => "saved a checkpoint".into(),
            Moved => "moved to an agent that could start it sooner".into(),
            Unfunded => "stopped for lack of credits".into(),
            Revoked => "its agent left, or was no longer allowed to run it".into(),
            Expired => "its lease expired".into(),
            Crashed => "its agent crashed".into(),
            other => other.name().replace('-', " "),
        };
        EarlierAttempt {
            attempt: ended.lease.attempt,
            agent: ended.agent.to_string(),
            ended_at: ended.ended_at.to_string(),
            reason: ended.reason,
            detail,
            duration_ms: result.as_ref().map(|result| result.duration_ms),
            has_logs: result.is_some_and(|result| result.stdout.or(result.stderr).is_some()),
        }
    }
}
