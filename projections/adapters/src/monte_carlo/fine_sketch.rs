//! A finer quantile sketch for tightly clustered values far from zero, such as 10⁹ ± 10⁵.
//!
//! The buckets of [`super::sketch`] have a fixed relative width, so such values would all fall into one or two of them.
//! The fine sketch applies while all values lie within [`SPAN`] coarse buckets, and uses the narrowest buckets that
//! [`BUCKETS_MAX`] allows. The width depends only on the set of values, not on sharding or merge order.

use super::sketch::{FRACTION_BITS, Sketch, is_normal};
use super::summary::Summary;
use alloc::vec::Vec;
use forge_spec::encoding::at_most;
use serde::{Deserialize, Serialize};

/// The fine quantile sketch is used only if all values lie within this many consecutive buckets of the ordinary, coarse
/// sketch.
pub const SPAN: u64 = 32;
/// Maximum number of buckets. Above it, adjacent buckets are merged pairwise.
pub const BUCKETS_MAX: usize = 512;
/// Number of low bits of a double that the ordinary, coarse quantile sketch ignores when it chooses the value's bucket.
const COARSE: u8 = (52 - FRACTION_BITS) as u8;
/// Number of low bits of a double that even the narrowest buckets ignore, because those bits are rounding noise.
const FINEST: u8 = 12;

/// A quantile sketch with very narrow buckets, for values that are tightly clustered. It holds a count per bucket,
/// keyed by a value's bit pattern (including the sign) without the low `shift` bits.
///
/// Keys ascend, counts are nonzero, and `shift` is the smallest that yields at most [`BUCKETS_MAX`] buckets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FineSketch {
    shift: u8,
    buckets: Vec<(u64, u64)>,
}

impl Default for FineSketch {
    fn default() -> Self {
        FineSketch { shift: FINEST, buckets: Vec::new() }
    }
}

impl FineSketch {
    /// Returns a summary's fine quantile sketch, or `None` if its values are not tightly clustered. A summary omits the
    /// sketch if all values share one bucket, and in that case the sketch is reconstructed.
    pub fn of(summary: &Summary) -> Option<FineSketch> {
        if summary.fine_sketch.is_some() {
            return summary.fine_sketch.clone();
        }
        let count = summary.count - summary.nan;
        let one = FineSketch { shift: FINEST, buckets: alloc::vec![(one_bucket(summary)?, count)] };
        if count > 0 && one.is_clustered() { Some(one) } else { None }
    }

    /// Adds the counts of `other`. Returns `None` if the values are too far apart.
    pub fn merged(mut self, other: &FineSketch) -> Option<FineSketch> {
        let shift = self.shift.max(other.shift);
        let extra_shift = shift - other.shift;
        self.coarsen(shift);
        self.buckets.extend(other.buckets.iter().map(|(key, count)| (key >> extra_shift, *count)));
        self.buckets.sort_unstable_by_key(|(key, _)| *key);
        self.join();
        while self.buckets.len() > BUCKETS_MAX {
            if !self.is_clustered() {
                return None;
            }
            self.coarsen(self.shift + 1);
        }
        if self.is_clustered() { Some(self) } else { None }
    }

    /// Adds finite values. Returns `None` if they are too far apart.
    #[inline]
    pub fn with_values(mut self, values: &[f64]) -> Option<FineSketch> {
        // Nearly every value falls into an existing bucket, which a small hash table of positions finds without
        // searching. The other values, including those displaced by a collision, are collected in `buckets` and merged.
        const SLOTS: usize = 4 * BUCKETS_MAX;
        let mut places = [0u16; SLOTS];
        for (place, (key, _)) in (0..).zip(&self.buckets) {
            places[*key as usize % SLOTS] = place;
        }
        let mut buckets = Vec::new();
        for value in values {
            let key = value.to_bits() >> self.shift;
            match self.buckets.get_mut(usize::from(places[key as usize % SLOTS])) {
                Some((cached, count)) if *cached == key => *count += 1,
                _ => buckets.push((value.to_bits() >> FINEST, 1)),
            }
        }
        self.merged(&FineSketch { shift: FINEST, buckets })
    }

    /// Returns how many low bits of a value its bucket's key leaves out, and the keys in ascending order.
    pub fn keys(&self) -> (u8, impl Iterator<Item = u64>) {
        (self.shift, self.buckets.iter().map(|(key, _)| *key))
    }

    /// Counts `count` more values in the bucket at this position among the [keys](FineSketch::keys).
    ///
    /// # Panics
    /// If there is no such bucket.
    pub fn add_to_bucket(&mut self, position: usize, count: u64) {
        self.buckets[position].1 += count;
    }

    /// Widens the buckets so that they ignore the lowest `shift` bits of a value.
    fn coarsen(&mut self, shift: u8) {
        let extra_shift = shift - self.shift;
        for (key, _) in self.buckets.iter_mut() {
            *key >>= extra_shift;
        }
        self.shift = shift;
        self.join();
    }

    /// Merges adjacent buckets with equal keys. Saturates, because the counts may come from a malicious agent.
    fn join(&mut self) {
        self.buckets.dedup_by(|(key, count), (kept_key, kept_count)| {
            if key == kept_key {
                *kept_count = kept_count.saturating_add(*count);
            }
            key == kept_key
        });
    }

    /// Returns whether the values are close enough together for a fine sketch: they lie within [`SPAN`] buckets of the
    /// coarse sketch, and are neither zero nor subnormal.
    fn is_clustered(&self) -> bool {
        let coarse = |bucket: Option<&(u64, u64)>| bucket.map_or(0, |(key, _)| key >> (COARSE - self.shift));
        let first = coarse(self.buckets.first());
        let last = coarse(self.buckets.last());
        last - first < SPAN && is_normal(first << COARSE)
    }

    /// Returns the midpoint and count of each bucket, in ascending order.
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        let midpoint = |key: u64| f64::from_bits(key << self.shift | 1 << (self.shift - 1));
        let mut buckets: Vec<_> = self.buckets.iter().map(|(key, count)| (midpoint(*key), *count)).collect();
        // Negative numbers sort in the reverse order of their bit patterns.
        if buckets.first().is_some_and(|(value, _)| *value < 0.0) {
            buckets.reverse();
        }
        buckets
    }

    /// Returns a bound on the relative error of a bucket's midpoint.
    pub fn relative_error(&self) -> f64 {
        f64::from_bits(u64::from(1023 - 53 + u32::from(self.shift)) << 52)
    }

    /// Number of buckets.
    pub fn len(&self) -> usize {
        self.buckets.len()
    }

    /// Returns whether the sketch has no buckets.
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    /// Returns whether a summary must include a fine quantile sketch besides the coarse `sketch`. It must if its values
    /// are tightly clustered, but do not all fall into a single one of the narrowest buckets.
    pub fn is_needed(summary: &Summary, sketch: &Sketch) -> bool {
        let side = if sketch.positive.is_empty() { &sketch.negative } else { &sketch.positive };
        let has_one_sign = sketch.zero == 0 && (sketch.positive.is_empty() || sketch.negative.is_empty());
        let is_clustered = summary.positive_infinite + summary.negative_infinite == 0
            && side.first().zip(side.last()).is_some_and(|((first, _), (last, _))| {
                has_one_sign && u64::from(last - first) < SPAN && is_normal(super::sketch::midpoint(*first).to_bits())
            });
        is_clustered && one_bucket(summary).is_none()
    }

    /// Returns whether a summary's fine quantile sketch, if it has one, is well-formed and has the same counts as the
    /// coarse `sketch`.
    pub fn fits(summary: &Summary, sketch: &Sketch) -> bool {
        let Some(fine) = &summary.fine_sketch else { return true };
        let is_well_formed =
            fine.buckets.is_sorted_by(|a, b| a.0 < b.0) && fine.buckets.iter().all(|(_, count)| *count > 0);
        // Coarsening at most halves the number of buckets, so a sketch with fewer was coarsened needlessly.
        let is_finest = fine.len() <= BUCKETS_MAX && (fine.shift == FINEST || fine.len() > BUCKETS_MAX / 2);
        if !FineSketch::is_needed(summary, sketch) || !is_well_formed || !is_finest || !fine.is_clustered() {
            return false;
        }
        let side = if sketch.positive.is_empty() { &sketch.negative } else { &sketch.positive };
        let mut coarse = fine.clone();
        coarse.coarsen(COARSE);
        let is_negative = sketch.positive.is_empty();
        coarse.len() == side.len()
            && coarse.buckets.iter().zip(side).all(|((key, count), expected)| {
                let value = f64::from_bits(key << COARSE);
                value.is_sign_negative() == is_negative && (super::sketch::key(value), *count) == *expected
            })
    }
}

/// Returns the key of the narrowest bucket that contains all of a summary's values, or `None` if they span several such
/// buckets.
fn one_bucket(summary: &Summary) -> Option<u64> {
    let min = summary.min.value();
    let max = summary.max.value();
    let key = |value: f64| value.to_bits() >> FINEST;
    if min.is_finite() && max.is_finite() && key(min) == key(max) { Some(key(min)) } else { None }
}

/// The wire format. Keys are delta-encoded, so any input decodes to ascending keys.
#[derive(Serialize, Deserialize)]
struct Stored {
    shift: u8,
    #[serde(deserialize_with = "at_most::<_, _, BUCKETS_MAX>")]
    gaps: Vec<(u64, u64)>,
}

impl Serialize for FineSketch {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut previous_key = 0;
        let gap = |(key, count): &(u64, u64)| {
            let gap = key - previous_key;
            previous_key = *key;
            (gap, *count)
        };
        Stored { shift: self.shift, gaps: self.buckets.iter().map(gap).collect() }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for FineSketch {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Stored { shift, gaps } = Stored::deserialize(deserializer)?;
        let mut buckets = Vec::with_capacity(gaps.len());
        let mut key = 0u64;
        for (gap, count) in gaps {
            key = match key.checked_add(gap) {
                Some(next) if (FINEST..=COARSE).contains(&shift) && next <= u64::MAX >> shift => next,
                _ => return Err(serde::de::Error::custom("bucket key out of range")),
            };
            buckets.push((key, count));
        }
        Ok(FineSketch { shift, buckets })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_counts_saturate() {
        let mut fine = FineSketch { shift: FINEST, buckets: alloc::vec![(2, u64::MAX), (3, 1)] };
        fine.coarsen(COARSE);
        assert_eq!(fine.buckets, [(0, u64::MAX)]);
    }
}
