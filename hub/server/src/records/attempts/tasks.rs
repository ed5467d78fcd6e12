//! Collects a task's attempts from three sources: the records of attempts that have ended, the task's final result (its
//! row), and its current leases. Each source already has the attempt numbers that users see.

use super::Lease;
use crate::records::FoundJob;
use crate::retired::Reader;
use crate::storage::blobs::BlobStore;
use forge_api::attempt::Attempt;
use forge_api::set_aside::{AgentFailure, NamedAgent};
use forge_api::task::TaskFailure;
use forge_event::{AgentId, AttemptNumber, EventIndex, RequeueReason, Run, ShardId, ShardIndex};
use forge_projections::scheduler::Grant;
use forge_projections::{EndedAttempt, RowOutcome};
use forge_tasks::command::TaskResult;
use std::collections::BTreeMap;
use std::io;

/// Reads the attempts at a range of a job's tasks.
pub struct TaskAttempts<'a> {
    job: FoundJob<'a>,
    store: &'a Reader,
    blobs: &'a BlobStore,
    /// The current leases of each task. A batch of Python calls is leased under the number of its first task.
    live: BTreeMap<ShardIndex, Vec<(AgentId, &'a Grant)>>,
}

impl<'a> TaskAttempts<'a> {
    pub fn new(job: FoundJob<'a>, store: &'a Reader, blobs: &'a BlobStore, tasks: Run) -> TaskAttempts<'a> {
        let mut live: BTreeMap<ShardIndex, Vec<_>> = BTreeMap::new();
        for (agent, grant) in job.world.scheduler.leases().of_job(job.id) {
            for task in grant.shards.iter().filter(|task| (tasks.first..=tasks.last).contains(task)) {
                live.entry(task).or_default().push((agent, grant));
            }
        }
        TaskAttempts { job, store, blobs, live }
    }

    /// Returns a task's attempts, oldest first. A task with a reused result has none. Blocks.
    pub fn of(&self, task: ShardIndex) -> io::Result<Vec<Attempt>> {
        let FoundJob { id, record, world, .. } = self.job;
        let is_untouched = world.scheduler.work(id).is_some_and(|work| work.untouched().contains(task));
        if is_untouched || record.reused.tasks.contains(task) {
            return Ok(Vec::new());
        }
        // The time at which a task was added to an open job is not recorded.
        let is_added = record.stages.first().is_some_and(|stage| task > stage.shards.last);
        let mut queued_at = if is_added { None } else { record.admitted_at };
        let mut attempts = Vec::new();
        for mut lease in self.leases(task)?.into_values() {
            // A node that has no copy of the message yet shows only the exception's type.
            if let Some(summary) = lease.exception.and_then(|stored| self.blobs.read_local(stored)) {
                lease.failure = Some(TaskFailure::raised(&String::from_utf8_lossy(&summary)).detail);
            }
            lease.queued_at = queued_at;
            // A task is queued again once all of its attempts have ended.
            queued_at = queued_at.max(lease.ended_at);
            attempts.extend(lease.attempt(ShardId { job: id, shard: task }));
        }
        Ok(attempts)
    }

    /// Returns all leases that a task has had, keyed by the hub's internal attempt number, which can differ from the
    /// number that users see. An agent can regain a lease that had ended, so the task's final result and its current
    /// leases override the records of ended attempts.
    fn leases(&self, task: ShardIndex) -> io::Result<BTreeMap<AttemptNumber, Lease>> {
        let mut leases = BTreeMap::new();
        for ended in self.store.attempts(self.job.id, task)? {
            let ended = ended?;
            if known_since(&ended) > self.job.index() {
                continue;
            }
            let mut lease = from_ended(&ended);
            if ended.reason == RequeueReason::Compared && self.job.record.has_outvoted(ended.agent) {
                lease.reason = Some(RequeueReason::Recalled);
                lease.is_refuted = self.was_outvoted_about(task, ended.agent);
            }
            leases.insert(ended.lease.attempt, lease);
        }
        if let Some(row) = self.store.row(self.job.id, task)?
            && row.recorded <= self.job.index()
            && self.job.record.shows(&row)
            && let RowOutcome::Result(result) = &row.outcome
            // A failure that waited for confirmation was recorded as an ended attempt before its row was written, so it
            // is listed already.
            && leases.get(&row.attempt).is_none_or(|ended| ended.reason != Some(RequeueReason::TaskFailed))
        {
            let lease = Lease {
                number: row.number,
                agent: row.agent,
                start: row.start,
                ended_at: Some(row.at),
                reason: if row.has_succeeded { None } else { Some(RequeueReason::TaskFailed) },
                ..from_result(result)
            };
            leases.insert(row.attempt, lease);
        }
        for &(agent, grant) in self.live.get(&task).into_iter().flatten() {
            let lease = Lease { number: grant.number, agent, start: Some(grant.start()), ..Lease::default() };
            leases.insert(grant.attempt, lease);
        }
        Ok(leases)
    }

    /// Returns whether other agents have contradicted this agent's result for this task, and a different class of CPU
    /// does not explain the difference.
    fn was_outvoted_about(&self, task: ShardIndex, agent: AgentId) -> bool {
        let Some(verification) = self.job.record.task_verification() else { return false };
        let disputes = verification.disputes.iter().filter(|dispute| dispute.task == task);
        let mut results = disputes.flat_map(|dispute| &dispute.results);
        results.any(|result| result.agent == agent && result.is_outvoted && !result.is_blameless)
    }
}

/// Returns the index of the event from which on an ended attempt is listed in its task's history. A view of an earlier
/// state leaves the attempt out.
fn known_since(ended: &EndedAttempt) -> EventIndex {
    match ended.start {
        // An interrupted attempt is recorded anew when its logs arrive, but has existed since its assignment.
        Some(start) if !ended.reason.follows_result() => start.index,
        _ => ended.recorded,
    }
}

/// Describes a failed attempt as an example of what goes wrong on its agent.
pub fn agent_failure(ended: &EndedAttempt, host: String) -> AgentFailure {
    let stderr = ended.result.as_deref().and_then(|bytes| TaskResult::decode(bytes)?.stderr);
    AgentFailure {
        machine: NamedAgent { agent: ended.agent.to_string(), host },
        task: ended.lease.shard,
        attempt: ended.number,
        detail: from_ended(ended).detail(ended.reason.ending()),
        stderr_bytes: stderr.map_or(0, |log| log.written_bytes()),
    }
}

fn from_ended(ended: &EndedAttempt) -> Lease {
    Lease {
        number: ended.number,
        agent: ended.agent,
        start: ended.start,
        ended_at: Some(ended.ended_at),
        reason: Some(ended.reason),
        code: ended.reported.as_ref().map(|reported| reported.code),
        log: ended.reported.as_ref().map(|reported| reported.text.clone()).filter(|text| !text.is_empty()),
        ..ended.result.as_deref().map(from_result).unwrap_or_default()
    }
}

/// Returns the fields of a lease that come from its result.
fn from_result(bytes: &[u8]) -> Lease {
    let Some(result) = TaskResult::decode(bytes) else { return Lease::default() };
    let has_logs = result.stdout.is_some() || result.stderr.is_some();
    Lease {
        has_logs,
        exception: result.stored_exception,
        failure: Some(TaskFailure::of_result(result).detail),
        ..Lease::default()
    }
}
