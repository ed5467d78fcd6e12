//! The history of the attempts at shards and tasks, folded from the events of their job.
//!
//! Events name a lease by its fencing number. Users see an attempt's number instead, which skips the leases that were
//! taken back unstarted.

pub mod log;

use forge_adapters::command::TaskResult;
use forge_api::attempt::{Attempt, AttemptOutcome};
use forge_api::task::{TaskFailure, one_line};
use forge_event::{
    AgentId, AttemptNumber, Blame, Ending, Event, EventIndex, FailureCode, JobId, RequeueReason, ResultAccepted,
    ResultReceived, ResultRejection, RevokeReason, Role, Run, Runs, ShardAssigned, ShardId, ShardIndex, ShardRequeued,
    Timestamp,
};
use forge_projections::adapter::{TaskAdapter, TaskVerdict};
use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::sync::Arc;

/// The attempts at a range of a job's shards.
pub struct AttemptHistory {
    job: JobId,
    shards: Run,
    /// The job's adapter, if its shards are tasks.
    tasks: Option<&'static dyn TaskAdapter>,
    /// When each stage's shards were first queued.
    stages: Vec<(Run, Timestamp)>,
    /// When each shard was last requeued after an attempt.
    requeued: BTreeMap<ShardIndex, Timestamp>,
    /// How many leases of each task were taken back unstarted.
    unstarted: BTreeMap<ShardIndex, AttemptNumber>,
    /// The leases by shard and fencing number, including those of batches that begin before `shards`.
    leases: BTreeMap<(ShardIndex, AttemptNumber), Lease>,
    /// False if the fold began after the job's submission, so that the oldest attempts may be missing.
    pub is_complete: bool,
}

#[derive(Clone)]
struct Lease {
    /// The attempt number that users see, which skips the leases that were taken back unstarted.
    number: AttemptNumber,
    role: Role,
    agent: AgentId,
    batch_size: u32,
    assigned: EventIndex,
    queued_at: Option<Timestamp>,
    started_at: Timestamp,
    ended_at: Option<Timestamp>,
    /// Why the lease ended, unless its result was accepted and still stands.
    reason: Option<RequeueReason>,
    code: Option<FailureCode>,
    log: Option<String>,
    /// A task's result, from its arrival until it is accepted or rejected.
    undecided: Option<Arc<[u8]>>,
    /// How a task's program failed, according to its result.
    failure: Option<String>,
    has_logs: bool,
}

impl AttemptHistory {
    /// Returns an empty history for some of a job's shards.
    pub fn new(job: JobId, shards: Run, tasks: Option<&'static dyn TaskAdapter>, is_complete: bool) -> AttemptHistory {
        AttemptHistory {
            job,
            shards,
            tasks,
            stages: Vec::new(),
            requeued: BTreeMap::new(),
            unstarted: BTreeMap::new(),
            leases: BTreeMap::new(),
            is_complete,
        }
    }

    /// Applies the next event of the log. Events of other jobs are ignored.
    pub fn apply(&mut self, index: EventIndex, at: Timestamp, event: &Event) {
        if forge_projections::job_of(index, event) != Some(self.job) {
            return;
        }
        match event {
            Event::StagePlanned(e) => self.stages.push((e.shards, at)),
            // The shards of the first stage wait for agents only once the job has been admitted.
            Event::JobAdmitted(_) => self.stages.iter_mut().for_each(|(_, queued_at)| *queued_at = at),
            Event::ShardAssigned(e) => self.assign(index, at, e),
            // Only the results of tasks are kept, and only if they have failed none of the hub's checks.
            Event::ResultReceived(e) if self.tasks.is_some() && e.checks.bits == 0 => self.receive(e),
            Event::ResultAccepted(e) => self.accept(at, e),
            Event::ResultRejected(e) if e.code == ResultRejection::BadResult => {
                self.update(&e.shards, e.attempt, |lease| lease.end(at, RequeueReason::Rejected));
            }
            Event::AttemptLogged(e) => {
                self.update(&Runs::one(e.shard), e.attempt, |lease| lease.log = Some(e.text.clone()))
            }
            Event::AttemptSalvaged(e) => {
                self.update(&Runs::one(e.shard), e.attempt, |lease| lease.has_logs = has_logs(&e.result))
            }
            Event::ShardReportedFailed(e) => {
                let is_handed_back = self.tasks.is_some() && e.code == FailureCode::NotStartedInTime;
                let reason = if is_handed_back { RequeueReason::HandedBack } else { RequeueReason::Failed };
                self.update(&e.shards, e.attempt, |lease| {
                    lease.code = Some(e.code);
                    lease.end(at, reason);
                });
            }
            Event::LeaseExpired(e) => self.update(&e.shards, e.attempt, |lease| lease.end(at, RequeueReason::Expired)),
            Event::LeaseRevoked(e) => self.update(&e.shards, e.attempt, |lease| lease.end(at, reason_of(e.reason))),
            Event::ShardRequeued(e) => self.requeue(at, e),
            _ => {}
        }
    }

    /// Returns whether events after the end of the job can still change the history.
    pub fn may_change(&self) -> bool {
        // When the hub stops a task, the agent delivers the task's logs after the lease has ended. The history is not
        // final until they have arrived.
        let awaits_logs = |lease: &Lease| {
            let is_stopped = matches!(lease.reason, Some(RequeueReason::Cancelled | RequeueReason::Unfunded));
            self.tasks.is_some() && is_stopped && !lease.has_logs
        };
        self.leases.values().any(|lease| lease.ended_at.is_none() || awaits_logs(lease))
    }

    /// Returns a shard's attempts, oldest first.
    pub fn of(&self, shard: ShardIndex) -> Vec<Attempt> {
        let leases = self.leases.range((shard, 0)..=(shard, AttemptNumber::MAX));
        leases.filter_map(|(_, lease)| lease.attempt(ShardId { job: self.job, shard })).collect()
    }

    /// Starts a lease for each assigned shard that is in the history's range.
    fn assign(&mut self, index: EventIndex, at: Timestamp, e: &ShardAssigned) {
        // A batch is leased under its first task, so one that starts before the range may reach into it.
        let first = self.shards.first.saturating_sub(e.batch_size.saturating_sub(1));
        for shard in within(&e.shards, Run { first, ..self.shards }) {
            let stage = self.stages.iter().find(|(run, _)| (run.first..=run.last).contains(&shard));
            let queued_at = self.requeued.get(&shard).or(stage.map(|(_, at)| at));
            let lease = self.leases.entry((shard, e.attempt)).or_insert(Lease {
                // Leases that ended before the task started do not count as attempts.
                number: e.attempt.saturating_sub(self.unstarted.get(&shard).copied().unwrap_or(0)),
                role: e.role,
                agent: e.agent,
                batch_size: e.batch_size,
                assigned: index,
                queued_at: if e.role == Role::Work { queued_at.copied() } else { None },
                started_at: at,
                ended_at: None,
                reason: None,
                code: None,
                log: None,
                undecided: None,
                failure: None,
                has_logs: false,
            });
            // An agent that reconnects can regain a lease that had ended, though only for the first task of a batch.
            lease.ended_at = None;
            lease.reason = None;
            lease.batch_size = e.batch_size;
        }
    }

    /// Keeps each task's result with its lease until the result is accepted or rejected.
    fn receive(&mut self, e: &ResultReceived) {
        let results = e.results.iter().flat_map(|run| repeat_n(&run.inline, run.count as usize));
        for (task, result) in e.shards.iter().zip(results) {
            if let Some(lease) = self.leases.get_mut(&(task, e.attempt))
                && lease.agent == e.agent
                && lease.undecided.is_none()
            {
                lease.undecided = result.as_deref().map(Arc::from);
            }
        }
    }

    /// Ends the leases whose results were accepted, and records how each of their tasks ended.
    fn accept(&mut self, at: Timestamp, e: &ResultAccepted) {
        for first in within(&e.shards, self.tracked()) {
            let Some(lease) = self.leases.get_mut(&(first, e.attempt)) else { continue };
            lease.ended_at = Some(at);
            lease.reason = None;
            let Some((adapter, result)) = self.tasks.zip(lease.undecided.take()) else { continue };
            // One lease can cover a batch of tasks, and only its result says which of them have run. Record a separate
            // attempt for each task that has.
            let batch_lease = lease.clone();
            let mut tasks = (first..=self.shards.last).take(batch_lease.batch_size as usize);
            for outcome in adapter.outcomes(&result) {
                let mut lease = Lease { has_logs: has_logs(&outcome.result), ..batch_lease.clone() };
                if outcome.verdict != TaskVerdict::Succeeded {
                    lease.reason = Some(RequeueReason::TaskFailed);
                    lease.failure =
                        TaskResult::decode(&outcome.result).map(|result| TaskFailure::of_result(result).detail);
                }
                // An outcome applies to the next `count` tasks of the batch. Skip those before the history's range.
                for task in tasks.by_ref().take(outcome.count as usize).filter(|task| *task >= self.shards.first) {
                    self.leases.insert((task, e.attempt), lease.clone());
                }
            }
        }
    }

    /// Applies a `shard.requeued` event. Its reason is the final word on why the lease ended, and replaces any reason
    /// that was inferred from an earlier event.
    fn requeue(&mut self, at: Timestamp, e: &ShardRequeued) {
        for shard in within(&e.shards, self.shards) {
            if e.reason.is_attempt() {
                self.requeued.insert(shard, at);
            } else {
                *self.unstarted.entry(shard).or_default() += 1;
            }
            if e.reason == RequeueReason::Recalled {
                // A recall withdraws an accepted result, but the event does not say which attempt produced it. So mark
                // every ended work attempt that has no other reason as recalled.
                for (_, lease) in self.leases.range_mut((shard, 0)..=(shard, AttemptNumber::MAX)) {
                    if lease.role.is_work() && lease.ended_at.is_some() {
                        lease.reason.get_or_insert(e.reason);
                    }
                }
            } else if let Some(lease) = self.leases.get_mut(&(shard, e.attempt)) {
                lease.ended_at.get_or_insert(at);
                lease.reason = Some(e.reason);
            }
        }
    }

    /// Returns the range of the shards that may have an entry in `leases`.
    fn tracked(&self) -> Run {
        let lowest = self.leases.keys().next().map_or(self.shards.first, |(shard, _)| *shard);
        Run { first: lowest, ..self.shards }
    }

    /// Applies `change` to the leases of this attempt at `shards`, skipping those that are not tracked.
    fn update(&mut self, shards: &Runs, attempt: AttemptNumber, change: impl Fn(&mut Lease)) {
        for shard in within(shards, self.tracked()) {
            self.leases.entry((shard, attempt)).and_modify(&change);
        }
    }
}

impl Lease {
    /// Ends the lease without an accepted result, unless it has ended already.
    fn end(&mut self, at: Timestamp, reason: RequeueReason) {
        if self.ended_at.is_none() {
            self.ended_at = Some(at);
            self.reason = Some(reason);
            self.undecided = None;
        }
    }

    /// Returns the lease as users see it, or `None` if it does not count as an attempt.
    fn attempt(&self, shard: ShardId) -> Option<Attempt> {
        let outcome = match self.reason {
            Some(reason) => outcome_of(reason)?,
            None => AttemptOutcome::Accepted,
        };
        Some(Attempt {
            id: format!("{shard}.{}", self.number),
            n: self.number,
            role: self.role,
            agent: self.agent.to_string(),
            queued_at: self.queued_at.map(|at| at.to_string()),
            started_at: self.started_at.to_string(),
            finished_at: self.ended_at.map(|at| at.to_string()),
            outcome: if self.ended_at.is_some() { Some(outcome) } else { None },
            failed: self.reason.is_some_and(|reason| reason.is_failure() || reason.ending().blame == Blame::Program),
            detail: self.reason.map(|reason| self.detail(reason.ending())),
            code: self.code.map(|code| code.to_string()),
            log: self.log.clone(),
            has_logs: self.has_logs,
            queue_ms: self.queued_at.map(|at| self.started_at.since(at).0),
            run_ms: self.ended_at.map(|at| at.since(self.started_at).0),
            assigned_index: self.assigned.0,
        })
    }

    /// Explains why the lease ended, with the message from its agent or its result, or else a standard description.
    fn detail(&self, ending: Ending) -> String {
        match (&self.log, &self.failure) {
            (Some(log), _) if !log.trim().is_empty() => one_line(log),
            (_, Some(failure)) if ending.blame == Blame::Program => failure.clone(),
            _ => {
                let (initial, rest) = ending.meaning.trim_end_matches('.').split_at(1);
                initial.to_lowercase() + rest
            }
        }
    }
}

/// Maps a requeue reason to the API's outcome, or to `None` if such a lease does not count as an attempt.
///
/// The match has no wildcard, so that a new reason reaches the API only when someone gives it an outcome.
fn outcome_of(reason: RequeueReason) -> Option<AttemptOutcome> {
    Some(match reason {
        RequeueReason::HandedBack | RequeueReason::Moved => return None,
        RequeueReason::TaskFailed => AttemptOutcome::TaskFailed,
        RequeueReason::OutOfMemory => AttemptOutcome::OutOfMemory,
        RequeueReason::Failed => AttemptOutcome::Failed,
        RequeueReason::Rejected => AttemptOutcome::Rejected,
        RequeueReason::Expired => AttemptOutcome::Expired,
        RequeueReason::PreemptedTooOften => AttemptOutcome::PreemptedTooOften,
        RequeueReason::DiskFull => AttemptOutcome::DiskFull,
        RequeueReason::Voided => AttemptOutcome::Voided,
        RequeueReason::Recalled => AttemptOutcome::Recalled,
        RequeueReason::Underestimated => AttemptOutcome::Underestimated,
        RequeueReason::Unbatched => AttemptOutcome::Unbatched,
        RequeueReason::Raced => AttemptOutcome::Raced,
        RequeueReason::Crashed => AttemptOutcome::Crashed,
        RequeueReason::Revoked => AttemptOutcome::Revoked,
        RequeueReason::Preempted => AttemptOutcome::Preempted,
        RequeueReason::Checkpointed => AttemptOutcome::Checkpointed,
        RequeueReason::Disallowed => AttemptOutcome::Disallowed,
        RequeueReason::Unfunded => AttemptOutcome::Unfunded,
        RequeueReason::Cancelled => AttemptOutcome::Cancelled,
    })
}

fn reason_of(revocation: RevokeReason) -> RequeueReason {
    match revocation {
        RevokeReason::Lost => RequeueReason::Revoked,
        RevokeReason::Raced => RequeueReason::Raced,
        RevokeReason::Cancelled => RequeueReason::Cancelled,
        RevokeReason::Disallowed => RequeueReason::Disallowed,
        RevokeReason::Unfunded => RequeueReason::Unfunded,
        RevokeReason::PreemptedTooOften => RequeueReason::PreemptedTooOften,
    }
}

fn has_logs(result: &[u8]) -> bool {
    TaskResult::decode(result).is_some_and(|result| result.stdout.or(result.stderr).is_some())
}

/// Returns the shards that are also in `range`.
fn within(shards: &Runs, range: Run) -> impl Iterator<Item = ShardIndex> {
    shards.0.iter().flat_map(move |run| run.first.max(range.first)..=run.last.min(range.last))
}

#[cfg(test)]
mod tests;
