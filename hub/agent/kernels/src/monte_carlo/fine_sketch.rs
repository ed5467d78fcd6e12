//! Builds a shard's fine sketch: a quantile sketch with a high resolution, for values that lie close together.

use alloc::vec::Vec;
use forge_adapters::monte_carlo::fine_sketch::FineSketch;

/// The number of values that are buffered before they are merged into the quantile sketch.
const PENDING_MAX: usize = 4096;

/// Builds a high-resolution quantile sketch, which can represent only values that lie close together. Once the values
/// are too far apart, the builder discards the sketch and ignores all further values.
#[derive(Clone, Debug)]
pub struct FineSketchBuilder {
    fine_sketch: Option<FineSketch>,
    pending: Vec<f64>,
}

impl Default for FineSketchBuilder {
    fn default() -> Self {
        FineSketchBuilder { fine_sketch: Some(FineSketch::default()), pending: Vec::new() }
    }
}

impl FineSketchBuilder {
    /// Adds values. NaN is ignored, and an infinity abandons the sketch.
    pub fn add(&mut self, values: &[f64]) {
        if self.fine_sketch.is_none() || values.iter().any(|v| v.is_infinite()) {
            *self = FineSketchBuilder { fine_sketch: None, pending: Vec::new() };
            return;
        }
        let is_first = self.fine_sketch.as_ref().is_some_and(|sketch| sketch.is_empty());
        self.pending.extend(values.iter().filter(|v| !v.is_nan()));
        // Merge the first batch without waiting for a full buffer. For most models it already shows that the values are
        // too far apart for this sketch, which is then abandoned before it costs more time.
        if is_first || self.pending.len() >= PENDING_MAX {
            self.merge_pending();
        }
    }

    /// Moves the buffered values into the sketch, or abandons it if they are too far apart.
    fn merge_pending(&mut self) {
        if !self.pending.is_empty() {
            self.fine_sketch = self.fine_sketch.take().and_then(|fine| fine.with_values(&self.pending));
            self.pending.clear();
        }
    }

    /// Returns the sketch of all values so far, or `None` if they are too far apart.
    pub fn current(&mut self) -> Option<&mut FineSketch> {
        self.merge_pending();
        self.fine_sketch.as_mut()
    }

    /// Returns the sketch, or `None` if the values are too far apart or all in one bucket.
    pub fn finish(mut self) -> Option<FineSketch> {
        self.merge_pending();
        self.fine_sketch.filter(|fine| fine.len() > 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(values: &[f64]) -> Option<FineSketch> {
        let mut builder = FineSketchBuilder::default();
        values.chunks(256).for_each(|batch| builder.add(batch));
        builder.finish()
    }

    fn values_of(fine: &FineSketch) -> Vec<f64> {
        fine.buckets().into_iter().flat_map(|(value, count)| (0..count).map(move |_| value)).collect()
    }

    /// `count` evenly spaced values in `midpoint` ± `spread`, shuffled.
    fn cluster(midpoint: f64, spread: f64, count: usize) -> Vec<f64> {
        (0..count).map(|i| midpoint + spread * ((i * 7919 % count) as f64 / count as f64 * 2.0 - 1.0)).collect()
    }

    #[test]
    fn quantiles_are_within_the_error_bound_and_one_percent_of_the_spread() {
        for (midpoint, spread) in [(1e9, 1e5), (-1e9, 1e5), (300.0, 5.0), (-1.0, 1e-9), (2.0, 1e-3), (1e300, 1e290)] {
            let mut values = cluster(midpoint, spread, 30_000);
            let fine = filled(&values).expect("clustered values");
            values.sort_by(f64::total_cmp);
            let sketched = values_of(&fine);
            let mut last = f64::NEG_INFINITY;
            for rank in (0..30_000).step_by(997) {
                let found = sketched[rank];
                let exact = values[rank];
                let error = (found - exact).abs();
                assert!(error <= fine.relative_error() * exact.abs() && error <= 0.01 * spread, "{found} {exact}");
                assert!(found >= last);
                last = found;
            }
            assert_eq!(sketched.len(), 30_000);
        }
    }

    #[test]
    fn dispersed_or_identical_values_have_no_fine_sketch() {
        let fine = filled(&[7.25, 7.0, 7.5, f64::NAN]).expect("clustered values");
        assert!((values_of(&fine)[1] - 7.25).abs() < 1e-11);
        for values in [
            &[1.0, 2.0][..],
            &[-1.0, 1.0],
            &[0.0, 1.0],
            &[0.0],
            &[5e-324, 1e-323],
            &[7.0; 9],
            &[7.0, 7.25, f64::INFINITY],
        ] {
            assert_eq!(filled(values), None, "{values:?}");
        }
    }

    #[test]
    fn merging_does_not_depend_on_the_partition() {
        let values = cluster(1e6, 300.0, 20_000);
        let whole = filled(&values).expect("clustered values");
        for size in [2, 700, 9_999] {
            let parts = values.chunks(size).rev().map(|part| filled(part).expect("clustered values"));
            assert_eq!(
                parts.fold(FineSketch::default(), |sum, part| sum.merged(&part).expect("clustered values")),
                whole,
                "{size}"
            );
        }
        assert_eq!(whole.clone().merged(&filled(&[2e6, 2.01e6]).expect("clustered values")), None);
        let bytes = postcard::to_vec(&whole).expect("serializable");
        assert_eq!(postcard::from_bytes::<FineSketch>(&bytes), Ok(whole));
    }
}
