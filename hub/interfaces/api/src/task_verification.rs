//! The verification of a client's own program.

use crate::set_aside::NamedAgent;
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

named! {
    /// Who may confirm a task's result.
    #[derive(ToSchema)]
    pub enum Independence {
        /// An anchor, or an agent of another provider.
        Provider = "provider",
        /// Any other agent, because the job has only one provider.
        Machine = "machine",
        /// The same agent. Only a job with `recheck_of` has this.
        Run = "run",
        ..
    }
}

named! {
    /// How far a finished task's outcome can be trusted.
    #[derive(ToSchema)]
    pub enum Assurance {
        /// Independent machines have agreed on it.
        Confirmed = "confirmed",
        Unchecked = "unchecked",
        /// The task's copies differ, so it has failed.
        Disputed = "disputed",
        /// A machine that computed or confirmed it was later outvoted, or removed as dishonest.
        Recalled = "recalled",
        ..
    }
}

/// How the tasks of a job are verified.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TaskVerification {
    /// What was checked, in one line for people to read. Null in the response to a submission.
    #[schema(example = "3 of 20 tasks confirmed by another provider; stdout not compared")]
    pub summary: Option<String>,
    /// Null until the job has been admitted.
    pub independence: Option<Independence>,
    /// The agents whose results differed from a majority's with the same class of CPU. They have left the job.
    pub outvoted: Vec<NamedAgent>,
    /// Whether rows, values and files are hidden, because the job has not ended with its verification complete.
    pub withheld: bool,
}
