//! Tracks whether a leader with a quorum is reachable, so that requests can fail fast when there is none.

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The leader is considered unreachable if it has not confirmed for this long that it still has a quorum.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(3);
/// A node that has not confirmed a leader for this long disconnects its agents, so that they can move to another node
/// before their leases expire.
const STALLED_AFTER: Duration = Duration::from_secs(7);
/// How long a starting node looks for a leader before concluding that there is none.
const STARTUP_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct LeaderHealth {
    monitored_since: OnceLock<Instant>,
    confirmed_at: Mutex<Option<Instant>>,
    /// How long the leader took to confirm its quorum for each of the last few reads, newest first.
    delays: Mutex<[Duration; 8]>,
}

impl LeaderHealth {
    /// Records that a task is now probing the leader regularly. Until then, the leader is never considered lost.
    pub fn start_monitoring(&self) {
        self.monitored_since.get_or_init(Instant::now);
    }

    /// Records that a leader with a quorum has just confirmed a read, which took `delay`.
    pub(super) fn confirm(&self, delay: Duration) {
        let mut delays = self.delays.lock().unwrap_or_else(PoisonError::into_inner);
        delays.rotate_right(1);
        delays[0] = delay;
        *self.confirmed_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Returns the shortest time that the leader has recently taken to confirm its quorum for a read, or zero if that
    /// time is negligible.
    pub(super) fn delay(&self) -> Duration {
        let shortest = self.delays.lock().unwrap_or_else(PoisonError::into_inner).into_iter().min();
        shortest.filter(|delay| delay.as_micros() >= forge_event::AgentLink::DELAY_US_MIN.into()).unwrap_or_default()
    }

    pub(super) fn is_healthy(&self) -> bool {
        let confirmed_at = *self.confirmed_at.lock().unwrap_or_else(PoisonError::into_inner);
        confirmed_at.is_some_and(|at| at.elapsed() <= CONFIRMATION_AGE_MAX + self.delay())
    }

    pub(super) fn is_lost(&self) -> bool {
        self.monitored_since.get().is_some_and(|since| since.elapsed() > STARTUP_GRACE) && !self.is_healthy()
    }

    pub(super) fn is_stalled(&self) -> bool {
        let confirmed_at = *self.confirmed_at.lock().unwrap_or_else(PoisonError::into_inner);
        self.monitored_since.get().is_some_and(|since| confirmed_at.unwrap_or(*since).elapsed() > STALLED_AFTER)
    }
}
