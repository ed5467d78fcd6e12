//! Keeps an agent's Python worker processes alive between batches of calls, so that later calls start quickly.
//!
//! Invariant: the memory, disk space and GPUs of all idle workers fit into what running shards have not reserved. The
//! hub does not know about idle workers, so before a shard starts, the agent ends as many of them as necessary.

use super::process::Process;
use crate::attempt::Placement;
use crate::executors::gpus::Assigned;
use crate::executors::idle::Idle;
use crate::executors::volumes::Volume;
use crate::runner::SharedInputs;
use forge_event::{Digest, JobId, Resources};
use forge_kernels::host::Stop;
use forge_protocol::message::WorkerGroup;
use forge_spec::encoding::encode;
use forge_tasks::python::Spec;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long an idle process is kept: long enough to edit a cell of a notebook and run it again.
const IDLE_TIME_MAX: Duration = Duration::from_secs(300);
/// The CPU time that an idle Python worker may use between two checks, which are a second apart. A worker that uses
/// more is ended, because it has no CPU reserved and nobody pays for it. The value lets the idle workers of
/// [`WARM_CLIENTS_MAX`] clients together use a tenth of the agent's CPUs.
const IDLE_CPU_TIME_MAX: Duration = Duration::from_millis(100 / WARM_CLIENTS_MAX as u64);
/// How long a Python worker may be idle before the limit on its CPU use applies. Thread pools keep spinning for a
/// moment after their last work.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const MEASURE_DEADLINE: Duration = Duration::from_secs(5);
/// A Python worker is replaced after this many calls, to limit a memory leak: each call sets the environment variable
/// `FORGE_SEED`, and the C library never frees the old values.
const CALLS_MAX: u32 = 200_000;
/// The number of clients for which the agent keeps a full set of idle Python workers, one per CPU. Clients that share
/// an agent take turns on its CPUs. With only one set in total, they would keep replacing each other's workers.
const WARM_CLIENTS_MAX: usize = 4;

/// The settings with which a Python worker process was started. An idle worker is reused only for calls with matching
/// settings.
#[derive(Clone, Debug)]
pub struct WorkerKey {
    pub placement: Placement,
    pub submitter: Option<forge_event::KeyId>,
    pub reserved: Resources,
    pub gpus: Assigned,
    pub volumes: Vec<Volume>,
    pub spec: Arc<Spec>,
    /// Whether the worker was set up for verified tasks, whose results must be reproducible: with fixed environment
    /// variables, and without the submitter's `~/.cache`.
    pub is_verified: bool,
}

impl WorkerKey {
    /// Returns an identifier of the client's virtual environment. A cached environment with the same identifier may be
    /// used for this worker even if it has more packages than the job asks for. `None` means that the packages must
    /// match exactly.
    ///
    /// The identifier includes the submitter's API key. Any package can run code when Python starts, and another member
    /// of the project could copy the value of `client.venv` in order to plant one.
    pub fn shared_venv(&self) -> Option<Digest> {
        if self.is_verified {
            return None;
        }
        let venv = self.spec.client.as_ref()?.venv.as_ref()?;
        Some(Digest::of(&encode(&(self.placement.incarnation, self.submitter?, venv))))
    }

    fn belongs_to(&self, group: &WorkerGroup) -> bool {
        self.placement.project == group.project
            && self.submitter == Some(group.submitter)
            && self.spec.worker_group.as_ref() == Some(&group.name)
    }

    /// Whether both workers belong to the same client: they have the same submitter and the same worker group, which
    /// identifies a script or an executor.
    fn has_same_client(&self, other: &WorkerKey) -> bool {
        self.submitter == other.submitter && self.spec.worker_group == other.spec.worker_group
    }

    /// Whether a worker process that was started with one of these two sets of settings can run calls that need the
    /// other. The job's input files are not compared here.
    fn matches(&self, other: &WorkerKey) -> bool {
        let owner = |key: &WorkerKey| (key.placement.incarnation, key.placement.project, key.submitter, key.reserved);
        let in_place = |spec: &Spec| spec.options.in_place.clone().map(|it| (it.folder, it.umask, it.python));
        let a = &self.spec;
        let b = &other.spec;
        owner(self) == owner(other)
            && self.is_verified == other.is_verified
            && a.worker_group == b.worker_group
            && in_place(a) == in_place(b)
            && (&a.workdir, &a.cwd, &a.client, &a.options.wheels) == (&b.workdir, &b.cwd, &b.client, &b.options.wheels)
            && (self.placement.gpus, &self.gpus) == (other.placement.gpus, &other.gpus)
            && (a.options.software(), &self.volumes) == (b.options.software(), &other.volumes)
            && (&a.outputs, &a.optional_outputs, a.calls_per_worker)
                == (&b.outputs, &b.optional_outputs, b.calls_per_worker)
            && (&a.python, &a.packages, &a.env, a.options.network, &a.options.secrets)
                == (&b.python, &b.packages, &b.env, b.options.network, &b.options.secrets)
    }
}

/// The pool of idle Python worker processes that are waiting for another batch of calls.
#[derive(Debug)]
pub struct Warm {
    idle: Arc<Idle<(WorkerKey, Process)>>,
    cpus: usize,
}

impl Warm {
    /// Returns the pool of an agent with this many CPUs.
    pub fn new(cpus: usize) -> Warm {
        let idle = Idle::new(cpus * WARM_CLIENTS_MAX, |(_, process): &mut (WorkerKey, Process), idle| {
            let stays = may_stay(process, idle);
            retire_unless(stays, process)
        });
        Warm { idle, cpus }
    }

    /// Removes and returns a live, idle worker that matches `key`. It prefers one that has already loaded the function
    /// of `job`.
    pub fn take(&self, key: &WorkerKey, job: (JobId, Digest)) -> Option<Process> {
        let (id, _) = job;
        self.take_if(key, id, |_, process| process.job == Some(job))
            .or_else(|| self.take_if(key, id, |idle_key, _| idle_key.spec.modules == key.spec.modules))
    }

    /// Like [`Warm::take`], but returns a worker that lacks some data files among `inputs`, provided that they can be
    /// added to its folder.
    pub fn take_extensible(&self, key: &WorkerKey, job: JobId, inputs: SharedInputs<'_>) -> Option<Process> {
        self.take_if(key, job, |_, process| process.worker.workspace.additions_for(inputs).is_some())
    }

    fn take_if(&self, key: &WorkerKey, id: JobId, fits: impl Fn(&WorkerKey, &Process) -> bool) -> Option<Process> {
        let is_suitable = |(idle_key, process): &(WorkerKey, Process)| {
            idle_key.matches(key) && !process.has_foreign_changes(id) && fits(idle_key, process)
        };
        loop {
            let (_, mut process) = self.idle.take(is_suitable)?;

            // A thread of an earlier job may have written a file after that job's last call.
            let is_new_job = process.job.is_some_and(|(last, _)| last != id);
            let workspace = &mut process.worker.workspace;
            if is_new_job
                && (!workspace.has_intact_additions()
                    || workspace.find_changes().is_err()
                    || process.has_foreign_changes(id))
            {
                continue;
            }

            // A process that is dead, or whose software is damaged, is dropped, and the next is tried.
            if process.interpreter.is_intact() && process.wake() {
                return Some(process);
            }
        }
    }

    /// Keeps a worker that has finished its batch for reuse, unless it has reached its limit of calls. If its client
    /// then has more idle workers than the agent has CPUs, the oldest are ended.
    pub fn put(&self, key: WorkerKey, process: Process) {
        if process.calls >= key.spec.calls_per_worker.unwrap_or(CALLS_MAX) {
            return;
        }
        let newest = key.clone();
        self.idle.put((key, process));
        if self.idle.count(|(key, _)| key.has_same_client(&newest)) > self.cpus {
            let mut count = 0;
            self.idle.retain(|(key, process), _| {
                if !key.has_same_client(&newest) {
                    return true;
                }
                count += 1;
                retire_unless(count <= self.cpus, process)
            });
        }
    }

    /// Retires idle processes to make room for a shard. Keeps the newest that together fit in the `room` that the shard
    /// leaves, and that are not on its GPUs. An idle process needs no CPUs.
    pub fn make_room(&self, Placement { mut room, gpus, .. }: Placement) {
        self.idle.retain(|(key, process), _| {
            let held = Resources { cpus: 0, ..key.reserved };
            let fits = room.covers(held) && !key.placement.gpus.overlaps(gpus);
            if fits {
                room = room.minus(held);
            }
            retire_unless(fits, process)
        });
    }

    /// Ends the processes of one group, or of all, and waits until they have exited.
    pub fn retire(&self, group: Option<&WorkerGroup>) {
        self.idle.retain(|(key, process), _| {
            let stays = group.is_some_and(|group| !key.belongs_to(group));
            retire_unless(stays, process)
        });
    }
}

/// Asks a worker to exit unless `stays` is set, and returns `stays`. Dropping a worker waits for its exit, so asking
/// all of them first lets them exit in parallel.
fn retire_unless(stays: bool, process: &mut Process) -> bool {
    if !stays {
        process.retire();
    }
    stays
}

/// Returns whether an unused process may be kept: it is alive, has not waited too long, and uses next to no CPU. That
/// last check is waived for the first `SETTLE_TIME`.
fn may_stay(process: &mut Process, idle: Duration) -> bool {
    let deadline = Instant::now() + MEASURE_DEADLINE;
    let mut check_deadline = || if Instant::now() < deadline { Ok(()) } else { Err(Stop::Cancelled) };
    idle < IDLE_TIME_MAX
        && process.wake()
        && process.worker.measure(&mut check_deadline).is_ok()
        && (process.worker.take_usage().cpu_time <= IDLE_CPU_TIME_MAX || idle < SETTLE_TIME)
}
