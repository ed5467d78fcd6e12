//! Differences between the states at two points in the log.

use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

named! {
    /// A field that a diff compares.
    #[derive(ToSchema)]
    pub enum DiffField {
        State = "state",
        TrustLevel = "trust_level",
        ShardsDone = "shards_done",
        FailedAttempts = "failed_attempts",
        Result = "result",
        Error = "error",
        CreditsAvailable = "credits_available",
        CreditsSpent = "credits_spent",
        CreditsEarned = "credits_earned",
        ..
    }
}

impl DiffField {
    /// Whether the field's values are credit amounts.
    pub fn is_credits(self) -> bool {
        matches!(self, DiffField::CreditsAvailable | DiffField::CreditsSpent | DiffField::CreditsEarned)
    }
}

/// A changed field of one subject.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Change {
    /// ID of a project, job, provider or agent.
    #[schema(example = "j1842")]
    pub subject: String,
    /// The subject's name, if it has one.
    #[schema(example = "heston-k110")]
    pub name: Option<String>,
    pub field: DiffField,
    /// Null if the subject did not exist or the field was not set.
    #[schema(example = "1034")]
    pub before: Option<String>,
    #[schema(example = "1562")]
    pub after: Option<String>,
    /// `after` minus `before`, for numeric fields.
    #[schema(example = "528")]
    pub difference: Option<String>,
}

/// A point in the log.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LogPosition {
    /// Index of the last event at that point.
    pub index: u64,
    #[schema(example = "2026-11-23T10:14:03.221Z")]
    pub at: String,
}

/// A page of the changes between two points in the log.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Diff {
    pub from: LogPosition,
    pub to: LogPosition,
    pub data: Vec<Change>,
    /// Null on the last page.
    pub next_page_token: Option<String>,
}
