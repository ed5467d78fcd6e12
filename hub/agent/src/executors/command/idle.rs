//! Keeps a few things for a short while, in case the next task can use them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Longer than the hub takes to send a job's next task.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Values are dropped outside the lock, because that can take long.
#[derive(Debug)]
pub struct Idle<K, V> {
    count_max: usize,
    state: Arc<Mutex<State<K, V>>>,
}

#[derive(Debug)]
struct State<K, V> {
    /// Oldest first.
    entries: VecDeque<(Instant, K, V)>,
    /// Whether a thread is running [`sweep`].
    has_sweeper: bool,
}

fn lock<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<K: PartialEq + Send + 'static, V: Send + 'static> Idle<K, V> {
    pub fn new(count_max: usize) -> Self {
        Idle { count_max, state: Arc::new(Mutex::new(State { entries: VecDeque::new(), has_sweeper: false })) }
    }

    /// Removes and returns the newest value with this key.
    pub fn take(&self, key: &K) -> Option<V> {
        let entries = &mut lock(&self.state).entries;
        let at = entries.iter().rposition(|(_, known, _)| known == key)?;
        entries.remove(at).map(|(_, _, value)| value)
    }

    /// Keeps a value, and drops the oldest one if there are too many.
    pub fn put(&self, key: K, value: V) {
        let mut state = lock(&self.state);
        state.entries.push_back((Instant::now(), key, value));
        let evicted = if state.entries.len() > self.count_max { state.entries.pop_front() } else { None };
        if !state.has_sweeper {
            let shared = Arc::downgrade(&self.state);
            let thread = std::thread::Builder::new().name("forge-idle".into());
            state.has_sweeper = thread.spawn(move || sweep(&shared)).is_ok();
        }
        drop(state);
        drop(evicted);
    }
}

/// Drops the values that have been idle for too long, until none is left.
fn sweep<K, V>(shared: &Weak<Mutex<State<K, V>>>) {
    let mut has_entries = true;
    while has_entries {
        std::thread::sleep(SWEEP_INTERVAL);
        let Some(shared) = shared.upgrade() else { return };
        let mut state = lock(&shared);
        let count = state.entries.partition_point(|(since, ..)| since.elapsed() > IDLE_TIME_MAX);
        let expired = Vec::from_iter(state.entries.drain(..count));
        has_entries = !state.entries.is_empty();
        state.has_sweeper = has_entries;
        drop(state);
        drop(expired);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_value_makes_room() {
        let idle = Idle::new(2);
        [("a", 1), ("b", 2), ("a", 3)].into_iter().for_each(|(key, value)| idle.put(key, value));
        assert_eq!(["a", "a", "b"].map(|key| idle.take(&key)), [Some(3), None, Some(2)]);
    }
}
