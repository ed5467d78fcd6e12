//! What clients change about their open jobs.

use crate::state::World;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::*;

impl World {
    pub(super) fn job_changed(&mut self, e: &JobChanged) {
        let project = self.touch(e.job).project();
        e.changes.iter().for_each(|change| self.change_job(e.job, change));
        // With another limit of credits, a waiting job may run.
        self.update_payable(project);
    }

    fn change_job(&mut self, id: JobId, change: &JobChange) {
        let job = self.job_mut(id);
        let created_at = job.created_at;
        let submitted = Arc::make_mut(&mut job.submitted);
        match change {
            JobChange::Name(name) => submitted.name = name.clone(),
            JobChange::Label(name, value) => set_label(&mut submitted.labels, name, value.as_ref()),
            JobChange::Priority(priority) => {
                submitted.priority = *priority;
                self.move_in_queue(id, *priority);
            }
            JobChange::MaxCredits(credits) => submitted.limits.max_credits = *credits,
            JobChange::Deadline(deadline_ms) => {
                let old = core::mem::replace(&mut submitted.limits.deadline_ms, *deadline_ms);
                let end = |ms| (created_at.after(DurationMs(ms)), id);
                if let Some(old) = old {
                    self.jobs.deadlines.remove(&end(old));
                }
                if let Some(new) = *deadline_ms {
                    self.jobs.deadlines.insert(end(new), ());
                }
            }
            JobChange::MaxAttempts(count) => submitted.limits.max_attempts = *count,
            JobChange::Paused(true) => self.pause(id),
            JobChange::Paused(false) => self.resume(id),
        }
    }

    fn move_in_queue(&mut self, id: JobId, priority: u8) {
        let Some(work) = self.scheduler.work.get_mut(&id) else { return };
        let (shape, project) = (work.shape, work.project);
        let old = core::mem::replace(&mut work.priority, priority);
        let key = |priority: u8| (shape, project, 9 - priority.min(9), id);
        self.scheduler.queue.rekey(&key(old), key(priority));
    }

    /// Takes the job's shards out of the queues. Its leases go on.
    fn pause(&mut self, id: JobId) {
        if self.added.paused.contains(&id) {
            return;
        }
        self.added.paused.insert(id, self.batch.index);
        for retry in self.pending_retries(id) {
            self.scheduler.backoff.remove(&retry);
        }
        self.added.backups.forget_grants(id);
        let queued = self.scheduler.work.get(&id).filter(|work| !work.unassigned.is_empty());
        if let Some((shape, project, priority)) = queued.map(|work| (work.shape, work.project, work.priority)) {
            self.dequeue((shape, project, priority), id);
        }
    }

    fn resume(&mut self, id: JobId) {
        if self.added.paused.remove(&id).is_none() {
            return;
        }
        for retry in self.pending_retries(id) {
            self.scheduler.backoff.insert(retry, ());
        }
        self.enqueue(id);
        self.watch_last_grants(id, None);
    }

    /// The job's shards that must be tried again, as `Scheduler::backoff` lists them.
    fn pending_retries(&self, id: JobId) -> Vec<(Timestamp, JobId, ShardIndex)> {
        let retries = self.scheduler.work.get(&id).into_iter().flat_map(|work| work.retries.iter());
        retries.filter(|(_, retry)| retry.pending).map(|(shard, retry)| (retry.ready_at, id, *shard)).collect()
    }
}

fn set_label(labels: &mut Vec<(String, String)>, name: &str, value: Option<&String>) {
    let place = labels.binary_search_by(|(known, _)| known.as_str().cmp(name));
    match (place, value) {
        (Ok(at), Some(value)) => labels[at].1 = value.clone(),
        (Ok(at), None) => drop(labels.remove(at)),
        (Err(at), Some(value)) => labels.insert(at, (name.into(), value.clone())),
        (Err(_), None) => {}
    }
}
