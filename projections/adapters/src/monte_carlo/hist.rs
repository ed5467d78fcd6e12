//! A histogram with fixed bin edges.

use alloc::vec;
use alloc::vec::Vec;
use forge_spec::encoding::at_most;
use serde::{Deserialize, Serialize};

/// Maximum number of bin edges, which keeps the result document near 2 MB.
pub const EDGES_MAX: usize = 10_001;

/// Counts per bin. As in NumPy, bins are half-open except the last, which includes its right edge.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Histogram {
    /// Values below the first edge.
    pub under: u64,
    /// Values above the last edge.
    pub over: u64,
    /// One count per bin, so one fewer than there are edges.
    #[serde(deserialize_with = "at_most::<_, _, EDGES_MAX>")]
    pub counts: Vec<u64>,
}

impl Histogram {
    /// Creates an empty histogram with `edge_count - 1` bins.
    pub fn new(edge_count: usize) -> Self {
        Histogram { under: 0, over: 0, counts: vec![0; edge_count - 1] }
    }

    /// Counts `values`, ignoring NaN.
    #[inline]
    pub fn add(&mut self, edges: &[f64], values: &[f64]) {
        let last_edge = edges[edges.len() - 1];
        for value in values {
            // Search the edges for the bin. Computing it as `(value - first) / width` would sometimes be off by one.
            let edges_reached = edges.partition_point(|edge| edge <= value);
            if edges_reached == 0 {
                // NaN reaches no edge either, but is not counted.
                self.under += u64::from(!value.is_nan());
            } else if edges_reached < edges.len() {
                self.counts[edges_reached - 1] += 1;
            } else if *value == last_edge {
                // The last bin includes its right edge.
                self.counts[edges_reached - 2] += 1;
            } else {
                self.over += 1;
            }
        }
    }

    /// Adds the counts of `other`, which has the same edges.
    pub fn merge(&mut self, other: &Histogram) {
        assert_eq!(self.counts.len(), other.counts.len(), "histograms of one job share their edges");
        self.under += other.under;
        self.over += other.over;
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count += more;
        }
    }

    /// Returns the total count, or `None` on overflow.
    pub fn total(&self) -> Option<u64> {
        self.counts.iter().try_fold(self.under.checked_add(self.over)?, |sum, count| sum.checked_add(*count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_bin_includes_its_right_edge() {
        let edges = [0.0, 1.0, 2.0];
        let mut hist = Histogram::new(3);
        let inf = f64::INFINITY;
        hist.add(&edges, &[-1.0, 0.0, -0.0, 0.5, 1.0, 2.0, 2.5, f64::NAN, inf, -inf]);
        assert_eq!(hist, Histogram { under: 2, over: 2, counts: vec![3, 2] });
        assert_eq!(hist.total(), Some(9));
    }
}
