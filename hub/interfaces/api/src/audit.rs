//! The report that traces a finished job's result to the people, machines and payments behind it.

use crate::job::JobState;
use crate::schema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

const SPEC_CHARS_MAX: usize = 200;

/// A finished job's result, who asked for it, who computed and checked it, and who was paid.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobAudit {
    #[schema(example = "j1842")]
    pub job: String,
    pub name: Option<String>,
    pub kind: String,
    pub project: String,
    pub project_name: Option<String>,
    /// The name of the user who submitted the job. Null if the API key belongs to no user.
    pub submitter: Option<String>,
    /// The ID of the API key with which the job was submitted.
    pub key: Option<String>,
    /// The submission's `kind`, `spec`, `after` and `verify`, without the values of environment variables.
    #[schema(value_type = Object)]
    pub request: Map<String, Value>,
    pub created_at: String,
    pub ended_at: String,
    #[schema(value_type = schema::JobState)]
    pub state: JobState,
    /// The result in one line, such as `3.14147 ± 0.00052`. Null unless the job has succeeded.
    pub figure: Option<String>,
    /// The digest of the result document. Null unless the job has succeeded.
    pub result: Option<String>,
    /// Why the results have been recalled, if they have.
    pub recall: Option<String>,
    /// The number of shards or tasks.
    pub total: u64,
    /// How many of them a second machine has confirmed.
    pub confirmed: u64,
    /// The credits that the job has been charged. They include the hub's share.
    pub cost: String,
    /// What each provider has earned with the job. Only the first page has these.
    pub payments: Vec<ProviderPayment>,
    /// What a replay of the log with `forge audit verify` does not establish about the job.
    pub not_covered: Vec<String>,
    /// One page of the job's shards or tasks.
    pub shards: Vec<AuditedShard>,
    /// Pass this as `page_token` to get more shards. Null on the last page.
    pub next_page_token: Option<String>,
}

impl JobAudit {
    /// Returns the beginning of the job's spec as one line of JSON.
    pub fn spec_line(&self) -> String {
        let spec = self.request.get("spec").map(Value::to_string).unwrap_or_default();
        if spec.chars().count() > SPEC_CHARS_MAX { format!("{spec:.SPEC_CHARS_MAX$}…") } else { spec }
    }
}

/// Who has computed a shard or run a task, and who has checked the result.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AuditedShard {
    #[schema(example = "j1842.17")]
    pub id: String,
    /// The agent whose result the job has used. Null if there is none, as for a task that was reused or cancelled.
    pub computed_by: Option<String>,
    /// The agents that have computed the shard again, to compare their result with that one.
    pub checked_by: Vec<String>,
    /// The agents whose result for the shard is known to be wrong.
    pub wrong: Vec<String>,
}

/// What one provider has earned with a job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProviderPayment {
    #[schema(example = "v10")]
    pub provider: String,
    /// The provider's name, if the API key may see providers.
    pub name: Option<String>,
    /// The provider's agents that were paid.
    pub agents: Vec<String>,
    /// The number of results that were paid for, including those of checks.
    pub results: u64,
    /// The credits earned, including the checks that the hub has paid for. An agent that is found dishonest can still
    /// forfeit them.
    pub earned: String,
}
