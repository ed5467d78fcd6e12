//! The API's description of a shard. A task is a shard too.

use crate::attempt::{Attempt, AttemptOutcome};
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

named! {
    /// The state of a shard.
    #[derive(ToSchema)]
    pub enum ShardState {
        Queued = "queued",
        /// Waiting before the next attempt.
        Backoff = "backoff",
        Running = "running",
        /// A spot check is in progress. Visible to operators only.
        Verifying = "verifying",
        /// The shard has an accepted result, which need not have been spot-checked.
        Completed = "completed",
        /// The shard has ended without an accepted result. Either its job finished or its stage was discarded first, or
        /// it is a task that did not succeed.
        Closed = "closed",
        ..
    }
}

/// A unit of work that is assigned to one agent at a time.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Shard {
    #[schema(example = "j1842.17")]
    pub id: String,
    pub stage: u16,
    pub state: ShardState,
    /// How far the shard has got, according to its agent. Present only while it is running and has reported progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 42)]
    pub percent: Option<u16>,
    /// The agent that is computing the shard or whose result was accepted.
    pub agent: Option<String>,
    /// The agent's host name. Until a job of a built-in kind has finished, only operators see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Every attempt, oldest first.
    pub attempts: Vec<Attempt>,
    /// False if the oldest attempts are omitted because the job's history is too long to scan.
    pub attempts_complete: bool,
    /// Number of `attempts` that have `failed`.
    pub failed_attempts: u16,
}

impl Shard {
    /// Returns the attempt of the shard's [`agent`](Shard::agent), as opposed to those that have checked its result.
    pub fn own_attempt(&self) -> Option<&Attempt> {
        let own = || self.attempts.iter().rev().filter(|attempt| Some(&attempt.agent) == self.agent.as_ref());
        own().find(|attempt| !attempt.is_spot_check()).or_else(|| own().next())
    }

    /// Returns the attempt whose result the job uses.
    pub fn accepted_attempt(&self) -> Option<&Attempt> {
        self.own_attempt().filter(|_| self.state == ShardState::Completed)
    }

    /// Returns the attempts that have computed the shard again, for comparison with the accepted result, and that are
    /// not known to be wrong.
    pub fn checks(&self) -> impl Iterator<Item = &Attempt> {
        let accepted = self.accepted_attempt();
        self.attempts.iter().filter(move |attempt| {
            let Some(accepted) = accepted.filter(|accepted| accepted.n != attempt.n && !attempt.wrong) else {
                return false;
            };
            // An earlier spot check was about a result that has since been discarded.
            let is_spot_check = attempt.outcome == Some(AttemptOutcome::Accepted) && attempt.n > accepted.n;
            is_spot_check || attempt.outcome == Some(AttemptOutcome::Compared)
        })
    }
}
