//! Standard errors of the fractions of variance and of the total variance.
//!
//! They follow from North's rule by the delta method: for n independent Gaussian samples, the eigenvalues are
//! asymptotically independent, and each has the relative error √(2 / n).
//!
//! Source: G. R. North et al., "Sampling errors in the estimation of empirical orthogonal functions", 1982; T. W.
//! Anderson, "Asymptotic theory for principal component analysis", 1963.

use super::solution::NEGLIGIBLE;
use alloc::vec::Vec;
use core::ops::Range;
use forge_spec::results::Float;

/// Returns the relative standard error of an eigenvalue.
pub fn north_factor(samples: u64) -> f64 {
    libm::sqrt(2.0 / samples as f64)
}

/// The fractions of the total variance that the modes explain.
pub struct Spectrum {
    samples: u64,
    fractions: Vec<f64>,
    /// The fraction of the variance that is in the modes that were not computed. `omitted_squares` is an upper bound on
    /// the sum of those modes' squared fractions.
    omitted: f64,
    omitted_squares: f64,
}

impl Spectrum {
    /// Creates the spectrum from the number of samples and the fractions of variance that the leading modes explain, in
    /// descending order.
    pub fn new(samples: u64, fractions: &[Float]) -> Spectrum {
        let fractions: Vec<f64> = fractions.iter().map(|fraction| fraction.0).collect();
        let rest = 1.0 - fractions.iter().sum::<f64>();
        let omitted = if rest > NEGLIGIBLE { rest } else { 0.0 };
        // No omitted mode exceeds the last computed one. The errors are thus on the safe side if there are few modes.
        let largest_omitted = fractions.last().map_or(omitted, |last| last.min(omitted));
        Spectrum { samples, fractions, omitted, omitted_squares: largest_omitted * omitted }
    }

    /// Returns the standard error of the fraction that some modes explain together.
    pub fn fraction_error(&self, modes: Range<usize>) -> f64 {
        let mut inside = 0.0;
        let mut inside_squares = 0.0;
        let mut outside = self.omitted;
        let mut outside_squares = self.omitted_squares;
        for (mode, fraction) in self.fractions.iter().enumerate() {
            if modes.contains(&mode) {
                inside += fraction;
                inside_squares += fraction * fraction;
            } else {
                outside += fraction;
                outside_squares += fraction * fraction;
            }
        }
        north_factor(self.samples) * libm::sqrt(outside * outside * inside_squares + inside * inside * outside_squares)
    }

    /// Returns the relative standard error of the total variance.
    pub fn total_error(&self) -> f64 {
        let squares: f64 = self.fractions.iter().map(|fraction| fraction * fraction).sum();
        north_factor(self.samples) * libm::sqrt(squares + self.omitted_squares)
    }
}
