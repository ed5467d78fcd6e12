//! The deadline after which a temporary agent stops trying to reach the hub, so that its machine is released.

use std::time::Duration;
use tokio::time::Instant;

/// An agent that is leaving, and whose shards have all ended, waits this long for a hub to take their results.
pub(super) const DELIVERY_DEADLINE: Duration = Duration::from_secs(900);

/// The deadline after which an agent gives up trying to reach the hub. It is checked only after a connection attempt
/// has failed, so an agent that is merely slow to start does not give up without trying.
pub(super) struct ConnectDeadline {
    since: Instant,
    timeout: Option<Duration>,
}

impl ConnectDeadline {
    /// Returns a deadline that is `timeout` away, or that never passes.
    pub fn new(timeout: Option<Duration>, now: Instant) -> ConnectDeadline {
        ConnectDeadline { since: now, timeout }
    }

    /// Restarts the deadline because the agent has had a session or is running a task. The timeout is also raised to at
    /// least `DELIVERY_DEADLINE`, since the agent may have results to deliver.
    pub fn renew(&mut self, now: Instant) {
        self.since = now;
        self.timeout = self.timeout.map(|timeout| timeout.max(DELIVERY_DEADLINE));
    }

    /// Returns whether the deadline has passed, so that the agent should stop trying to reach the hub.
    pub fn has_passed(&self, now: Instant) -> bool {
        self.timeout.is_some_and(|timeout| now - self.since >= timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_waits_longer_once_it_may_have_results() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut connect_deadline = ConnectDeadline::new(Some(Duration::from_secs(30)), start);
        assert_eq!([29, 30].map(|seconds| connect_deadline.has_passed(at(seconds))), [false, true]);
        connect_deadline.renew(at(100));
        assert_eq!([999, 1000].map(|seconds| connect_deadline.has_passed(at(seconds))), [false, true]);

        let mut unlimited = ConnectDeadline::new(None, start);
        unlimited.renew(start);
        assert!(!unlimited.has_passed(at(1_000_000)));
    }
}
