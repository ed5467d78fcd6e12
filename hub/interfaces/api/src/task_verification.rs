//! How the results of commands and Python calls are verified, by running tasks again and comparing.

use crate::set_aside::NamedAgent;
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

named! {
    /// Who may confirm a task's result.
    #[derive(ToSchema)]
    pub enum Independence {
        /// An agent of another provider, or an anchor, which is an agent that the operator trusts.
        Provider = "provider",
        /// Any other agent, because the job has only one provider.
        Machine = "machine",
        /// The same agent, in a second run. This applies only to a job with `recheck_of`, which rechecks an earlier
        /// job.
        Run = "run",
        ..
    }
}

named! {
    /// How far a finished task's outcome can be trusted.
    #[derive(ToSchema)]
    pub enum Assurance {
        /// Independent machines have agreed on the task's outcome.
        Confirmed = "confirmed",
        Unchecked = "unchecked",
        /// Separate runs of the task gave different results, so the task has failed.
        Disputed = "disputed",
        /// The outcome is in doubt. A machine that computed or confirmed it was later removed as dishonest, or returned
        /// a result that a majority of other machines contradicted.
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
    /// Which agents may confirm a task's result. Null until the job has been admitted.
    pub independence: Option<Independence>,
    /// The agents whose result differed from the one on which a majority of agents with the same class of CPU agreed.
    /// These agents get no more of the job's tasks.
    pub outvoted: Vec<NamedAgent>,
    /// Whether the tasks' outcomes, return values and files are hidden. They stay hidden unless the job has ended with
    /// its verification complete.
    pub withheld: bool,
}
