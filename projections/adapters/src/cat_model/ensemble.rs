//! The sampling error of a job's events.
//!
//! To first order, every statistic changes by a sum over the events of their rate times a function of their loss, the
//! statistic's influence function. The events of one track are independent draws, so such a sum has the variance of a
//! stratified sample. The tracks themselves count as given: the length of the historical record is no source of error.
//!
//! A job without perturbed copies has only the tracks as its sample. Each track then counts as one draw of a Poisson
//! process, so the error is that of the record. Without it, more simulated years would narrow an interval down to the
//! loss of a single historical storm.
//!
//! Source: R. S. Woodruff, "Confidence intervals for medians and other position measures", JASA 47 (1952) 635.

use super::spec::Spec;
use crate::exact_sum::total;
use alloc::vec::Vec;

/// The loss of every event of a job, ordered by track and then by perturbed copy. Their spread gives the sampling error
/// of the job's statistics.
#[derive(Clone, Copy, Debug)]
pub struct Ensemble<'a> {
    pub spec: &'a Spec,
    pub losses: &'a [f64],
}

impl Ensemble<'_> {
    /// Returns each event's loss and annual rate.
    pub fn events(&self) -> impl Iterator<Item = (f64, f64)> {
        let cells_per_track = self.spec.cells_per_track() as usize;
        self.losses.iter().enumerate().map(move |(cell, loss)| (*loss, self.spec.cell_rate(cell / cells_per_track)))
    }

    /// Returns the standard error of `Σ rate · influence(loss)`. An event without a loss has no influence.
    ///
    /// The error is `√Σ λ² s² / n`, where each track has the annual rate λ, and its n events have the variance s².
    pub fn standard_error(&self, influence: impl Fn(f64) -> f64) -> f64 {
        let n = self.spec.cells_per_track() as usize;
        let mut draws = Vec::with_capacity(n);
        let squares = self.losses.chunks(n).enumerate().map(|(track, losses)| {
            draws.clear();
            draws.extend(losses.iter().map(|loss| if *loss > 0.0 { influence(*loss) } else { 0.0 }));
            let lambda = self.spec.cell_rate(track) * n as f64;
            lambda * lambda * variance(&draws) / n as f64
        });
        libm::sqrt(total(squares))
    }
}

/// Returns the sample variance. That is undefined for a single draw, so the square of the draw is returned instead,
/// which is the variance of its contribution to a Poisson sum.
fn variance(draws: &[f64]) -> f64 {
    if let [draw] = draws {
        return draw * draw;
    }
    // Most tracks of a catalogue miss the exposure, and exact sums are slow.
    if draws.iter().all(|draw| *draw == 0.0) {
        return 0.0;
    }
    let n = draws.len() as f64;
    let mean = total(draws.iter().copied()) / n;
    total(draws.iter().map(|draw| (draw - mean) * (draw - mean))) / (n - 1.0)
}
