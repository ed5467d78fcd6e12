//! Batches: short tasks that share a lease, which is named after the first of them.
//!
//! A batch exists only while that lease does, and only for first attempts. The tasks after the first are then neither
//! queued nor counted as started. Those that get no outcome go back to the queue as if nothing had happened.

use super::{JobWork, Scheduler, UnassignedRun};
use crate::jobs::Job;
use forge_event::*;

impl JobWork {
    /// Returns the tasks that share a lease with this one, or else just the task.
    pub fn batch_of(&self, task: ShardIndex) -> Run {
        let found = self.batches.floor(&task).filter(|(_, last)| task <= **last);
        found.map_or(Run { first: task, last: task }, |(first, last)| Run { first: *first, last: *last })
    }

    /// Returns the position of the run of [`JobWork::unassigned`] that has a task. Those of tasks are in ascending
    /// order.
    pub(crate) fn unassigned_run_of(&self, task: ShardIndex) -> Option<usize> {
        let at = self.unassigned.partition_point(|run| run.last < task);
        self.unassigned.get(at).filter(|run| run.next <= task).map(|_| at)
    }
}

impl Scheduler {
    /// Queues again all but the first `count` tasks of the batch that starts with `first`. `count` is at least 1.
    pub(crate) fn shorten_batch(
        &mut self,
        (id, job): (JobId, &Job),
        first: ShardIndex,
        count: u32,
        origin: EventIndex,
    ) {
        let work = self.work_mut(id);
        let next = first.saturating_add(count);
        let Some(last) = work.batches.get(&first).copied().filter(|last| next <= *last) else { return };
        if count == 1 {
            work.batches.remove(&first)
        } else {
            work.batches.insert(first, next - 1)
        };
        work.unassigned
            .insert(work.unassigned.partition_point(|run| run.last < next), UnassignedRun { next, last, origin });
        self.reshape(id, job);
        self.enqueue(id);
    }

    /// Ends a batch whose tasks all have an outcome.
    pub(crate) fn accept_batch(&mut self, id: JobId, first: ShardIndex) {
        let work = self.work_mut(id);
        if let Some(last) = work.batches.remove(&first) {
            work.accepted.insert(Run { first, last });
        }
    }

    /// Takes a task that has had no attempt out of the queue for good.
    pub(crate) fn skip_unassigned(&mut self, (id, job): (JobId, &Job), task: ShardIndex) {
        let work = self.work.get_mut(&id).expect("the job is open and admitted");
        let at = work.unassigned_run_of(task).expect("the task is unassigned");
        let run = work.unassigned[at];
        let rest = [
            (run.next < task).then(|| UnassignedRun { last: task - 1, ..run }),
            (task < run.last).then_some(UnassignedRun { next: task + 1, ..run }),
        ];
        work.unassigned.splice(at..=at, rest.into_iter().flatten());
        work.accepted.insert(Run { first: task, last: task });
        if work.unassigned.is_empty() {
            self.fair_share.remove(work.queue(), id);
        }
        self.reshape(id, job);
    }
}
