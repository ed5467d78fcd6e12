//! The machines on which a user's tasks in place keep failing. A streak spans jobs, since many have only one task.
//!
//! A task runs *in place* if it runs in the user's own folder. A *streak* is a machine's failures since its last
//! success, and a *paused* machine gets none of that user's tasks in place.

use crate::collections::CowMap;
use crate::digest::impl_root;
use alloc::string::String;
use forge_event::{DurationMs, Elapsed, UserId};
use serde::{Deserialize, Serialize};

/// A machine is paused after this many failures in a row.
const FAILURES_MIN: u32 = 3;
/// The first pause lasts this long. Each further one is `PAUSE_FACTOR` times as long, up to the maximum.
const PAUSE_MS_MIN: u64 = 5_000;
const PAUSE_FACTOR: u64 = 4;
const PAUSE_MS_MAX: u64 = 86_400_000;
/// A job that is submitted this long after a failure may be its fix, and does not wait.
const FIX_TIME_MIN: DurationMs = DurationMs(10_000);
/// Maximum number of one user's streaks. The stalest makes room for a new one.
const USER_STREAKS_MAX: usize = 1024;

/// A machine's failures since its last success.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Streak {
    failure_count: u32,
    failed_at: Elapsed,
    pause: DurationMs,
    /// The end of the latest pause.
    pub until: Elapsed,
}

impl Streak {
    /// Returns whether the machine is paused for a job that was submitted at this time.
    pub fn applies(&self, submitted_at: Elapsed, now: Elapsed) -> bool {
        now < self.until && submitted_at < self.failed_at.after(FIX_TIME_MIN)
    }
}

/// The streaks, by user and machine.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Streaks {
    streaks: CowMap<(UserId, String), Streak>,
}

impl_root!(Streaks { streaks });

impl Streaks {
    /// Returns a machine's streak, if it has been long enough for a pause.
    pub fn pause(&self, machine: &(UserId, String)) -> Option<Streak> {
        self.streaks.get(machine).copied().filter(|streak| streak.failure_count >= FAILURES_MIN)
    }

    /// Counts the end of a task. Failures during a pause do not lengthen it.
    pub fn count(&mut self, machine: (UserId, String), has_succeeded: bool, now: Elapsed) {
        if has_succeeded {
            self.streaks.remove(&machine);
            return;
        }
        let (user, _) = machine;
        let streak = self.streaks.get_or_default(machine);
        streak.failure_count = streak.failure_count.saturating_add(1);
        streak.failed_at = now;
        if streak.failure_count >= FAILURES_MIN && streak.until <= now {
            // A new streak has a pause of 0, which the clamp raises to the minimum.
            streak.pause = DurationMs((streak.pause.0 * PAUSE_FACTOR).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX));
            streak.until = now.after(streak.pause);
        }
        // A new streak may take the user over the limit. Drop the one whose last failure is oldest.
        if streak.failure_count == 1
            && self.streaks.of(user).count() > USER_STREAKS_MAX
            && let Some((stalest, _)) = self.streaks.of(user).min_by_key(|(_, streak)| streak.failed_at)
        {
            self.streaks.remove(&(user, stalest.clone()));
        }
    }
}
