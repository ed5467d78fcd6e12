//! A mergeable quantile sketch with exact counts. Bucket keys come from a double's bit pattern, without logarithms.
//!
//! Each octave (power of two) has 128 buckets, so a bucket's midpoint has a relative error of at most 2⁻⁸. This also
//! holds for subnormals. If the values fill more than [`BUCKETS_MAX`] buckets, which takes some 30 orders of magnitude,
//! all buckets are widened, as in UDDSketch (Epicoco et al., 2020). The width depends only on the set of values.

use alloc::vec::Vec;
use forge_spec::encoding::at_most;
use serde::{Deserialize, Serialize};

/// Number of fraction bits in a bucket's key.
pub(super) const FRACTION_BITS: u32 = 7;
/// Number of buckets between consecutive powers of two, at the sketch's full resolution.
pub const BUCKETS_PER_OCTAVE: usize = 1 << FRACTION_BITS;
/// Number of octaves (intervals between consecutive powers of two) that finite doubles span, starting at 2⁻¹⁰⁷⁴.
const OCTAVES: usize = 1074 + 1024;
/// Adding this to the exponent field of a normal double gives its octave, which counts the powers of two from 2⁻¹⁰⁷⁴.
const OCTAVE_OF_FIELD: u32 = 1074 - 1023;
/// Number of possible keys.
pub const KEYS: u32 = (OCTAVES * BUCKETS_PER_OCTAVE) as u32;
/// Maximum number of buckets, which bounds the sketch of any number of samples.
pub const BUCKETS_MAX: usize = 12_288;
/// The most low bits that ever have to be cleared from the bucket keys to widen the buckets. With that many cleared,
/// all possible keys fit in [`BUCKETS_MAX`] buckets.
const SHIFT_MAX: u8 = 6;
const _: () = assert!((2 * KEYS as usize) >> SHIFT_MAX <= BUCKETS_MAX);
/// Bound on the relative error of the midpoint of a bucket that was not widened.
const RELATIVE_ERROR: f64 = 1.0 / 256.0;

/// Returns whether a bit pattern is neither zero nor subnormal.
pub(super) fn is_normal(bits: u64) -> bool {
    (bits & (u64::MAX >> 1)) >> 52 != 0
}

/// Returns the bucket key of a finite, nonzero double.
#[inline]
pub fn key(value: f64) -> u32 {
    let magnitude_bits = value.to_bits() & (u64::MAX >> 1);
    let shifted = magnitude_bits >> (52 - FRACTION_BITS);
    if is_normal(magnitude_bits) {
        return shifted as u32 + (OCTAVE_OF_FIELD << FRACTION_BITS);
    }
    // A subnormal has no exponent, so its highest set bit gives the octave.
    let octave = 63 - magnitude_bits.leading_zeros();
    let fraction = magnitude_bits ^ 1 << octave;
    let fraction = match octave.checked_sub(FRACTION_BITS) {
        Some(excess_bits) => fraction >> excess_bits,
        None => fraction << (FRACTION_BITS - octave),
    };
    octave << FRACTION_BITS | fraction as u32
}

/// Returns a bucket's midpoint as a positive double.
pub fn midpoint(key: u32) -> f64 {
    let octave = key >> FRACTION_BITS;
    let fraction = u64::from(key) & (BUCKETS_PER_OCTAVE as u64 - 1);
    if octave > OCTAVE_OF_FIELD {
        let exponent_field = u64::from(octave - OCTAVE_OF_FIELD);
        return f64::from_bits(exponent_field << 52 | fraction << (52 - FRACTION_BITS) | 1 << (51 - FRACTION_BITS));
    }
    // The midpoint is subnormal, so its bit pattern is its value as a multiple of the smallest subnormal. Some buckets
    // are narrower than that unit, so the result is rounded down, but never to zero.
    let doubled = ((BUCKETS_PER_OCTAVE as u64 | fraction) << 1 | 1) << octave;
    f64::from_bits((doubled >> (FRACTION_BITS + 1)).max(1))
}

/// A quantile sketch: the number of samples in each of many narrow ranges of values (buckets). Bucket keys ascend, and
/// counts are nonzero.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sketch {
    /// Number of low bits that are cleared in every key: the smallest that yields at most [`BUCKETS_MAX`] buckets.
    pub shift: u8,
    pub zero: u64,
    /// Key and count of each positive bucket.
    pub positive: Vec<(u32, u64)>,
    /// Key and count of each negative bucket, keyed by absolute value.
    pub negative: Vec<(u32, u64)>,
}

impl Sketch {
    /// Adds the counts of `other`.
    pub fn merge(&mut self, other: &Sketch) {
        self.zero += other.zero;
        merge_side(&mut self.positive, &other.positive);
        merge_side(&mut self.negative, &other.negative);
        if self.shift != other.shift {
            self.coarsen(self.shift.max(other.shift));
        }
        self.shrink_to_limit();
    }

    /// Merges adjacent buckets pairwise until at most [`BUCKETS_MAX`] remain.
    pub fn shrink_to_limit(&mut self) {
        while self.len() > BUCKETS_MAX {
            self.coarsen(self.shift + 1);
        }
    }

    /// Clears the lowest `shift` bits of each key, and merges the buckets whose keys become equal.
    fn coarsen(&mut self, shift: u8) {
        self.shift = shift;
        for side in [&mut self.positive, &mut self.negative] {
            for (key, _) in side.iter_mut() {
                *key = *key >> shift << shift;
            }
            side.dedup_by(|(key, count), (kept_key, kept_count)| {
                if key == kept_key {
                    *kept_count += *count;
                }
                key == kept_key
            });
        }
    }

    /// Returns whether the sketch is one that an honest agent could produce: it has at most the maximum number of
    /// buckets, and its buckets were not widened more than necessary.
    pub fn has_valid_width(&self) -> bool {
        self.len() <= BUCKETS_MAX && (self.shift == 0 || self.len() > BUCKETS_MAX / 2)
    }

    /// Returns the key of the bucket that contains a finite, nonzero value.
    pub fn key_of(&self, value: f64) -> u32 {
        key(value) >> self.shift << self.shift
    }

    /// Returns a bound on the relative error of the values of [`Sketch::buckets`].
    pub fn relative_error(&self) -> f64 {
        f64::from(1u32 << self.shift | 1) * RELATIVE_ERROR
    }

    /// Returns the total count, or `None` on overflow.
    pub fn total(&self) -> Option<u64> {
        let counts = self.positive.iter().chain(&self.negative).map(|(_, count)| *count);
        counts.into_iter().try_fold(self.zero, u64::checked_add)
    }

    /// Returns the midpoint and count of each bucket, in ascending order.
    pub fn buckets(&self) -> impl Iterator<Item = (f64, u64)> {
        let half = 1 << self.shift >> 1;
        let negative = self.negative.iter().rev().map(move |(key, count)| (-midpoint(key | half), *count));
        let positive = self.positive.iter().map(move |(key, count)| (midpoint(key | half), *count));
        negative.chain([(0.0, self.zero)]).chain(positive)
    }

    /// Number of buckets, excluding the zero bucket.
    pub fn len(&self) -> usize {
        self.positive.len() + self.negative.len()
    }

    /// Returns whether the sketch has no buckets other than the zero bucket.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Adds the counts of `other` to `into`. Both are sorted by key.
fn merge_side(into: &mut Vec<(u32, u64)>, other: &[(u32, u64)]) {
    let mut position = 0;
    let mut missing = Vec::new();
    for (key, count) in other {
        position += into[position..].iter().take_while(|(k, _)| k < key).count();
        match into.get_mut(position) {
            Some((k, sum)) if k == key => *sum += count,
            _ => missing.push((*key, *count)),
        }
    }
    if !missing.is_empty() {
        into.extend_from_slice(&missing);
        // The stable sort merges the two ascending runs in one pass.
        into.sort_by_key(|(key, _)| *key);
    }
}

/// The wire format. Keys are delta-encoded, so any input decodes to ascending keys.
#[derive(Serialize, Deserialize)]
struct Stored {
    shift: u8,
    zero: u64,
    #[serde(deserialize_with = "at_most::<_, _, BUCKETS_MAX>")]
    positive: Vec<(u32, u64)>,
    #[serde(deserialize_with = "at_most::<_, _, BUCKETS_MAX>")]
    negative: Vec<(u32, u64)>,
}

impl Serialize for Sketch {
    /// Stores each key as the number of keys skipped since the previous one, which takes fewer bytes.
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let gaps = |side: &[(u32, u64)]| {
            let mut next = 0;
            let mut gaps = Vec::with_capacity(side.len());
            for &(key, count) in side {
                gaps.push((key - next, count));
                next = key + 1;
            }
            gaps
        };
        let positive = gaps(&self.positive);
        let negative = gaps(&self.negative);
        Stored { shift: self.shift, zero: self.zero, positive, negative }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Sketch {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = Stored::deserialize(deserializer)?;
        let buckets_from_gaps = |side: Vec<(u32, u64)>| {
            let mut next_key = 0u32;
            let mut buckets = Vec::with_capacity(side.len());
            for (gap, count) in side {
                let key = next_key.checked_add(gap)?;
                if key >= KEYS || count == 0 || key.trailing_zeros() < u32::from(stored.shift) {
                    return None;
                }
                buckets.push((key, count));
                next_key = key + 1;
            }
            Some(buckets)
        };
        match (buckets_from_gaps(stored.positive), buckets_from_gaps(stored.negative)) {
            (Some(positive), Some(negative)) if stored.shift <= SHIFT_MAX => {
                Ok(Sketch { shift: stored.shift, zero: stored.zero, positive, negative })
            }
            _ => Err(serde::de::Error::custom("invalid bucket")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_ascend_with_the_value() {
        let mut last = 0;
        let mut value = f64::from_bits(1);
        while value.is_finite() {
            let k = key(value);
            assert!(k >= last && k < KEYS, "{value:e}");
            last = k;
            value *= 1.37 + if value < 1e-320 { 1.0 } else { 0.0 };
        }
        assert_eq!(key(f64::MAX), KEYS - 1);
        assert_eq!(key(f64::from_bits(1)), 0);
    }

    #[test]
    fn midpoint_is_within_the_error_bound() {
        let in_octave = |e: u64| [1, (1 << 45) - 1, 0xfffff << 32].map(|fraction: u64| (e << 52) | fraction);
        let ends = (1..4000u64).chain((0..2046).flat_map(in_octave));
        for bits in ends {
            let value = f64::from_bits(bits);
            let midpoint = midpoint(key(value));
            assert_eq!(key(midpoint), key(value), "{value:e}");
            assert!((midpoint - value).abs() <= value * RELATIVE_ERROR, "{value:e} {midpoint:e}");
        }
    }
}
