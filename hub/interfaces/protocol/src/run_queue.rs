//! The order in which an agent starts its shards.

use alloc::collections::{BTreeMap, VecDeque};
use forge_event::{DurationMs, GpuLoad, GpuSet, JobId, LeaseId, Resources, build_memory_bytes};

use crate::message::Assign;

/// An agent's waiting and running shards.
///
/// Shards start in order of arrival, so small shards cannot starve a large one. This leaves few resources idle, because
/// the hub sends a shard only if it will have to wait for nothing but short shards. Only
/// [`Affinity`](crate::affinity::Affinity) changes the order.
///
/// Invariant: the running shards together never need more than the capacity, or more than the whole of any GPU.
#[derive(Clone, Debug)]
pub struct RunQueue {
    capacity: Resources,
    /// The sum of what the running shards have reserved.
    used: Resources,
    free: Resources,
    waiting: VecDeque<Assign>,
    running: BTreeMap<LeaseId, (Resources, GpuSet)>,
    /// The tasks that are waiting for their job's software environment to be built, each with the memory that is
    /// reserved for the build.
    building: BTreeMap<LeaseId, u64>,
    gpu_load: GpuLoad,
}

/// A shard needs more than the agent has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the shard needs more memory, GPUs or disk space than this agent offers")]
pub struct TooLarge;

impl RunQueue {
    /// Creates an empty queue for an agent whose total resources are `capacity`.
    pub fn new(capacity: Resources) -> RunQueue {
        RunQueue {
            capacity,
            used: Resources::NONE,
            free: capacity,
            waiting: VecDeque::new(),
            running: BTreeMap::new(),
            building: BTreeMap::new(),
            gpu_load: GpuLoad::default(),
        }
    }

    /// Changes the capacity for shards that start from now on. The hub cancels those that no longer fit.
    pub fn resize(&mut self, capacity: Resources) {
        self.capacity = capacity;
        self.set_used(self.used);
    }

    fn set_used(&mut self, used: Resources) {
        self.used = used;
        // The tasks of a job share one build.
        let builds = BTreeMap::from_iter(self.building.iter().map(|(lease, bytes)| (lease.job, *bytes)));
        let for_builds = Resources { memory_bytes: builds.values().sum(), ..Resources::NONE };
        self.free = self.capacity.minus(used).minus(for_builds);
    }

    /// Queues a shard. One that asks for more CPUs than there are gets all of them.
    ///
    /// # Errors
    /// If it could never start.
    pub fn push(&mut self, mut assign: Assign) -> Result<(), TooLarge> {
        assign.resources.cpus = assign.resources.cpus.min(self.capacity.cpus).max(1);
        if !self.capacity.covers(assign.resources) {
            return Err(TooLarge);
        }
        self.waiting.push_back(assign);
        Ok(())
    }

    /// Returns the next shard if it can start now. Its resources are taken until [`RunQueue::finish`].
    pub fn start_next(&mut self) -> Option<Assign> {
        self.waiting.front().filter(|next| self.gpu_load.has_room(next.gpus(), next.resources))?;
        // A cancelled run of the same lease may still be stopping.
        let can_start = |next: &mut Assign| self.free.covers(next.resources) && !self.running.contains_key(&next.lease);
        let assign = self.waiting.pop_front_if(can_start)?;
        self.set_used(self.used.plus(assign.resources));
        self.gpu_load.add(assign.gpus(), assign.resources);
        self.running.insert(assign.lease, (assign.resources, assign.gpus()));
        Some(assign)
    }

    /// Frees the resources of a shard that has stopped running.
    pub fn finish(&mut self, lease: LeaseId) {
        let (resources, gpus) = self.running.remove(&lease).unwrap_or_default();
        self.set_used(self.used.minus(resources));
        self.gpu_load.remove(gpus, resources);
    }

    /// Reserves memory for building the software environment that a running task needs. Call it before
    /// [`RunQueue::finish`] frees the task's own resources. The memory stays reserved until [`RunQueue::end_build`].
    pub fn begin_build(&mut self, lease: LeaseId) {
        if let Some((resources, _)) = self.running.get(&lease) {
            self.building.insert(lease, build_memory_bytes(resources.memory_bytes));
        }
    }

    /// Frees the memory reserved for building a task's software environment, unless other tasks of its job are still
    /// waiting for that build.
    pub fn end_build(&mut self, lease: LeaseId) {
        self.building.remove(&lease);
        self.set_used(self.used);
    }

    /// Moves the waiting shard at this position to the front.
    pub(crate) fn promote(&mut self, position: usize) {
        if let Some(assign) = self.waiting.remove(position) {
            self.waiting.push_front(assign);
        }
    }

    /// Returns how many shards of a job are running.
    pub(crate) fn running_count(&self, job: JobId) -> usize {
        self.running.keys().filter(|lease| lease.job == job).count()
    }

    /// Drops a shard if it has not started.
    pub fn withdraw(&mut self, lease: LeaseId) {
        self.waiting.retain(|assign| assign.lease != lease);
    }

    /// Raises the time limit of a task if it has not started.
    pub fn raise_time(&mut self, lease: LeaseId, time_left: DurationMs) {
        let assign = self.waiting.iter_mut().find(|assign| assign.lease == lease);
        if let Some(terms) = assign.and_then(|assign| assign.task.as_mut()) {
            terms.time_left = terms.time_left.max(time_left);
        }
    }

    /// Returns the shards that have not started, in order.
    pub fn waiting(&self) -> impl Iterator<Item = &Assign> {
        self.waiting.iter()
    }

    /// Returns the resources that are not reserved for running shards or for builds.
    pub fn free(&self) -> Resources {
        self.free
    }

    /// Returns the share of the CPUs that are in use.
    pub fn load_permille(&self) -> u16 {
        (1000 - self.free.cpus * 1000 / self.capacity.cpus.max(1)) as u16
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    fn lease(shard: u32) -> LeaseId {
        LeaseId { job: JobId(1), shard, attempt: 1 }
    }

    fn shard(number: u32, cpus: u32, memory_bytes: u64) -> Assign {
        let resources = Resources { cpus, ..Resources::one_cpu(memory_bytes) };
        Assign {
            lease: lease(number),
            project: forge_event::ProjectId(1),
            kind: "null".into(),
            adapter_version: 1,
            resources,
            hand_back_after: None,
            payload: Vec::new(),
            blobs: None,
            task: None,
        }
    }

    fn started(queue: &mut RunQueue) -> Vec<u32> {
        core::iter::from_fn(|| queue.start_next()).map(|assign| assign.lease.shard).collect()
    }

    #[test]
    fn shard_waits_for_memory_and_is_not_overtaken() {
        let mut queue = RunQueue::new(Resources { cpus: 4, ..Resources::one_cpu(100) });
        for assign in [shard(0, 1, 90), shard(1, 1, 90), shard(2, 1, 5)] {
            queue.push(assign).expect("it fits");
        }
        assert_eq!(started(&mut queue), [0]);
        queue.finish(lease(0));
        assert_eq!((started(&mut queue), queue.load_permille()), ([1, 2].into(), 500));
        assert_eq!(queue.push(shard(3, 1, 101)), Err(TooLarge));
    }

    #[test]
    fn task_waits_for_its_own_gpu_although_another_is_free() {
        let mut queue = RunQueue::new(Resources { cpus: 4, gpu_permille: 2000, ..Resources::NONE });
        for number in 0..3 {
            let mut half = shard(number, 1, 0);
            half.resources.gpu_permille = 500;
            half.task = Some(crate::TaskTerms { gpus: GpuSet(0b10), ..Default::default() });
            queue.push(half).expect("it fits");
        }
        assert_eq!(started(&mut queue), [0, 1]);
        queue.finish(lease(0));
        assert_eq!(started(&mut queue), [2]);
    }

    #[test]
    fn finished_shard_does_not_bring_back_lost_capacity() {
        let mut queue = RunQueue::new(Resources::one_cpu(100));
        queue.push(shard(0, 1, 90)).expect("it fits");
        assert_eq!(started(&mut queue), [0]);
        queue.resize(Resources::one_cpu(50));
        queue.finish(lease(0));
        assert_eq!(queue.free(), Resources::one_cpu(50));
    }

    #[test]
    fn shard_that_asks_for_all_cpus_runs_alone() {
        let mut queue = RunQueue::new(Resources { cpus: 2, ..Resources::NONE });
        for assign in [shard(0, 1, 0), shard(1, u32::MAX, 0), shard(2, 1, 0), shard(3, 1, 0)] {
            queue.push(assign).expect("it fits");
        }
        assert_eq!(started(&mut queue), [0]);
        queue.finish(lease(0));
        assert_eq!(started(&mut queue), [1]);
        queue.withdraw(lease(2));
        queue.finish(lease(1));
        assert_eq!(started(&mut queue), [3]);
    }

    #[test]
    fn tasks_of_a_job_keep_the_memory_of_one_build() {
        let capacity = Resources { cpus: 2, ..Resources::one_cpu(8 << 30) };
        let mut queue = RunQueue::new(capacity);
        for number in 0..2 {
            queue.push(shard(number, 1, 4 << 30)).expect("the task fits");
            queue.start_next().expect("the task starts");
            queue.begin_build(lease(number));
            queue.finish(lease(number));
        }
        for number in 0..2 {
            assert_eq!(queue.free(), Resources { memory_bytes: 6 << 30, ..capacity });
            queue.end_build(lease(number));
        }
        assert_eq!(queue.free(), capacity);
    }
}
