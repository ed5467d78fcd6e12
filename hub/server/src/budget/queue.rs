//! The queue that shares a node's memory and threads fairly among the work of different projects. It is built from FIFO
//! semaphores.
//!
//! Each project has one *lane*, a queue of its own, for each class of work. Only the first waiter of each lane queues
//! for the shared memory, so lanes take turns, and large work is never overtaken there. A small reserve, the *express*
//! memory, is kept apart. Even while the shared memory is full, each lane can run one small piece of work in the
//! express memory, so no single project can fill it.
//!
//! A user's work first waits in that user's own lane, which has the same limits. One user's backlog therefore cannot
//! fill the project's lane ahead of a colleague's work.

use forge_event::{ProjectId, UserId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Memory is granted in multiples of this, so that most work fits into its first grant.
const UNIT_BYTES: u64 = 16 << 20;
/// Work up to this size may use the express memory, a reserve that lets small work bypass large work in the queue.
const SMALL_BYTES_MAX: u64 = 32 << 20;
pub(super) const EXPRESS_BYTES: u64 = 128 << 20;
/// Maximum number of threads that work in the shared memory.
const THREADS_MAX: usize = 32;

/// A class of work. Each class has its own queue, so that a project's long reductions do not hold up its requests or
/// result checks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Class {
    /// Validation and dry runs, for which a client is waiting.
    Request,
    /// Planning and reduction.
    Effect,
    /// Checks of results and checkpoints.
    Check,
    /// Replays of the log, for past states.
    Replay,
    /// Scans of a long stretch of the log, for attempts, convergence and exports.
    Scan,
}

impl Class {
    /// Returns how much of this work a project may run at once.
    pub(super) fn running_max(self) -> usize {
        match self {
            Class::Request | Class::Check => 4,
            // This matches the number of effects that the planner starts at once.
            Class::Effect => 6,
            // A project's replays run one at a time. Each caches intermediate states, from which the next can usually
            // start instead of repeating the work.
            Class::Replay => 1,
            // A node runs at most two scans at once. Limiting a project to one leaves room for another project's.
            Class::Scan => 1,
        }
    }

    /// Returns how much of this work a project may have waiting.
    pub(super) fn waiting_max(self) -> usize {
        match self {
            Class::Request => 256,
            Class::Replay => 32,
            // Accepted jobs depend on effects and checks, so the queue never rejects them. Their number is still
            // bounded: effects by the planner, and checks by the number of leases.
            Class::Effect | Class::Check => Semaphore::MAX_PERMITS,
            // Scans need no limit here, because each belongs to a request, and the REST server limits those.
            Class::Scan => Semaphore::MAX_PERMITS,
        }
    }
}

/// Identifies the queue for one project's work of one class.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Lane {
    /// The project that the work is for. All cluster-wide API keys share `None`.
    pub project: Option<ProjectId>,
    /// The user who is waiting for the work, if any.
    pub user: Option<UserId>,
    pub class: Class,
}

#[derive(Debug)]
struct LaneLimits {
    waiting: Arc<Semaphore>,
    running: Arc<Semaphore>,
    /// Held by the first waiting piece of work in this queue while it waits for the shared memory, so that each queue
    /// has only one waiter there.
    first: Arc<Semaphore>,
    /// Held by the one piece of work from this queue that is using the express memory, the reserve for small work.
    express: Arc<Semaphore>,
}

#[derive(Debug)]
pub(super) struct Queue {
    lanes: Mutex<BTreeMap<Lane, Arc<LaneLimits>>>,
    threads: Arc<Semaphore>,
    /// The free shared memory. As in `express`, each permit stands for `UNIT_BYTES`.
    shared: Arc<Semaphore>,
    shared_units: u64,
    express: Arc<Semaphore>,
}

/// Permission for one piece of work to run with a certain amount of memory. Dropping it frees the work's slot and its
/// memory.
#[derive(Debug)]
pub struct Permit {
    units: u64,
    _held: [OwnedSemaphorePermit; 3],
    _user_turn: Option<OwnedSemaphorePermit>,
}

impl Permit {
    pub(super) fn bytes(&self) -> u64 {
        self.units * UNIT_BYTES
    }
}

fn semaphore(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits))
}

async fn acquire(semaphore: &Arc<Semaphore>, permits: u64) -> OwnedSemaphorePermit {
    let permits = u32::try_from(permits).expect("a budget has fewer than 2^32 units");
    semaphore.clone().acquire_many_owned(permits).await.expect("the semaphore is never closed")
}

impl Queue {
    /// Returns an empty queue whose running work shares `shared_bytes` of memory.
    pub fn new(shared_bytes: u64) -> Queue {
        let shared_units = shared_bytes / UNIT_BYTES;
        Queue {
            lanes: Mutex::default(),
            threads: semaphore(THREADS_MAX),
            shared: semaphore(shared_units as usize),
            shared_units,
            express: semaphore((EXPRESS_BYTES / UNIT_BYTES) as usize),
        }
    }

    /// Returns the most memory, in bytes, that one piece of work can be granted.
    pub fn bytes_max(&self) -> u64 {
        self.shared_units * UNIT_BYTES
    }

    /// Returns a lane's semaphores, creating them on first use.
    fn limits(&self, lane: Lane) -> Arc<LaneLimits> {
        let new = || LaneLimits {
            waiting: semaphore(lane.class.waiting_max()),
            running: semaphore(lane.class.running_max()),
            first: semaphore(1),
            express: semaphore(1),
        };
        self.lanes.lock().unwrap_or_else(PoisonError::into_inner).entry(lane).or_insert_with(|| new().into()).clone()
    }

    /// Waits until work with at least `bytes` of memory may run. Returns `None` if too much is waiting in its lane.
    ///
    /// # Panics
    /// If `bytes` exceeds [`Queue::bytes_max`].
    pub async fn admit(&self, lane: Lane, bytes: u64) -> Option<Permit> {
        assert!(bytes <= self.bytes_max(), "work that can never fit must not queue");
        // A user's work first takes its turn in that user's own lane, and then in the project's.
        let (_user_waiting, user_turn) = if lane.user.is_some() {
            let user_limits = self.limits(lane);
            let waiting = user_limits.waiting.clone().try_acquire_owned().ok()?;
            let turn = acquire(&user_limits.running, 1).await;
            (Some(waiting), Some(turn))
        } else {
            (None, None)
        };
        let limits = self.limits(Lane { user: None, ..lane });
        let units = bytes.div_ceil(UNIT_BYTES);
        let _waiting = limits.waiting.try_acquire().ok()?;
        let running = acquire(&limits.running, 1).await;

        // Take a thread and memory from the shared pool or, for small work, from the express reserve if that is ready
        // sooner. Only one piece of work per lane waits for the shared pool, so the lanes take turns.
        let shared = async {
            let _first = acquire(&limits.first, 1).await;
            (acquire(&self.threads, 1).await, acquire(&self.shared, units).await)
        };
        let express = async { (acquire(&limits.express, 1).await, acquire(&self.express, units).await) };
        let (thread, memory) = tokio::select! { biased;
            granted = shared => granted,
            granted = express, if bytes <= SMALL_BYTES_MAX => granted,
        };
        Some(Permit { units, _held: [running, thread, memory], _user_turn: user_turn })
    }
}
