//! The attempts at a task before its last.

use forge_event::RequeueReason;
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
