//! A pool that briefly keeps idle workspaces or processes, in case the next task can reuse them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A bounded pool of idle values.
#[derive(Debug)]
pub struct Idle<T> {
    count_max: usize,
    may_stay: fn(&mut T, Duration) -> bool,
    state: Mutex<State<T>>,
    /// Held while evicted values are dropped. Dropping can be slow, so `state` is unlocked in the meantime.
    eviction: Mutex<()>,
}

#[derive(Debug)]
struct State<T> {
    /// The values, each with the time at which it became idle, newest first.
    entries: Vec<(Instant, T)>,
    /// Whether a thread is running [`Idle::sweep`].
    has_sweeper: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T: Send + 'static> Idle<T> {
    /// Creates a pool of at most `count_max` values. Every second, it calls `may_stay` with each value and the time for
    /// which that has been idle, and drops the value if the answer is `false`.
    pub fn new(count_max: usize, may_stay: fn(&mut T, Duration) -> bool) -> Arc<Self> {
        let state = Mutex::new(State { entries: Vec::new(), has_sweeper: false });
        Arc::new(Idle { count_max, may_stay, state, eviction: Mutex::default() })
    }

    /// Removes and returns the newest value that matches.
    pub fn take(&self, matches: impl Fn(&T) -> bool) -> Option<T> {
        lock(&self.state).entries.extract_if(.., |(_, value)| matches(value)).next().map(|(_, value)| value)
    }

    /// Returns how many values match.
    pub fn count(&self, matches: impl Fn(&T) -> bool) -> usize {
        lock(&self.state).entries.iter().filter(|(_, value)| matches(value)).count()
    }

    /// Keeps a value, and drops the oldest one if there are too many.
    pub fn put(self: &Arc<Self>, value: T) {
        let mut state = lock(&self.state);
        state.entries.insert(0, (Instant::now(), value));
        if !state.has_sweeper {
            let pool = Arc::downgrade(self);
            let thread = std::thread::Builder::new().name("forge-idle".into());
            state.has_sweeper = thread.spawn(move || Self::sweep(&pool)).is_ok();
        }
        if state.entries.len() > self.count_max {
            // `retain` takes the lock itself. The newest values come first, so this keeps those.
            drop(state);
            let mut count = 0;
            self.retain(|_, _| {
                count += 1;
                count <= self.count_max
            });
        }
    }

    /// Visits the values, newest first, and evicts those that `keep` rejects. When this returns, whatever any earlier
    /// eviction has removed has been dropped too, so its resources are free.
    pub fn retain(&self, mut keep: impl FnMut(&mut T, Duration) -> bool) {
        let _eviction = lock(&self.eviction);
        let is_evicted = |(since, value): &mut (Instant, T)| !keep(value, since.elapsed());
        let evicted = Vec::from_iter(lock(&self.state).entries.extract_if(.., is_evicted));
        drop(evicted);
    }

    /// Runs on a background thread. Once a second, it drops the values that `may_stay` rejects. It returns when the
    /// pool is empty or has been dropped.
    fn sweep(pool: &Weak<Self>) {
        loop {
            std::thread::sleep(SWEEP_INTERVAL);
            let Some(pool) = pool.upgrade() else { return };
            pool.retain(|value, idle| idle < SWEEP_INTERVAL || (pool.may_stay)(value, idle));
            let mut state = lock(&pool.state);
            if state.entries.is_empty() {
                state.has_sweeper = false;
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_value_makes_room() {
        let idle = Idle::new(2, |_, _| true);
        [("a", 1), ("b", 2), ("a", 3)].into_iter().for_each(|entry| idle.put(entry));
        assert_eq!(["a", "a", "b"].map(|key| Some(idle.take(|entry| entry.0 == key)?.1)), [Some(3), None, Some(2)]);
    }
}
