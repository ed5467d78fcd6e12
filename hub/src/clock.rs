//! Wall-clock time and randomness. No other module reads either from the system.

use forge_event::Timestamp;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

type Now = dyn Fn() -> Timestamp + Send + Sync;
type Fill = dyn Fn(&mut [u8]) + Send + Sync;

/// A source of wall-clock time and random bytes. The simulator injects a deterministic one.
///
/// # Examples
///
/// ```
/// use forge_event::Timestamp;
/// use forge_hub::Clock;
///
/// let clock = Clock::stopped(Timestamp(1_000));
/// assert_eq!(clock.now(), Timestamp(1_000));
/// let salt: [u8; 32] = clock.random();
/// assert_ne!(salt, clock.random());
/// ```
#[derive(Clone)]
pub struct Clock {
    now: Arc<Now>,
    fill: Arc<Fill>,
}

impl Clock {
    /// Reads the system time once and advances it with the monotonic clock, so it never jumps.
    pub fn system() -> Clock {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64);
        let started = Instant::now();
        let now = move || Timestamp(wall + started.elapsed().as_millis() as u64);
        Clock { now: Arc::new(now), fill: Arc::new(|bytes| rand::Rng::fill_bytes(&mut rand::rng(), bytes)) }
    }

    /// Returns a clock frozen at `at`.
    pub fn stopped(at: Timestamp) -> Clock {
        Clock { now: Arc::new(move || at), ..Clock::system() }
    }

    pub fn supplied(now: Arc<Now>, fill: Arc<Fill>) -> Clock {
        Clock { now, fill }
    }

    pub fn now(&self) -> Timestamp {
        (self.now)()
    }

    pub fn random<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        (self.fill)(&mut bytes);
        bytes
    }
}

/// Returns a file's modification time, or the Unix epoch if the file system does not record one.
pub fn changed_at(file: &std::fs::Metadata) -> Timestamp {
    let changed = file.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    Timestamp(changed.map_or(0, |at| at.as_millis() as u64))
}
