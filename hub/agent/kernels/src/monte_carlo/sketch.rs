//! Builds a shard's quantile sketch.

use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::monte_carlo::sketch::{BUCKETS_PER_OCTAVE, OCTAVES, Sketch, key};

/// Builds a sketch, with one lazily allocated page of counters per octave.
#[derive(Debug)]
pub struct SketchBuilder {
    zero: u64,
    /// Each octave's page index plus one, or 0 if it has no page. Positive octaves come first.
    places: Box<[u32]>,
    pages: Vec<[u64; BUCKETS_PER_OCTAVE]>,
}

impl Default for SketchBuilder {
    fn default() -> Self {
        SketchBuilder { zero: 0, places: vec![0; 2 * OCTAVES].into_boxed_slice(), pages: Vec::new() }
    }
}

impl SketchBuilder {
    /// Adds values, ignoring NaN and infinities.
    pub fn add(&mut self, values: &[f64]) {
        for value in values.iter().filter(|v| v.is_finite()) {
            if *value == 0.0 {
                self.zero += 1;
                continue;
            }
            let key = key(*value) as usize;
            let side = if *value < 0.0 { OCTAVES } else { 0 };
            let place = &mut self.places[side + key / BUCKETS_PER_OCTAVE];
            if *place == 0 {
                self.pages.push([0; BUCKETS_PER_OCTAVE]);
                *place = self.pages.len() as u32;
            }
            self.pages[*place as usize - 1][key % BUCKETS_PER_OCTAVE] += 1;
        }
    }

    pub fn sketch(&self) -> Sketch {
        let side = |from: usize| {
            let mut buckets = Vec::new();
            for (octave, place) in self.places[from..from + OCTAVES].iter().enumerate().filter(|(_, p)| **p != 0) {
                for (i, count) in self.pages[*place as usize - 1].iter().enumerate().filter(|(_, c)| **c != 0) {
                    buckets.push(((octave * BUCKETS_PER_OCTAVE + i) as u32, *count));
                }
            }
            buckets
        };
        Sketch { zero: self.zero, positive: side(0), negative: side(OCTAVES) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_adapters::monte_carlo::sketch::RELATIVE_ERROR;

    #[test]
    fn ranks_start_at_the_lowest_value() {
        let mut builder = SketchBuilder::default();
        builder.add(&[-8.0, -1.0, 0.0, -0.0, 1.0, 8.0, f64::NAN, f64::INFINITY]);
        let sketch = builder.sketch();
        assert_eq!(sketch.total(), Some(6));
        let near = |rank: u64, value: f64| {
            let found = sketch.at_rank(rank).expect("the rank exists");
            assert!((found - value).abs() <= value.abs() * RELATIVE_ERROR, "{rank}: {found}");
        };
        for (rank, value) in [-8.0, -1.0, 0.0, 0.0, 1.0, 8.0].into_iter().enumerate() {
            near(rank as u64, value);
        }
        assert_eq!(sketch.at_rank(6), None);
    }

    #[test]
    fn merged_sketches_equal_the_sketch_of_the_union() {
        let of = |values: &[f64]| {
            let mut builder = SketchBuilder::default();
            builder.add(values);
            builder.sketch()
        };
        let (a, b) = ([1.0, 3.0, -2.0, 0.0, 1e9], [2.0, 1.0, 7e-5, -2.0]);
        let mut merged = of(&a);
        merged.merge(&of(&b));
        let mut other_way = of(&b);
        other_way.merge(&of(&a));
        let whole: Vec<f64> = a.into_iter().chain(b).collect();
        assert_eq!((&merged, &other_way), (&of(&whole), &of(&whole)));
    }
}
