//! The limits on retrying a shard whose attempts end without a result.
//!
//! [`RequeueReason::ending`](forge_event::RequeueReason::ending) says which limit an attempt counts against. Reaching a
//! limit is often not enough to give up, because the fault may be the agent's and not the shard's. The hub then also
//! requires that the shard has been [tried widely](is_widely_tried).
//!
//! Failures are *corroborated* unless they all come from one provider although another provider could run the shard. A
//! shard's *candidates* are the connected agents that could be given it.

use super::candidates::{candidates, uncorroborated};
use super::history::failed_by;
use crate::adapter::Adapter;
use crate::scheduler::AVOID_COUNT_MAX;
use crate::world::World;
use forge_event::{
    AgentId, AttemptLimit, AttemptNumber, Diagnostic, FailureCode, JobId, JobLimit, ShardIndex, ShardRequeued,
};

/// The default of `limits.agent_retries`.
const AGENT_RETRIES_DEFAULT: u16 = 4;

/// A job fails when a shard reaches this attempt number for any reason. Higher numbers are left for spot checks.
pub const LAST_ATTEMPT: AttemptNumber = AttemptNumber::MAX / 2;

/// The number of attempts after which a permanent error fails the job, so that a single agent cannot fail it.
pub const PERMANENT_ATTEMPTS: u16 = 2;

/// The failure codes for a result that is too large for the hub to check or store. They count as permanent errors for
/// every kind of job. Like any other permanent error, they have to be confirmed by another provider, because an agent
/// controls the size of its result.
const OVERSIZED_RESULT: [FailureCode; 2] = [FailureCode::HubMemoryExceeded, FailureCode::BlobQuotaExceeded];

/// What is known about the failure that has just ended an attempt.
#[derive(Clone, Copy)]
pub struct FailureKind {
    /// Whether the agent has reported an error that would recur however often the attempt was repeated.
    pub is_permanent: bool,
    /// Whether the same shard could well succeed on another machine, so that one agent's failure says little.
    pub depends_on_agent: bool,
}

/// Returns whether an agent has reported an error that would recur however often the attempt was repeated.
pub fn is_permanent(adapter: &dyn Adapter, reported: Option<&Diagnostic>) -> bool {
    let Some(&Diagnostic { code, .. }) = reported else { return false };
    adapter.is_permanent(code) || OVERSIZED_RESULT.contains(&code) || code == FailureCode::BlobLost
}

/// Returns whether the shards that `e` has requeued did not fit on the disk of `agent`, and could go to an agent with
/// more space on which they have not failed yet. Such shards are retried whatever the limits say.
pub fn may_fit_elsewhere(world: &World, e: &ShardRequeued, agent: AgentId, reported: Option<&Diagnostic>) -> bool {
    let lacked_disk = reported.is_some_and(|reported| reported.code == FailureCode::InputsTooLarge);
    if !lacked_disk || e.attempt >= LAST_ATTEMPT {
        return false;
    }
    let shard = e.shards.0[0].first;
    let disk_bytes = |id: AgentId| world.scheduler.fleet()[id].capacity.disk_bytes;
    // Similar machines differ a little in their free space, and are not all worth trying.
    let larger_bytes = disk_bytes(agent).saturating_add(disk_bytes(agent) / 8);
    let failed = failed_by(world, e.job, shard);
    candidates(world, e.job, shard).any(|id| disk_bytes(id) > larger_bytes && !failed.contains(&id))
}

/// Returns whether a shard that `e` has requeued has used up the limit that its last attempt counts against.
///
/// `failure` describes how that attempt ended.
pub fn has_reached_limit(world: &World, e: &ShardRequeued, shard: ShardIndex, failure: FailureKind) -> bool {
    match e.reason.ending().limit {
        // In a shortage, the agent has run short of a resource, such as disk space.
        limit @ AttemptLimit::Shortages => {
            world.scheduler.history(e.job, shard).has_reached(limit) && is_widely_tried(world, e.job, shard)
        }
        AttemptLimit::Attempts => has_failed_too_often(world, e.job, shard, failure),
        // The other limits are checked before an attempt ends, where they determine the reason for its end.
        _ => false,
    }
}

/// Returns whether a shard has failed more often than `limits.agent_retries` allows, or has failed twice with a
/// permanent error.
fn has_failed_too_often(world: &World, job: JobId, shard: ShardIndex, failure: FailureKind) -> bool {
    let failure_count = world.scheduler.history(job, shard).count(AttemptLimit::Attempts);
    let clients_limit = world.jobs[job].submitted.limits.get::<u16>(JobLimit::AgentRetries);
    let is_at_limit = failure_count > clients_limit.unwrap_or(AGENT_RETRIES_DEFAULT);
    let is_hopeless = failure.is_permanent && failure_count >= PERMANENT_ATTEMPTS;
    // Unless the failure depends on the agent, a limit set by the client applies exactly, and a permanent error only
    // needs corroboration.
    let is_certain = (is_at_limit && clients_limit.is_some()) || (is_hopeless && is_corroborated(world, job, shard));
    if is_certain && !failure.depends_on_agent {
        return true;
    }
    (is_at_limit || is_hopeless) && is_widely_tried(world, job, shard)
}

fn is_corroborated(world: &World, job: JobId, shard: ShardIndex) -> bool {
    uncorroborated(world, job, shard, failed_by(world, job, shard)).is_none()
}

/// Returns whether enough agents have failed a shard to blame the shard: as many as its history can record, or all
/// eligible agents.
///
/// One broken machine gets the same shard again and again while the others are busy, and must not fail everyone's jobs.
/// Agents that are excluded from the job are known to be broken, so they do not count.
fn is_widely_tried(world: &World, job: JobId, shard: ShardIndex) -> bool {
    let failed = failed_by(world, job, shard);
    let demand = world.jobs[job].demand(shard);
    // For a task, an agent that has reported an outcome also counts as having been tried.
    let has_failed = |id| failed.contains(&id) || world.scheduler.history(job, shard).reports.of(id).is_some();
    is_corroborated(world, job, shard)
        && (failed.iter().filter(|id| !demand.excludes(**id)).count() >= AVOID_COUNT_MAX
            || candidates(world, job, shard).all(has_failed))
}
