//! Shards and their attempts.

use crate::running::RunningShards;
use crate::schema;
use forge_event::*;
use forge_projections::World;
use forge_projections::jobs::{Job, JobState};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use forge_event::Role;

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
        Verified = "verified",
        /// The job finished, the stage was discarded or the task was abandoned before the shard had a result.
        Closed = "closed",
    }
}

named! {
    /// How an attempt finished.
    #[derive(ToSchema)]
    pub enum AttemptOutcome {
        Accepted = "accepted",
        /// Accepted, but not signed by the agent in time.
        Voided = "voided",
        /// Accepted, but withdrawn after an agent was proven wrong.
        Recalled = "recalled",
        /// The result failed the structural checks.
        Rejected = "rejected",
        Failed = "failed",
        Expired = "expired",
        Revoked = "revoked",
    }
}

/// Duration of each phase of an attempt. Null if unknown or still in progress.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct AttemptSeconds {
    /// Time spent waiting for an agent.
    pub queue: Option<f64>,
    /// Time from assignment to completion, including transfers.
    pub run: Option<f64>,
}

/// One attempt to compute a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Attempt {
    #[schema(example = "j1842.17.1")]
    pub id: String,
    pub n: u16,
    #[schema(value_type = schema::Role)]
    pub role: Role,
    pub agent: String,
    /// When the shard was queued; null for speculative attempts, copies and spot checks.
    pub queued: Option<String>,
    /// When the attempt was assigned.
    pub started: String,
    /// Null while the attempt is running.
    pub finished: Option<String>,
    /// Null while the attempt is running.
    pub outcome: Option<AttemptOutcome>,
    /// Why the attempt was rejected, failed or was revoked.
    pub reason: Option<String>,
    /// Error output of a failed attempt.
    #[schema(example = "in.mp4: moov atom not found")]
    pub log: Option<String>,
    pub seconds: AttemptSeconds,
    pub assigned_index: u64,
}

impl Attempt {
    /// Whether the attempt verifies the result of another attempt.
    pub fn is_spot_check(&self) -> bool {
        matches!(self.role, Role::SpotCheck | Role::Anchor)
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
    /// Its host name. Until a job of a built-in kind has finished, only operators see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Every attempt, oldest first.
    pub attempts: Vec<Attempt>,
    /// False if the oldest attempts are omitted because the job's history is too long to scan.
    pub attempts_complete: bool,
    /// Number of `attempts` that failed, expired, or were rejected or voided.
    pub failed_attempts: u16,
}

impl Shard {
    /// Builds the shard's current status. Returns `None` if the shard has not been planned.
    ///
    /// Spot checks of an active job are hidden unless `sees_spot_checks` is set.
    pub fn of(
        id: ShardId,
        job: &Job,
        world: &World,
        running: &RunningShards,
        (mut attempts, attempts_complete): (Vec<Attempt>, bool),
        sees_spot_checks: bool,
    ) -> Option<Shard> {
        attempts.retain(|a| sees_spot_checks || job.ended.is_some() || !a.is_spot_check());
        let in_stage = |s: &forge_projections::jobs::Stage| s.shards.first <= id.shard && id.shard <= s.shards.last;
        let stage = job.stages.iter().position(in_stage)?;
        let work = world.scheduler.work(id.job);
        let retry = work.and_then(|w| w.retry(id.shard));
        let own = || attempts.iter().rev().filter(|a| !a.is_spot_check());
        let accepted = own().find(|a| a.outcome == Some(AttemptOutcome::Accepted));
        let done = match work {
            Some(work) => work.is_accepted(id.shard),
            // Tasks keep their results even if their job fails or is cancelled.
            None => {
                let is_reused = job.reused.tasks.contains(id.shard);
                job.tasks.is_some() && (job.is_complete() || accepted.is_some() || is_reused)
            }
        };
        let live = own().find(|a| a.outcome.is_none());
        let is_verifying = sees_spot_checks && world.verification.spot_checks().get(id.job, id.shard).is_some();
        let state = match () {
            () if job.stage_of(id.shard).is_some_and(|stage| stage.discarded) => ShardState::Closed,
            () if done && job.tasks.is_some() && accepted.is_none() && !attempts.is_empty() => ShardState::Closed,
            () if done && is_verifying => ShardState::Verifying,
            () if done || job.state == JobState::Succeeded => ShardState::Verified,
            () if job.state.is_final() => ShardState::Closed,
            // An accepted result counts only once the agent has signed it.
            () if live.is_some() || accepted.is_some() => ShardState::Running,
            () if retry.is_some_and(|r| r.pending && r.ready_at > world.at) => ShardState::Backoff,
            () => ShardState::Queued,
        };
        let agent = accepted.or(live).map(|a| a.agent.clone());
        let named = agent.as_ref().filter(|_| sees_spot_checks || job.tasks.is_some() || job.ended.is_some());
        let host = named.and_then(|id| Some(world.agents.get(id.parse().ok()?)?.capabilities.host.clone()));
        let failed_attempts =
            attempts.iter().filter(|a| a.outcome.is_some_and(AttemptOutcome::is_failure)).count() as u16;
        Some(Shard {
            id: id.to_string(),
            stage: stage as u16,
            state,
            percent: running.get(&id.shard).map(|progress| progress.permille() / 10),
            agent,
            host: host.filter(|host| !host.is_empty()),
            attempts,
            attempts_complete,
            failed_attempts,
        })
    }
}

impl AttemptOutcome {
    /// Whether the attempt counts towards [`Shard::failed_attempts`].
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::Rejected | Self::Expired | Self::Voided)
    }
}
