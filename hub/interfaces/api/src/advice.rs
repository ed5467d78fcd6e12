//! What to reserve next time, if a job's request was far from what its tasks used.
//!
//! Each function takes the highest usage of any of the job's tasks. A job that follows the advice, and uses the same
//! again, gets no further advice.

use crate::readable::{binary_bytes, span};
use crate::remedy::{Suggestion, size};
use forge_event::DurationMs;
use forge_spec::fields::duration;
use forge_tasks::command::TIME_LIMIT_MAX;

/// If a task has used more than this percentage of its memory or time limit, a higher limit is suggested.
const TIGHT_PERCENT: u128 = 90;
const MEMORY_BYTES_MIN: u64 = 128 << 20;
/// A smaller memory reservation is suggested only if it saves at least this many bytes. A job with the default
/// reservation therefore never gets that advice.
const SAVED_BYTES_MIN: u64 = 1 << 30;
/// CPU use that is ignored, in thousandths of a CPU, so that a helper thread or noise does not suggest another CPU.
const CPU_SLACK_PERMILLE: u64 = 200;
/// A lower time limit is suggested only if the current limit is at least this many times the suggested one, because a
/// generous limit costs little.
const TIME_EXCESS_FACTOR: u64 = 4;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

fn is_tight(used: u64, limit: u64) -> bool {
    u128::from(used) * 100 > u128::from(limit) * TIGHT_PERCENT
}

fn suggestion(change: String, command: String, python: String) -> Suggestion {
    Suggestion { change, command: Some(command), python: Some(python), ..Suggestion::default() }
}

/// Suggests reserving the peak memory plus at least 25%. Returns `None` unless the reservation was nearly used up, or
/// was at least twice the suggested amount.
pub fn memory(peak_bytes: u64, reserved_bytes: u64) -> Option<Suggestion> {
    let needed = peak_bytes.checked_add(peak_bytes / 4)?.max(MEMORY_BYTES_MIN);
    // Round up to the next size in the series 2, 3, 4, 6, 8, 12, …
    let enough = needed.checked_next_multiple_of(1 << (needed.ilog2() - 1))?;
    let is_wasteful = enough <= reserved_bytes / 2 && reserved_bytes - enough >= SAVED_BYTES_MIN;
    if !is_wasteful && !is_tight(peak_bytes, reserved_bytes) {
        return None;
    }
    let [peak, reserved, next] = [peak_bytes, reserved_bytes, enough].map(binary_bytes);
    let change = format!("memory peaked at {peak} ({reserved} requested), so reserve {next} next time");
    Some(suggestion(change, format!("--memory {}", size(enough)), format!("memory='{}'", size(enough))))
}

/// Suggests reserving the mean number of busy CPUs, if that is at most 50% or at least 150% of the reservation.
pub fn cpus(used_permille: u64, reserved: u32) -> Option<Suggestion> {
    let reserved = u64::from(reserved);
    let enough = used_permille.saturating_sub(CPU_SLACK_PERMILLE).div_ceil(1000).max(1);
    let is_wasteful = enough <= reserved / 2;
    let is_overused = used_permille >= reserved * 1500;
    if !is_wasteful && !is_overused {
        return None;
    }
    let used = used_permille as f64 / 1000.0;
    let change =
        format!("the busiest task averaged {used:.1} CPUs ({reserved} requested), so reserve {enough} next time");
    Some(suggestion(change, format!("--cpus {enough}"), format!("cpus={enough}")))
}

/// Suggests a time limit of twice the longest duration, if the current limit was tight or far higher than that.
pub fn time(longest: DurationMs, limit: DurationMs) -> Option<Suggestion> {
    let needed_ms = longest.0.saturating_mul(2).clamp(1, TIME_LIMIT_MAX.0);
    let is_tight = is_tight(longest.0, limit.0) && limit < TIME_LIMIT_MAX;
    // A limit that is being lowered is rounded up to whole hours, so it never drops below one hour.
    let rounding_ms = if is_tight && needed_ms < HOUR_MS { MINUTE_MS } else { HOUR_MS };
    let enough_ms = needed_ms.next_multiple_of(rounding_ms);
    if !is_tight && enough_ms * TIME_EXCESS_FACTOR > limit.0 {
        return None;
    }
    let [longest, limit, next] = [longest.0, limit.0, enough_ms].map(span);
    let value = duration::show(DurationMs(enough_ms));
    let change = format!("the longest task took {longest} ({limit} requested), so allow {next} next time");
    Some(suggestion(change, format!("--time-limit {value}"), format!("time_limit='{value}'")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flag(advice: Option<Suggestion>) -> String {
        advice.and_then(|advice| advice.command).unwrap_or_default()
    }

    #[test]
    fn only_a_request_that_was_far_off_gets_advice() {
        let of_mib = |(peak, reserved): (u64, u64)| flag(memory(peak << 20, reserved << 20));
        assert_eq!([(200, 8192), (1000, 1024)].map(of_mib), ["--memory 256MiB", "--memory 1536MiB"]);
        assert_eq!([(3, 1024), (200, 256), (1000, 1536), (4000, 8192)].map(of_mib), [""; 4]);

        let of_cpus = |(used, reserved)| flag(cpus(used, reserved));
        assert_eq!([(1_050, 8), (3_900, 1)].map(of_cpus), ["--cpus 1", "--cpus 4"]);
        assert_eq!([(0, 1), (1_050, 1), (3_900, 4), (5_000, 8)].map(of_cpus), [""; 4]);

        let of_minutes =
            |(longest, limit): (u64, u64)| flag(time(DurationMs(longest * MINUTE_MS), DurationMs(limit * MINUTE_MS)));
        assert_eq!(
            [(58, 60), (10, 5), (5, 1440)].map(of_minutes),
            ["--time-limit 2h", "--time-limit 20m", "--time-limit 1h"]
        );
        assert_eq!([(0, 60), (58, 120), (10, 20), (300, 1440)].map(of_minutes), [""; 4]);
    }

    #[test]
    fn absurd_measurements_do_not_overflow() {
        assert_eq!(memory(u64::MAX, 1), None);
        assert_eq!(flag(time(DurationMs(u64::MAX), DurationMs(1))), "--time-limit 30d");
    }
}
