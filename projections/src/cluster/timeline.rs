//! Derives the lease clock and the confirmed date from the two clocks that every event batch records.
//!
//! A batch records the *date* (the leader's wall clock) and the *elapsed time*, which never goes backwards
//! ([`Clocks`]). Neither suits every purpose. If leases ran on elapsed time, an outage of the hub would expire them
//! all, although no agent was at fault. If retention ran on the date, a wall clock that jumped a year ahead would
//! delete data for good.
//!
//! | Time | Definition | Governs |
//! |---|---|---|
//! | date | the wall clock | what users see, and whether a key or a token works |
//! | confirmed date | the date, without a recent jump forward | deleting what has expired |
//! | elapsed time | monotonic | backoffs, deadlines of jobs, holdback, idempotency keys |
//! | lease clock | elapsed time, without the hub's outages | leases, signatures, metering, absences of agents |
//!
//! # The lease clock
//!
//! The lease clock is the elapsed time minus one offset, and a [`Deadline`] is a reading of it. Raising the offset
//! extends every lease at once. When a new leader starts or a stalled leader resumes, [`Timeline::skip_outage`] adds
//! all the time since the last batch to the offset. While no agent can reach the hub, [`Timeline::pause`] stops the
//! clock, and a change of leader during the pause adds nothing more.
//!
//! Noticing an outage and reconnecting take time too, so a skipped outage and the start of a pause also set the lease
//! clock back. They undo half of what the clock has run since it was last set back, but at most 10 s.
//!
//! For example, both clocks read 100 s in a leader's last batch, and a lease has a deadline of 125 s. The next leader
//! starts at an elapsed time of 140 s. The lease clock skips the 40 s and is set back by 10 s, so it reads 90 s and the
//! lease has 35 s left. That leader writes a batch 6 s later, at a reading of 96 s, and then stalls. When the leader
//! resumes, the lease clock is set back by only 3 s, to 93 s.
//!
//! # The confirmed date
//!
//! The date has *jumped* when it has moved by a different amount than the elapsed time. After a jump forward, the
//! confirmed date keeps running as if nothing had happened. It adopts the new date once an hour of elapsed time
//! ([`CONFIRMATION_TIME`]) has passed without another jump in either direction. If the date jumps to before the
//! confirmed date, the confirmed date follows at once. A leader records a gap of more than five minutes since the last
//! batch as a jump when it takes over, so deletions also wait for an hour after a long downtime.
//!
//! For example, the wall clock jumps a year ahead at 12:00. Keys that expire within that year stop working at once, but
//! twenty minutes later the confirmed date is still only 12:20. If the clock is corrected then, nothing has been
//! deleted early. If it is not, the confirmed date moves a year ahead at what would have been 13:00.
//!
//! # Invariants
//!
//! * The confirmed date is never later than the date.
//! * The lease clock can go backwards, but never below its reading after it was last set back. Half of its recorded
//!   time always counts, so the leases of a dead agent end however often the leader stalls.
//! * Without a jump, advancing in two steps gives the same clocks as in one, so a leader may discard an empty batch.

use forge_event::{Clocks, DurationMs, Elapsed, Timestamp};
use serde::{Deserialize, Serialize};

/// How long after a forward jump of the wall clock the new date is trusted for deleting expired data.
pub const CONFIRMATION_TIME: DurationMs = DurationMs(3_600_000);
/// The most extra time that [`Timeline::extend_leases`] gives all leases after an outage, by setting their clock back.
const EXTENSION_MS_MAX: u64 = 10_000;

/// A reading of the lease clock, in milliseconds. The lease clock stops during the hub's outages.
///
/// Extending a million leases by the length of an outage is thus a single addition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub struct Deadline(pub(crate) u64);

/// The clocks of the current batch, and how the derived times relate to them.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct Timeline {
    now: Clocks,
    /// The elapsed time of the last finished batch.
    recorded: Elapsed,
    /// How far the lease clock, which stops during the hub's outages, is behind the elapsed time.
    stopped_ms: u64,
    is_paused: bool,
    /// The reading of the lease clock right after `extend_leases` last set it back.
    reprieved: Deadline,
    /// The [offset](Clocks::offset_ms) from the elapsed time to the date that is used for deleting expired data, until
    /// a jump of the wall clock is accepted at `confirms_at`. It never exceeds the wall clock's own offset.
    confirmed_offset_ms: i64,
    confirms_at: Elapsed,
}

impl Timeline {
    /// Returns the wall-clock date and the monotonic elapsed time of the last event batch.
    pub fn now(&self) -> Clocks {
        self.now
    }

    /// Returns what the lease clock, which stops during the hub's outages, reads at the date `at`. This assumes that
    /// there is no further outage or jump of the wall clock before then.
    pub(crate) fn deadline(&self, at: Timestamp) -> Deadline {
        Deadline(self.now.elapsed_at(at).0.saturating_sub(self.stopped_ms))
    }

    /// The inverse of [`Timeline::deadline`].
    pub(crate) fn time_of(&self, deadline: Deadline) -> Timestamp {
        self.now.date_of(Elapsed(deadline.0.saturating_add(self.stopped_ms)))
    }

    /// Like [`Timeline::time_of`], but returns `None` if a pause keeps the deadline from passing.
    pub(crate) fn passes_at(&self, deadline: Deadline) -> Option<Timestamp> {
        let at = self.time_of(deadline);
        if self.is_paused && at > self.now.at { None } else { Some(at) }
    }

    /// Returns the date to use for deleting expired data when the wall clock reads `at`. That is `at` itself, except
    /// that a jump forward within the last hour is ignored, so that a wrong clock deletes nothing early.
    pub fn confirmed(&self, at: Timestamp) -> Timestamp {
        let elapsed = self.now.elapsed_at(at);
        if elapsed >= self.confirms_at {
            return at;
        }
        Timestamp(elapsed.0.saturating_add_signed(self.confirmed_offset_ms))
    }

    /// Returns the wall-clock date from which data that expires at `expiry` may be deleted. That is later than `expiry`
    /// if a recent jump forward of the wall clock has not been accepted yet.
    pub fn confirmation_of(&self, expiry: Timestamp) -> Timestamp {
        let by_old_date = Elapsed(expiry.0.saturating_sub_signed(self.confirmed_offset_ms));
        self.now.date_of(by_old_date.min(self.confirms_at)).max(expiry)
    }

    /// Advances the timeline to `now`, the date and the elapsed time of a new event batch.
    ///
    /// Unless the wall clock has jumped, advancing in two steps has the same outcome as advancing in one. This matters
    /// because a leader discards a batch that stays empty.
    pub(crate) fn advance(&mut self, now: Clocks) {
        assert!(now.elapsed >= self.now.elapsed, "the elapsed time must not go backwards");
        // An offset is the date minus the elapsed time, so it changes only when the wall clock jumps.
        if now.offset_ms() != self.now.offset_ms() {
            // If no earlier jump is still waiting for confirmation, the date before this jump is the confirmed one.
            if now.elapsed >= self.confirms_at {
                self.confirmed_offset_ms = self.now.offset_ms();
            }
            // The wall clock has jumped. The confirmed date follows a backward jump at once, but a forward jump only
            // after a delay. Otherwise data stamped by a slow clock would expire as soon as the clock is corrected.
            self.confirmed_offset_ms = self.confirmed_offset_ms.min(now.offset_ms());
            self.confirms_at = now.elapsed.after(CONFIRMATION_TIME);
        }
        // Raise the lease clock's offset by the time that has passed, so that the clock stands still.
        if self.is_paused {
            self.stopped_ms += now.elapsed.since(self.now.elapsed).0;
        }
        self.now = now;
    }

    /// Returns the time between the last finished batch and the current one.
    pub(crate) fn since_last_batch(&self) -> DurationMs {
        self.now.elapsed.since(self.recorded)
    }

    pub(crate) fn end_batch(&mut self) {
        self.recorded = self.now.elapsed;
    }

    /// Extends all leases by the time since the last event batch, because the cluster may have had no leader during
    /// that time.
    pub(crate) fn skip_outage(&mut self) {
        if !self.is_paused {
            self.stopped_ms += self.now.elapsed.since(self.recorded).0;
            self.extend_leases();
        }
        self.recorded = self.now.elapsed;
    }

    pub(crate) fn pause(&mut self) {
        self.extend_leases();
        self.is_paused = true;
    }

    pub(crate) fn resume(&mut self) {
        self.is_paused = false;
    }

    /// Extends all leases by setting their clock back, to make up for the time that it takes to notice an outage and to
    /// reconnect.
    ///
    /// The clock goes back by at most half of the time that it has run since the last extension, so the leases of a
    /// dead agent expire however often the leader stalls.
    fn extend_leases(&mut self) {
        let run_ms = self.deadline(self.now.at).0.saturating_sub(self.reprieved.0);
        self.stopped_ms += (run_ms / 2).min(EXTENSION_MS_MAX);
        self.reprieved = self.deadline(self.now.at);
    }
}
