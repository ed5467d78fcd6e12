//! What the scheduler knows about jobs with tasks: which tasks run again, and which agents keep failing them.
//!
//! Nothing here outlives its task, so the state does not grow as a job proceeds.

use super::{JobWork, Scheduler};
use crate::cluster::Now;
use crate::collections::CowMap;
use crate::digest::impl_root;
use crate::jobs::Job;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// A job with this many requeued tasks starts no new ones, which bounds their number.
const REQUEUED_TASKS_MAX: u64 = 16_384;
/// An agent is *failing* a job after this many failed attempts in a row.
const FAILURES_IN_ROW_MAX: u32 = 3;
/// How long an agent's first exclusion from a job lasts. Each further one in a row lasts twice as long.
const EXCLUSION_MS: u64 = 30_000;
const EXCLUSION_MS_MAX: u64 = 600_000;

/// What follows from the earlier results of a task that is run again.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub(crate) struct TaskHistory {
    /// The number of the job's `retries` that the task has used.
    pub retry_count: u16,
    /// The memory that it reserves, if that is more than the job's other tasks do.
    pub memory_bytes: Option<u64>,
    /// The number of its attempts that were stopped on purpose.
    pub stop_count: AttemptNumber,
    /// The number of those that were moved to another agent.
    pub move_count: AttemptNumber,
    /// Whether an agent has crashed while it was running.
    pub has_seen_crash: bool,
    pub checkpoint: Option<SavedState>,
    /// How much of its time limit its checkpoints have used since its last failure.
    pub used_time: DurationMs,
}

/// The blob from which a task's next attempt resumes.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub(crate) struct SavedState {
    pub digest: Digest,
    /// Its size, if the attempt is known to have uploaded it. Only then is it deleted before its job is.
    pub uploaded_bytes: Option<u64>,
}

/// A result after which its task has to be requeued.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct Rerun {
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub reason: RequeueReason,
    /// The `result.accepted` event.
    pub accepted: EventIndex,
}

/// An agent's record in one job since its last result there.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
struct Streak {
    /// Tasks that fail together count once.
    failure_count: u32,
    exclusion_count: u32,
    /// The `job.agent_excluded` event and its end, while the agent is excluded.
    excluded: Option<(EventIndex, Timestamp)>,
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Tasks {
    /// These wait in the state, because results can cover more tasks than an event batch has room to requeue.
    reruns: CowMap<(JobId, ShardIndex), Rerun>,
    streaks: CowMap<(JobId, AgentId), Streak>,
    /// The exclusions by the time at which they end.
    readmissions: CowMap<(Timestamp, JobId, AgentId), ()>,
    /// The unfinished tasks that their clients want cancelled, with the requests.
    cancellations: CowMap<(JobId, ShardIndex), EventIndex>,
}

impl_root!(Tasks { reruns, streaks, readmissions, cancellations });

impl Tasks {
    /// Returns the tasks that have to be requeued, in ascending order.
    pub fn reruns(&self) -> impl Iterator<Item = ((JobId, ShardIndex), Rerun)> {
        self.reruns.iter().map(|(task, rerun)| (*task, *rerun))
    }

    /// Returns whether an agent's last few attempts at a job's tasks have all failed.
    pub fn is_failing(&self, job: JobId, agent: AgentId) -> bool {
        self.streaks.get(&(job, agent)).is_some_and(|streak| streak.failure_count >= FAILURES_IN_ROW_MAX)
    }

    /// Returns how long an agent's next exclusion from a job lasts.
    pub fn exclusion_time(&self, job: JobId, agent: AgentId) -> DurationMs {
        let earlier = self.streaks.get(&(job, agent)).map_or(0, |streak| streak.exclusion_count);
        DurationMs((EXCLUSION_MS << earlier.min(16)).min(EXCLUSION_MS_MAX))
    }

    /// Returns the exclusion that ends first.
    pub fn next_readmission(&self) -> Option<(Timestamp, JobId, AgentId)> {
        self.readmissions.first_key().copied()
    }

    pub fn cancellations(&self) -> &CowMap<(JobId, ShardIndex), EventIndex> {
        &self.cancellations
    }

    pub(super) fn forget_job(&mut self, job: JobId) {
        self.cancellations.take_of(job);
        self.reruns.take_of(job);
        for (agent, streak) in self.streaks.take_of(job) {
            if let Some((_, until)) = streak.excluded {
                self.readmissions.remove(&(until, job, agent));
            }
        }
    }
}

impl JobWork {
    /// Returns the blob from which a task's next attempt resumes.
    pub fn checkpoint(&self, task: ShardIndex) -> Option<Digest> {
        self.task_history(task).checkpoint.map(|saved| saved.digest)
    }

    /// Returns what is left of the time limit of a metered shard.
    pub fn time_left(&self, job: &Job, task: ShardIndex) -> Option<DurationMs> {
        Some(DurationMs(job.time_limit(task)?.0.saturating_sub(self.task_history(task).used_time.0)))
    }

    pub(crate) fn task_history(&self, task: ShardIndex) -> TaskHistory {
        self.histories.get(&task).copied().unwrap_or_default()
    }
}

impl Scheduler {
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    /// Queues `all` shards of a job's first stage, except the tasks that it has taken over from an earlier job.
    pub(crate) fn queue_first_stage(&mut self, id: JobId, job: &Job, all: Run, origin: EventIndex) {
        for run in &job.reused.tasks.0 {
            self.work_mut(id).accepted.insert(*run);
        }
        self.queue_shards(id, job, &job.reused.tasks.complement(all).0, origin);
    }

    /// Records that a task has to run again. It counts as accepted until it is requeued.
    pub(crate) fn add_rerun(&mut self, job: JobId, task: ShardIndex, rerun: Rerun, history: TaskHistory) {
        self.work_mut(job).histories.insert(task, history);
        self.tasks.reruns.insert((job, task), rerun);
    }

    pub(crate) fn set_task_history(&mut self, job: JobId, task: ShardIndex, history: TaskHistory) {
        self.work_mut(job).histories.insert(task, history);
    }

    /// Clears a task of suspicion after its first crash. It runs in a sandbox, so a reboot is the likelier cause.
    pub(crate) fn forgive_first_crash(&mut self, job: JobId, task: ShardIndex) {
        let work = self.work_mut(job);
        if !core::mem::replace(&mut work.histories.get_or_default(task).has_seen_crash, true) {
            work.retries.get_mut(&task).into_iter().for_each(|retry| retry.crashed.clear());
        }
    }

    /// Withdraws the results of tasks that are being requeued for the same [`Rerun`], and returns it.
    pub(crate) fn take_reruns(&mut self, job: JobId, tasks: &Runs) -> Rerun {
        self.unaccept(job, tasks);
        let mut rerun = None;
        for task in tasks.iter() {
            rerun = self.tasks.reruns.remove(&(job, task));
        }
        rerun.expect("only tasks with a failed result run again")
    }

    /// Notes that a task has to be cancelled, unless it has its row.
    pub(crate) fn request_cancellation(&mut self, job: JobId, task: ShardIndex, request: EventIndex) {
        if !self.work_mut(job).is_accepted(task) || self.tasks.reruns.contains(&(job, task)) {
            self.tasks.cancellations.get_or_insert_with((job, task), || request);
        }
    }

    /// Forgets tasks that have their row. Only the first can have had earlier attempts, and this returns its
    /// checkpoint.
    pub(crate) fn forget_tasks(&mut self, job: JobId, Run { first, last }: Run) -> Option<SavedState> {
        let cancelled = self
            .tasks
            .cancellations
            .range_from(&(job, first))
            .map(|(key, _)| *key)
            .take_while(|key| *key <= (job, last));
        for key in alloc::vec::Vec::from_iter(cancelled) {
            self.tasks.cancellations.remove(&key);
        }
        self.speculation.forget_shard(job, first);
        let work = self.work_mut(job);
        work.excused.remove(&first);
        work.histories.remove(&first)?.checkpoint
    }

    /// Lets requeued tasks go back to the agents that failed them at once, if all `candidates` are among those.
    pub(crate) fn set_candidates(&mut self, job: JobId, tasks: &Runs, candidates: &[AgentId]) {
        let work = self.work_mut(job);
        for task in tasks.iter() {
            let retry = work.retries.get_mut(&task).expect("the task has just been requeued");
            retry.has_no_alternative = candidates.iter().all(|agent| retry.avoid.contains(agent));
        }
    }

    /// Stops or resumes giving out a job's new tasks. Call it whenever the number of its requeued ones changes.
    pub(crate) fn limit_requeued_tasks(&mut self, id: JobId) {
        let work = self.work_mut(id);
        let is_backlogged = work.retry_count() >= REQUEUED_TASKS_MAX;
        let queue = work.queue();
        match (core::mem::replace(&mut work.is_backlogged, is_backlogged), is_backlogged) {
            (false, true) => self.fair_share.remove(queue, id),
            (true, false) => self.enqueue(id),
            _ => {}
        }
    }

    pub(crate) fn count_task_failure(&mut self, job: JobId, agent: AgentId) {
        let streak = self.tasks.streaks.get_or_default((job, agent));
        streak.failure_count = streak.failure_count.saturating_add(1);
    }

    /// Ends an agent's streak of failures in a job. An exclusion still runs its course.
    pub(crate) fn count_task_result(&mut self, job: JobId, agent: AgentId) {
        if let Some(Streak { excluded, .. }) = self.tasks.streaks.remove(&(job, agent))
            && excluded.is_some()
        {
            self.tasks.streaks.insert((job, agent), Streak { excluded, ..Streak::default() });
        }
    }

    /// Starts an exclusion, which is already part of the demand of `job`.
    pub(crate) fn exclude(&mut self, e: &AgentExcluded, job: &Job, now: Now) {
        let streak = self.tasks.streaks.get_or_default((e.job, e.agent));
        streak.exclusion_count += 1;
        streak.excluded = Some((now.index, e.until));
        self.tasks.readmissions.insert((e.until, e.job, e.agent), ());
        self.reshape(e.job, job);
    }

    /// Ends an exclusion, which is no longer part of the demand of `job`, and returns the event that started it.
    pub(crate) fn readmit(&mut self, e: &AgentReadmitted, job: &Job) -> EventIndex {
        let excluded = self.tasks.streaks.get_mut(&(e.job, e.agent)).and_then(|streak| streak.excluded.take());
        let (started, until) = excluded.expect("only excluded agents are readmitted");
        self.tasks.readmissions.remove(&(until, e.job, e.agent));
        self.reshape(e.job, job);
        started
    }
}
