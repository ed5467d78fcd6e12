//! Progress within running shards, and the ETA that follows from it.

use forge_event::ShardIndex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How far an attempt had got at its agent's latest report. Values are ordered by progress, so the maximum is the
/// attempt that has got furthest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct AttemptProgress {
    /// The completed fraction of the shard in thousandths, from 1 to 999.
    permille: u16,
    /// Time from the assignment to the report.
    elapsed_ms: u64,
}

impl AttemptProgress {
    /// Records the progress that an agent reports, in thousandths. It is capped at 999, because only a result completes
    /// a shard. Returns `None` if the agent reports no progress.
    pub fn claimed(permille: u16, elapsed_ms: u64) -> Option<AttemptProgress> {
        if permille > 0 { Some(AttemptProgress { permille: permille.min(999), elapsed_ms }) } else { None }
    }

    /// Returns the progress, from 0 to 1000.
    pub fn permille(self) -> u16 {
        self.permille
    }

    /// Combines two reports of one attempt, in either order. Progress never decreases.
    pub fn merge(self, other: AttemptProgress) -> AttemptProgress {
        AttemptProgress {
            permille: self.permille.max(other.permille),
            elapsed_ms: self.elapsed_ms.max(other.elapsed_ms),
        }
    }
}

/// The progress of those of a job's running shards that have reported any.
pub type RunningShards = BTreeMap<ShardIndex, AttemptProgress>;

/// Estimates the time until `left_count` shards have results, if `running_count` of them run at a time.
///
/// The `reported` shards are assumed to continue at their mean speed. Every other shard is assumed to take
/// `turnaround_ms`. That is `None` before the job's first result, and the projected total time of a reported shard is
/// used instead. Returns `None` if no shard has reported progress.
pub fn remaining_ms(
    reported: &RunningShards,
    running_count: u64,
    left_count: u64,
    turnaround_ms: Option<u64>,
) -> Option<u64> {
    let elapsed_ms: u128 = reported.values().map(|shard| u128::from(shard.elapsed_ms)).sum();
    let done_permille: u128 = reported.values().map(|shard| u128::from(shard.permille)).sum();
    let projected_shard_ms = (elapsed_ms * 1000).checked_div(done_permille)?;
    let shard_ms = turnaround_ms.map_or(projected_shard_ms, u128::from);

    let times_left_ms =
        reported.values().map(|shard| projected_shard_ms * u128::from(1000 - shard.permille) / 1000).collect();
    last_end_ms(times_left_ms, running_count, left_count, shard_ms)
}

/// Estimates the time until the last of `left_count` unfinished shards ends. `ends` holds the remaining times of those
/// running shards for which an estimate exists.
///
/// Every other shard is assumed to take `shard_ms`. Returns `None` if no shard is running.
pub fn last_end_ms(mut ends: Vec<u128>, running_count: u64, left_count: u64, shard_ms: u128) -> Option<u64> {
    // A running shard without a known end is assumed to need the whole `shard_ms`.
    ends.resize(ends.len().max(running_count as usize), shard_ms);
    ends.sort_unstable();
    let running_end = *ends.last()?;
    // The shards beyond the running ones are queued, at positions from 0. They start in waves, each on the CPU that is
    // free first.
    let concurrency = ends.len() as u64;
    let last_queue_position = left_count.checked_sub(concurrency + 1);
    let queue_end = last_queue_position.map_or(0, |position| {
        let cpu_free_ms = ends[(position % concurrency) as usize];
        let wave_count = u128::from(position / concurrency + 1);
        cpu_free_ms + wave_count * shard_ms
    });
    u64::try_from(queue_end.max(running_end)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(shards: &[(u16, u64)]) -> RunningShards {
        (0..).zip(shards.iter().filter_map(|(permille, ms)| AttemptProgress::claimed(*permille, *ms))).collect()
    }

    #[test]
    fn queued_shards_run_in_waves() {
        // Shards of 100 s, with 25 s and 75 s to go.
        let two = reported(&[(750, 75_000), (250, 25_000)]);
        let etas = [2, 3, 4, 5].map(|left| remaining_ms(&two, 2, left, None));
        assert_eq!(etas, [75_000, 125_000, 175_000, 225_000].map(Some));
        assert_eq!(remaining_ms(&two, 3, 3, None), Some(100_000), "the third shard has only just started");
        assert_eq!(remaining_ms(&reported(&[(0, 5_000)]), 1, 1, None), None);
    }

    #[test]
    fn straggler_is_projected_at_its_own_speed() {
        let straggler = reported(&[(100, 100_000)]);
        assert_eq!(remaining_ms(&straggler, 1, 1, Some(10_000)), Some(900_000));
        assert_eq!(remaining_ms(&straggler, 1, 3, Some(10_000)), Some(920_000));
    }
}
