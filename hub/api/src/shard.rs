//! Bodies about shards and the attempts at them.

use forge_event::*;
use forge_projections::World;
use forge_projections::jobs::{Job, JobState};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How long each phase of an attempt took. Null: unknown, or not finished.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct AttemptSeconds {
    /// Waiting for an agent.
    pub queue: Option<f64>,
    /// Transfer of inputs; always null in this version.
    pub r#in: Option<f64>,
    /// From assignment to the end, including transfers.
    pub run: Option<f64>,
    /// Transfer of the result; always null in this version.
    pub out: Option<f64>,
    /// Checking the result.
    pub verify: Option<f64>,
}

/// One attempt at a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Attempt {
    #[schema(example = "j1842.17.1")]
    pub id: String,
    pub n: u16,
    pub role: String,
    pub agent: String,
    /// When the shard became pending; null for a second attempt that runs at the same time.
    pub queued: Option<String>,
    /// When its inputs were transferred; always null in this version.
    pub staged: Option<String>,
    /// When it was assigned.
    pub started: String,
    /// Null while it runs.
    pub finished: Option<String>,
    /// `accepted`, `voided`, `recalled` (accepted, but taken back because an agent gave wrong results), `refused`, `failed`,
    /// `expired` or `revoked`; null while it runs. Later versions may add others.
    pub outcome: Option<String>,
    /// Why it was refused, failed or revoked.
    pub reason: Option<String>,
    /// Error output of a failed attempt.
    #[schema(example = "in.mp4: moov atom not found")]
    pub log: Option<String>,
    pub seconds: AttemptSeconds,
    pub assigned_index: u64,
}

impl Attempt {
    /// Whether it checked the result of another attempt.
    pub fn is_spot_check(&self) -> bool {
        [Role::SpotCheck, Role::Anchor].iter().any(|role| self.role == role.name())
    }
}

/// The values of [`Shard::state`].
pub const STATES: [&str; 6] = ["queued", "backoff", "running", "verifying", "verified", "closed"];

/// A shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Shard {
    #[schema(example = "j1842.17")]
    pub id: String,
    pub stage: u16,
    /// `queued`, `backoff` (waits before the next attempt), `running`, `verifying` (the result is there, and another agent computes
    /// it again), `verified` or `closed` (its job ended first); later versions may add others. Only operators see `verifying`.
    pub state: String,
    /// The agent that computes the shard, or whose result was accepted.
    pub agent: Option<String>,
    /// Every attempt, oldest first.
    pub attempts: Vec<Attempt>,
    /// False if old attempts are missing, because the job's history is too long to search.
    pub attempts_complete: bool,
    /// Number of `attempts` that failed, expired, or whose result was refused or voided.
    pub failed_attempts: u16,
}

impl Shard {
    /// The shard's present state; `None` if the job has no such shard (yet).
    ///
    /// `sees_spot_checks`: whether the caller may know which results of an open job are computed again.
    pub fn of(
        id: ShardId,
        job: &Job,
        world: &World,
        (mut attempts, attempts_complete): (Vec<Attempt>, bool),
        sees_spot_checks: bool,
    ) -> Option<Shard> {
        attempts.retain(|a| sees_spot_checks || job.ended.is_some() || !a.is_spot_check());
        let in_stage = |s: &forge_projections::jobs::Stage| s.shards.first <= id.shard && id.shard <= s.shards.last;
        let stage = job.stages.iter().position(in_stage)?;
        let work = world.scheduler.work.get(&id.job);
        let retry = work.and_then(|w| w.retries.get(&id.shard));
        let done = work.is_some_and(|w| w.accepted.contains(id.shard));
        let outcome_is = |a: &&Attempt, outcome: Option<&str>| a.outcome.as_deref() == outcome;
        let own = || attempts.iter().rev().filter(|a| !a.is_spot_check());
        let accepted = own().find(|a| outcome_is(a, Some("accepted")));
        let live = own().find(|a| outcome_is(a, None));
        let is_verifying = sees_spot_checks && world.added.verification.spot_checks.contains(&(id.job, id.shard));
        let state = match () {
            () if world.is_discarded(id.job, stage as u16) => "closed",
            () if done && is_verifying => "verifying",
            () if done || job.state == JobState::Succeeded => "verified",
            () if job.state.is_final() => "closed",
            // An accepted result counts after the agent has sealed it.
            () if live.is_some() || accepted.is_some() => "running",
            () if retry.is_some_and(|r| r.pending && r.ready_at > world.at) => "backoff",
            () => "queued",
        };
        let agent = accepted.or(live).map(|a| a.agent.clone());
        let is_bad = |a: &&Attempt| matches!(a.outcome.as_deref(), Some("failed" | "refused" | "expired" | "voided"));
        let failed_attempts = attempts.iter().filter(is_bad).count() as u16;
        let (id, stage, state) = (id.to_string(), stage as u16, state.into());
        Some(Shard { id, stage, state, agent, attempts, attempts_complete, failed_attempts })
    }
}
