//! Longitude arithmetic.

/// Length of one degree of a great circle.
pub const DEGREE_KM: f64 = 111.12;

/// Wraps a longitude or longitude difference into `-180..180`. Values already in range are returned unchanged.
#[inline]
pub fn wrapped(degrees: f64) -> f64 {
    if (-180.0..180.0).contains(&degrees) {
        return degrees;
    }
    let shifted = degrees - 360.0 * libm::floor((degrees + 180.0) / 360.0);
    // Rounding can produce exactly 180.
    if shifted >= 180.0 { shifted - 360.0 } else { shifted }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longitudes_wrap_exactly() {
        for (given, expected) in [(270.0, -90.0), (180.0, -180.0), (-180.0, -180.0), (-80.3, -80.3), (359.5, -0.5)] {
            assert_eq!(wrapped(given), expected);
        }
    }
}
