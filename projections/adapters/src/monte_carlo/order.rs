//! The IEEE 754 total order on doubles, used for extremes and tails: −∞ … −0, +0 … +∞.

/// Maps a double's bit pattern to an integer with the same ordering.
#[inline]
pub fn key(bits: u64) -> i64 {
    let bits = bits as i64;
    bits ^ ((bits >> 63) as u64 >> 1) as i64
}

/// The inverse of [`key`].
#[inline]
pub fn bits(key: i64) -> u64 {
    (key ^ ((key >> 63) as u64 >> 1) as i64) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_preserve_order_and_round_trip() {
        let ascending = [f64::NEG_INFINITY, -1e300, -1.0, -5e-324, -0.0, 0.0, 5e-324, 1.0, 1e300, f64::INFINITY];
        let keys = ascending.map(|v| key(v.to_bits()));
        assert!(keys.is_sorted_by(|a, b| a < b));
        assert_eq!(keys.map(bits), ascending.map(f64::to_bits));
    }
}
