//! The idle Python processes of an agent.
//!
//! Invariant: their reservations of memory, scratch space and GPUs fit into what running shards have not reserved. The hub
//! knows nothing of them, so a shard evicts as many as it has to before it starts.

use super::process::Process;
use crate::attempt::Placement;
use forge_adapters::python::Spec;
use forge_event::{Digest, JobId, Resources};
use forge_kernels::host::Stop;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Long enough to edit a cell of a notebook and run it again.
const IDLE_TIME_MAX: Duration = Duration::from_secs(300);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The CPU time that an idle process may use between two sweeps. It has no core reserved, and nobody pays for it.
const IDLE_CPU_TIME_MAX: Duration = Duration::from_millis(100);
/// Thread pools spin for a moment after their last work, so the limit applies only after this time.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const MEASURE_DEADLINE: Duration = Duration::from_secs(5);
/// A process is replaced after this many calls, because the C library never frees the values of `FORGE_SEED`.
const CALLS_MAX: usize = 200_000;

/// What a process was started for.
#[derive(Clone, Debug)]
pub struct Purpose {
    pub placement: Placement,
    pub reserved: Resources,
    pub spec: Arc<Spec>,
}

impl Purpose {
    /// Whether a process that was started for one of these can serve the other.
    fn matches(&self, other: &Purpose) -> bool {
        let owner = |purpose: &Purpose| (purpose.placement.incarnation, purpose.placement.project, purpose.reserved);
        let (a, b) = (&self.spec, &other.spec);
        owner(self) == owner(other)
            && (&a.python, &a.packages, a.modules, &a.env, a.network)
                == (&b.python, &b.packages, b.modules, &b.env, b.network)
    }
}

/// Processes are dropped under the lock, so that whoever has made room finds their GPUs free.
#[derive(Debug)]
pub struct Warm {
    count_max: usize,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// Oldest first.
    entries: VecDeque<Entry>,
    /// Whether a thread is running [`sweep`].
    has_sweeper: bool,
}

#[derive(Debug)]
struct Entry {
    since: Instant,
    purpose: Purpose,
    process: Process,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Warm {
    pub fn new(count_max: usize) -> Warm {
        Warm { count_max, state: Arc::default() }
    }

    /// Removes and returns a live process for this purpose, if possible one that has loaded the function of `job`.
    pub fn take(&self, purpose: &Purpose, job: (JobId, Digest)) -> Option<Process> {
        let entries = &mut lock(&self.state).entries;
        loop {
            let matching = entries.iter().enumerate().filter(|(_, entry)| entry.purpose.matches(purpose));
            let (at, _) = matching.max_by_key(|(_, entry)| entry.process.job == Some(job))?;
            let mut process = entries.remove(at)?.process;
            if process.wake() {
                return Some(process);
            }
        }
    }

    /// Keeps a process that has finished its batch, and drops the oldest one if there are too many.
    pub fn put(&self, purpose: Purpose, process: Process) {
        if process.calls >= CALLS_MAX {
            return;
        }
        let mut state = lock(&self.state);
        state.entries.push_back(Entry { since: Instant::now(), purpose, process });
        if state.entries.len() > self.count_max {
            state.entries.pop_front();
        }
        if !state.has_sweeper {
            let shared = Arc::downgrade(&self.state);
            let thread = std::thread::Builder::new().name("forge-warm".into());
            state.has_sweeper = thread.spawn(move || sweep(&shared)).is_ok();
        }
    }

    /// Keeps the newest processes that together fit into `room`. They need no cores.
    pub fn shrink_to(&self, mut room: Resources) {
        let entries = &mut lock(&self.state).entries;
        for at in (0..entries.len()).rev() {
            let held = Resources { cores: 0, ..entries[at].purpose.reserved };
            if room.covers(held) {
                room = room.minus(held);
            } else {
                entries.remove(at);
            }
        }
    }
}

/// Drops the processes that have ended, are not really idle or have been idle for too long, until none is left.
fn sweep(shared: &Weak<Mutex<State>>) {
    let mut has_entries = true;
    while has_entries {
        std::thread::sleep(SWEEP_INTERVAL);
        let Some(shared) = shared.upgrade() else { return };
        let mut state = lock(&shared);
        state.entries.retain_mut(|entry| entry.since.elapsed() < SWEEP_INTERVAL || entry.may_stay());
        has_entries = !state.entries.is_empty();
        state.has_sweeper = has_entries;
    }
}

impl Entry {
    fn may_stay(&mut self) -> bool {
        let (idle, deadline) = (self.since.elapsed(), Instant::now() + MEASURE_DEADLINE);
        let mut tick = || if Instant::now() < deadline { Ok(()) } else { Err(Stop::Cancelled) };
        idle < IDLE_TIME_MAX
            && self.process.wake()
            && self.process.worker.measure(&mut tick).is_ok()
            && (self.process.worker.take_usage().cpu_time <= IDLE_CPU_TIME_MAX || idle < SETTLE_TIME)
    }
}
