//! How a job counts its shards and leases.
//!
//! A shard is *started* from its first assignment until it has an accepted result, and *folded* once that result is in
//! the stage's aggregate or the task has its row. `in_flight_count` counts live leases.

use super::{JobState, Jobs};
use forge_event::JobId;

/// What happened to some shards or leases of a job.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Progress {
    /// Leases were granted. `is_first` is set if the shards have not been started before.
    Leased { is_first: bool },
    /// Leases ended without a result that counts towards the job's progress, but did not fail.
    Released,
    /// Leases ended without a result.
    Failed,
    /// Results were accepted this long after their assignment.
    Accepted { turnaround_ms: u64 },
    /// Accepted results were taken back, because their agent did not sign them in time or their tasks have to run
    /// again.
    Voided,
    /// Signed results were merged into the job's running aggregate.
    Folded,
    /// Results were removed from the job's running aggregate again, because they may be wrong.
    Unfolded,
    /// Shards whose results were discarded as possibly wrong were queued again.
    Requeued,
    /// Started shards were given up without a result, because their stage will be discarded.
    Skipped,
    /// Tasks count as finished although no result was accepted under a lease of their own. They were cancelled, or
    /// the hub gave up on them, or they ran in a batch of calls under the lease of its first call. `were_started` says
    /// whether the job's `started_count` includes them, and so has to be reduced.
    Settled { were_started: bool },
}

impl Jobs {
    /// Records the progress of `count` shards.
    pub(crate) fn advance(&mut self, id: JobId, progress: Progress, count: u64) {
        self.update(id, |job| match progress {
            Progress::Leased { is_first } => {
                job.in_flight_count += count;
                job.started_count += if is_first { count } else { 0 };
                if job.state == JobState::Queued {
                    job.state = JobState::Running;
                }
            }
            Progress::Released => job.in_flight_count -= count,
            Progress::Failed => {
                job.in_flight_count -= count;
                job.failed_attempt_count += if job.ended.is_none() { count } else { 0 };
            }
            Progress::Accepted { turnaround_ms } => {
                job.in_flight_count -= count;
                job.started_count -= count;
                job.accepted_count += count;
                // The turnaround is stored in sixteenths of a millisecond.
                job.turnaround_16ms = track_median(job.turnaround_16ms, turnaround_ms * 16, job.accepted_count);
            }
            Progress::Voided => {
                job.accepted_count -= count;
                job.started_count += count;
            }
            Progress::Folded => job.folded_count += count,
            Progress::Unfolded => {
                job.folded_count -= count;
                // The recalled shards have to run again, so the stage is no longer complete.
                if matches!(job.state, JobState::Verifying | JobState::Reducing) {
                    job.state = JobState::Running;
                }
            }
            Progress::Requeued => job.accepted_count -= count,
            Progress::Settled { were_started } => {
                job.started_count -= if were_started { count } else { 0 };
                job.accepted_count += count;
            }
            Progress::Skipped => {
                job.started_count -= count;
                job.accepted_count += count;
                job.folded_count += count;
            }
        });
    }
}

/// Moves a median estimate one step towards a sample. Unlike a mean, it barely moves when a few slow agents respond.
///
/// `sample_count` is the number of samples so far, including this one.
fn track_median(median: u64, sample: u64, sample_count: u64) -> u64 {
    // Early steps are larger, so that the estimate settles quickly.
    let step_divisor = if sample_count < 128 { 16 } else { 64 };
    let step = median / step_divisor + 1;
    // 0 stands for "no estimate yet", so the result is always at least 1.
    match median {
        0 => sample + 1,
        _ if sample > median => median + step,
        _ => median.saturating_sub(step).max(1),
    }
}
