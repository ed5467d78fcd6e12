//! Timestamp arithmetic.

/// Seconds per tick, as `(numerator, denominator)`.
pub type TimeBase = (u32, u32);

pub const MICROSECONDS: TimeBase = (1, 1_000_000);
/// Maximum magnitude of a timestamp, which keeps sums and differences from overflowing.
pub const TICKS_MAX: i64 = (1 << 61) - 1;

/// Converts ticks to another time base, up to [`TICKS_MAX`]. As in ffmpeg, ties round away from zero.
pub fn rescale(ticks: i64, (from_num, from_den): TimeBase, (to_num, to_den): TimeBase) -> i64 {
    let num = u128::from(from_num) * u128::from(to_den);
    let den = (u128::from(from_den) * u128::from(to_num)).max(1);
    let magnitude = (u128::from(ticks.unsigned_abs()) * num + den / 2) / den;
    ticks.signum() * magnitude.min(TICKS_MAX as u128) as i64
}

/// Formats microseconds as seconds, for a command line or a message.
pub fn seconds(us: i64) -> String {
    let sign = if us < 0 { "-" } else { "" };
    let us = us.unsigned_abs();
    format!("{sign}{}.{:06}", us / 1_000_000, us % 1_000_000)
}

/// Returns a short hash, for detecting accidental differences.
pub fn hash(bytes: &[u8]) -> u32 {
    let [a, b, c, d, ..] = *blake3::hash(bytes).as_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// Hashes a sequence of timestamps after subtracting the first from each, so that shifting all of them does not change
/// the hash.
pub fn hash_times(times: &[i64]) -> u32 {
    hash(&times.iter().flat_map(|time| (time - times[0]).to_le_bytes()).collect::<Vec<u8>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_rounded_to_the_nearest_tick() {
        for (ticks, base, expected) in
            [(45, (1, 90_000), 1), (44, (1, 90_000), 0), (-45, (1, 90_000), -1), (30_000, (1001, 30_000), 1_001_000)]
        {
            assert_eq!(rescale(ticks, base, (1, 1000)), expected);
        }
        assert_eq!(rescale(i64::MIN, (u32::MAX, 1), (1, u32::MAX)), -TICKS_MAX);
    }
}
