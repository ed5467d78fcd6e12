//! Timestamp arithmetic.

/// Maximum magnitude of a frame's timestamp, which keeps sums and differences from overflowing.
pub const TICKS_MAX: i64 = 1 << 60;

/// Converts ticks to seconds.
pub fn seconds(ticks: i64, (num, den): (u32, u32)) -> f64 {
    ticks as f64 * f64::from(num) / f64::from(den.max(1))
}

/// Converts ticks in a time base to ticks of `1 / timescale` seconds, rounding to nearest.
pub fn rescale(ticks: u64, (num, den): (u32, u32), timescale: u32) -> u64 {
    let den = u128::from(den.max(1));
    let rescaled = (u128::from(ticks) * u128::from(num) * u128::from(timescale) + den / 2) / den;
    u64::try_from(rescaled).unwrap_or(u64::MAX)
}

/// Signed version of [`rescale`]. Ties round away from zero.
pub fn rescale_signed(ticks: i64, time_base: (u32, u32), timescale: u32) -> i64 {
    let rescaled = i64::try_from(rescale(ticks.unsigned_abs(), time_base, timescale)).unwrap_or(i64::MAX);
    if ticks < 0 { -rescaled } else { rescaled }
}

/// Makes timestamps strictly increasing and returns the indices of those it changed.
///
/// Duplicate and out-of-order timestamps are spread evenly up to the next valid one. All must be within [`TICKS_MAX`].
pub fn make_monotonic(times: &mut [i64]) -> Vec<usize> {
    let mut moved = Vec::new();
    let mut from = 0;
    while from < times.len() {
        let start = times[from];
        let run = 1 + times[from + 1..].iter().take_while(|time| **time <= start).count();
        let typical = if from > 0 { (start - times[0]) / from as i64 } else { 1 };
        let room = times.get(from + run).map_or(typical.saturating_mul(run as i64).min(TICKS_MAX), |next| next - start);
        for position in 1..run {
            let share = i128::from(room) * position as i128 / run as i128;
            times[from + position] = start + (share as i64).max(position as i64);
            moved.push(from + position);
        }
        from += run;
        if from < times.len() && times[from] <= times[from - 1] {
            times[from] = times[from - 1] + 1;
            moved.push(from);
        }
    }
    moved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_and_out_of_order_timestamps_are_spread() {
        for (given, expected, moved) in [
            (vec![0, 33, 67], vec![0, 33, 67], vec![]),
            (vec![0, 33, 33, 100], vec![0, 33, 66, 100], vec![2]),
            (vec![0, 90, 30, 60, 120], vec![0, 90, 100, 110, 120], vec![2, 3]),
            (vec![0, 10, 20, 20, 20], vec![0, 10, 20, 30, 40], vec![3, 4]),
            (vec![5, 5, 5, 6, 7], vec![5, 6, 7, 8, 9], vec![1, 2, 3, 4]),
        ] {
            let mut times = given;
            assert_eq!(make_monotonic(&mut times), moved);
            assert_eq!(times, expected);
        }
    }

    #[test]
    fn times_are_rounded_to_the_nearest_tick() {
        for (ticks, base, expected) in
            [(45, (1, 90_000), 1), (44, (1, 90_000), 0), (-45, (1, 90_000), -1), (30_000, (1001, 30_000), 1_001_000)]
        {
            assert_eq!(rescale_signed(ticks, base, 1000), expected);
        }
        assert_eq!(rescale_signed(i64::MIN, (u32::MAX, 1), 1000), -i64::MAX);
    }
}
