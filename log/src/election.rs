//! Decides when a follower starts an election.
//!
//! A leader sends its next heartbeat only after the response to the last one, so the gap between two of them grows with
//! the round-trip time, with packet loss and with the load on either machine. The timeout follows that gap, like an
//! accrual failure detector (Hayashibara et al., 2004).
//!
//! An election also takes several writes to disk, one after another. A node that has just entered a term allows time
//! for those writes, estimated from the duration of its own last write. Otherwise slow disks would make every election
//! time out and start the next one.

use forge_event::Term;
use forge_network::ROUND_TRIP_MAX;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The shortest gap between two heartbeats of an idle leader.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(150);
/// For this long after a node has heard from a leader, it refuses to vote for any other node.
pub const LEADER_LEASE: Duration = ROUND_TRIP_MAX;
/// How many disk writes' worth of time a node allows for an election to finish. After the node has stored its vote, the
/// winner has to receive that vote and store its victory, and its followers have to store that too. Each of these steps
/// may take as long as one write.
const WRITES_PER_ELECTION: u32 = 3;
/// The longest disk write that is allowed for when timing an election. A longer write means that this node's disk has
/// hung, which says nothing about the other nodes' disks.
const WRITE_TIME_MAX: Duration = Duration::from_secs(4);
/// The time constant with which the estimate of the gap between heartbeats decays after a long gap.
const MEMORY: Duration = Duration::from_secs(10);

/// Decides when one node starts an election. It does no I/O and reads no clock.
#[derive(Debug)]
pub struct ElectionTimer {
    term: Term,
    /// When the last heartbeat in this term arrived.
    heard_at: Option<Instant>,
    /// The longest recent gap between heartbeats.
    gap: Duration,
    /// The number of elections that this node has started since the last heartbeat.
    campaign_count: u32,
    /// The earliest time at which this node may start an election. A random delay is added to it.
    due: Instant,
    polled_at: Instant,
    /// How long this node's last write to its log took.
    write_time: Duration,
}

impl ElectionTimer {
    pub fn new(now: Instant) -> ElectionTimer {
        ElectionTimer {
            term: 0,
            heard_at: None,
            gap: HEARTBEAT_INTERVAL,
            campaign_count: 0,
            due: now,
            polled_at: now,
            write_time: Duration::ZERO,
        }
    }

    /// Records how long this node's last write to its log took.
    pub fn set_write_time(&mut self, write_time: Duration) {
        self.write_time = write_time.min(WRITE_TIME_MAX);
    }

    /// Records a heartbeat from the leader of `term`.
    pub fn heartbeat(&mut self, term: Term, now: Instant) {
        self.enter_term(term, now);
        if term == self.term {
            let observed_gap = self.heard_at.replace(now).map_or(Duration::ZERO, |last| now - last).min(ROUND_TRIP_MAX);
            // `self.gap` estimates the time between heartbeats. It rises at once after a long gap, and falls slowly.
            let decayed = self.gap.mul_f64(1.0 - observed_gap.div_duration_f64(MEMORY));
            self.gap = decayed.max(observed_gap).max(HEARTBEAT_INTERVAL);
            self.campaign_count = 0;
            // The later heartbeats tend to be, the longer this node waits before it starts an election.
            self.due = now + LEADER_LEASE + (self.gap - HEARTBEAT_INTERVAL);
        }
    }

    /// Returns how long to wait before the next call, or `None` if the node should start an election now.
    ///
    /// `term` is the node's current one. `jitter` is from 0 to 1, and has to be drawn again after each election.
    pub fn poll(&mut self, term: Term, jitter: f64, now: Instant) -> Option<Duration> {
        // If this node was itself stalled, missing heartbeats do not show that the leader has failed.
        let since_last_poll = now - self.polled_at;
        self.polled_at = now;
        if since_last_poll > 2 * HEARTBEAT_INTERVAL {
            self.postpone(now);
        }
        self.enter_term(term, now);
        let left = (self.due + self.election_time().mul_f64(jitter)).saturating_duration_since(now);
        if !left.is_zero() {
            return Some(left.min(HEARTBEAT_INTERVAL));
        }
        self.campaign_count = self.campaign_count.saturating_add(1);
        self.postpone(now);
        None
    }

    /// Moves to `term` if it is newer, and leaves time for its election.
    fn enter_term(&mut self, term: Term, now: Instant) {
        if term > self.term {
            self.term = term;
            self.heard_at = None;
            self.postpone(now + WRITES_PER_ELECTION * self.write_time);
        }
    }

    /// Delays this node's next election, so that an election that starts at `now` has time to finish.
    pub fn postpone(&mut self, now: Instant) {
        self.due = self.due.max(now + self.election_time());
    }

    /// Returns the time allowed for a pre-vote and a vote. It grows while elections fail, since the network delay may
    /// be unknown.
    fn election_time(&self) -> Duration {
        (2 * self.gap).saturating_mul(self.campaign_count.max(1)).min(ROUND_TRIP_MAX)
    }
}

/// An [`ElectionTimer`] that the task which receives heartbeats shares with the one that starts elections.
#[derive(Clone)]
pub struct SharedTimer(Arc<Mutex<ElectionTimer>>);

impl SharedTimer {
    pub fn new(now: Instant) -> SharedTimer {
        SharedTimer(Arc::new(Mutex::new(ElectionTimer::new(now))))
    }

    pub fn lock(&self) -> MutexGuard<'_, ElectionTimer> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a timer after heartbeats with these gaps, and the time of the last one.
    fn after(gaps_ms: &[u64]) -> (ElectionTimer, Instant) {
        let mut now = Instant::now();
        let mut timer = ElectionTimer::new(now);
        for gap in [0].iter().chain(gaps_ms) {
            now += Duration::from_millis(*gap);
            timer.heartbeat(2, now);
            timer.poll(2, 0.0, now);
        }
        (timer, now)
    }

    fn timeout_ms((mut timer, start): (ElectionTimer, Instant), jitter: f64) -> u128 {
        let mut now = start;
        while let Some(wait) = timer.poll(2, jitter, now) {
            now += wait;
        }
        (now - start).as_millis()
    }

    #[test]
    fn timeout_follows_the_longest_recent_gap() {
        let range = |gaps: &[u64]| [0.0, 1.0].map(|jitter| timeout_ms(after(gaps), jitter));
        assert_eq!(range(&[150, 150]), [1000, 1300]);
        assert_eq!(range(&[300, 900]), [1750, 2750]);
        assert_eq!(range(&[&[900][..], &[150; 200]].concat()), [1000, 1300]);
    }

    #[test]
    fn own_pause_starts_no_election() {
        let (timer, heard) = after(&[150]);
        assert_eq!(timeout_ms((timer, heard + Duration::from_secs(60)), 0.0), 300);
    }

    #[test]
    fn slow_disk_prolongs_an_election_but_not_the_wait_for_a_heartbeat() {
        let (mut timer, heard) = after(&[150]);
        timer.set_write_time(Duration::from_secs(3));
        assert_eq!(timeout_ms((timer, heard), 0.0), 1000);

        let mut timer = ElectionTimer::new(heard);
        timer.set_write_time(Duration::from_secs(3));
        assert_eq!(timeout_ms((timer, heard), 0.0), 9300);
    }

    #[test]
    fn deposed_leader_delays_no_election() {
        let (mut timer, heard) = after(&[150]);
        timer.heartbeat(1, heard + Duration::from_millis(900));
        assert_eq!(timeout_ms((timer, heard), 0.0), 1000);
    }
}
