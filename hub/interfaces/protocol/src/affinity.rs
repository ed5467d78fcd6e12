//! The agent's half of worker affinity. A worker is a process that stays alive between the tasks of a job. When one
//! becomes idle, its CPU goes to the same job's next task if possible, so that the worker is reused.
//!
//! The hub decides how many leases each job has. Leases that it assigns before a CPU is free (*prefetched* leases) all
//! wait in one queue on the agent. If they started in order of arrival, tasks of different jobs would keep evicting
//! each other's workers. A shard is only ever held back while its own job is running, so no job starves.

use crate::{Assign, RunQueue};
use alloc::collections::{BTreeMap, VecDeque};
use core::time::Duration;
use forge_event::{JobId, LeaseId, Resources};

/// How long an idle worker's CPU is kept free, while the hub answers the worker's result with the job's next task.
const HOLD_TIME: Duration = Duration::from_millis(750);

/// Starts and finishes the shards of a [`RunQueue`]. Times are measured from any fixed instant.
#[derive(Debug, Default)]
pub struct Affinity {
    /// The resources of each running shard whose worker process will stay alive after the shard ends.
    running: BTreeMap<LeaseId, Resources>,
    /// CPUs kept free for the jobs of idle workers, oldest first. Together they fit into the queue's free resources.
    holds: VecDeque<Hold>,
}

/// A short reservation of resources for a job whose worker process has just become idle.
#[derive(Debug)]
struct Hold {
    job: JobId,
    resources: Resources,
    until: Duration,
}

impl Affinity {
    /// Like [`RunQueue::start_next`], but may prefer a shard that can reuse an idle worker process. `leaves_worker`
    /// says whether a shard's process stays alive after the shard ends.
    pub fn start_next(
        &mut self,
        queue: &mut RunQueue,
        now: Duration,
        leaves_worker: impl Fn(&Assign) -> bool,
    ) -> Option<Assign> {
        self.holds.retain(|hold| now < hold.until);
        let position = self.choose(queue)?;
        queue.promote(position);
        let assign = queue.start_next()?;
        // The starting shard uses up one of the CPUs that are kept free for its job. Remove the newest such hold, so
        // that older ones, which the job has not needed, can expire.
        if let Some(own_hold) = self.holds.iter().rposition(|hold| hold.job == assign.lease.job) {
            self.holds.remove(own_hold);
        }
        // The shard may have taken resources that were held for other jobs. Drop the oldest holds until the rest fit.
        while !queue.free().covers(self.held()) {
            self.holds.pop_front();
        }
        if leaves_worker(&assign) {
            self.running.insert(assign.lease, assign.resources);
        }
        Some(assign)
    }

    /// Like [`RunQueue::finish`]. If the shard leaves an idle worker process, its resources are briefly reserved for
    /// the same job's next task.
    pub fn finish(&mut self, queue: &mut RunQueue, lease: LeaseId, now: Duration) {
        queue.finish(lease);
        if let Some(resources) = self.running.remove(&lease) {
            self.holds.push_back(Hold { job: lease.job, resources, until: now + HOLD_TIME });
        }
    }

    /// Returns when to call [`Affinity::start_next`] again if nothing else happens.
    pub fn next_due(&self) -> Option<Duration> {
        self.holds.front().map(|hold| hold.until)
    }

    /// Returns the total resources that are kept free for idle workers.
    fn held(&self) -> Resources {
        self.holds.iter().fold(Resources::NONE, |sum, hold| sum.plus(hold.resources))
    }

    /// Returns the queue position of the shard to start next. Returns `None` if nothing is waiting, or if the free CPUs
    /// are reserved for idle workers that no waiting shard can use.
    fn choose(&self, queue: &RunQueue) -> Option<usize> {
        let has_worker = |assign: &Assign| self.holds.iter().any(|hold| hold.job == assign.lease.job);
        let first = queue.waiting().next()?;
        // No idle worker has to be evicted if the first shard fits beside the memory, GPUs and disk space that idle
        // workers hold.
        let evicts_nothing = queue.free().covers(first.resources.plus(Resources { cpus: 0, ..self.held() }));
        if evicts_nothing || has_worker(first) || !is_prefetched(first) {
            return Some(0);
        }
        if self.holds.iter().any(|hold| is_owed_a_cpu(queue, first.lease.job, hold.job)) {
            return Some(0);
        }
        // Otherwise, only a shard that can use a warm worker may start.
        queue.waiting().position(|assign| has_worker(assign) && queue.free().covers(assign.resources))
    }
}

fn is_prefetched(assign: &Assign) -> bool {
    assign.hand_back_after.is_some()
}

/// Returns whether `job` should take a CPU that is being kept free for the job `holder`. It should if it has no CPU at
/// all, or if, even with that CPU, it would have at least as many leases per CPU as `holder`.
fn is_owed_a_cpu(queue: &RunQueue, job: JobId, holder: JobId) -> bool {
    let backlog = |job| queue.waiting().filter(|assign| assign.lease.job == job && is_prefetched(assign)).count();
    let cpus = queue.running_count(job);
    let leases = cpus + backlog(job);
    let holder_cpus = queue.running_count(holder);
    // Count one extra lease for the holder, because the hub is about to replace the one that has just ended.
    let holder_leases = holder_cpus + backlog(holder) + 1;
    // This compares `leases / (cpus + 1)` with `holder_leases / holder_cpus`, without dividing.
    cpus == 0 || (backlog(holder) > 0 && leases * holder_cpus >= holder_leases * (cpus + 1))
}
