//! Computes a storm's footprint, which is its peak wind at each insured location, and the losses that follow from it.
//!
//! The locations are grouped into the leaves of a k-d tree. A wind field is evaluated on a leaf only if its upper bound
//! there could raise a peak. Skipping the other wind fields changes no result, because peaks are maxima and losses are
//! summed exactly.

use super::geo::radians;
use super::portfolio::{Lanes, Portfolio, Subtree};
use super::resample::between;
use super::wind::Storm;
use crate::host::Stop;
use crate::math::Simd;
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::cat_model::elt::Row;
use forge_adapters::cat_model::exposure::LEAF_POINTS;
use forge_adapters::cat_model::formats::Hazard;
use forge_adapters::cat_model::geo::{DEGREE_KM, wrapped};
use forge_adapters::cat_model::terms::gross;
use forge_adapters::cat_model::tracks::Node;
use forge_adapters::cat_model::wind::{REACH_KM, steps_in_hour, travelled};
use forge_adapters::exact_sum::Sum;

/// The number of wind fields (one for each time step of a storm) that are collected before they are applied to the
/// portfolio. It limits the memory that they take.
const BATCH_STORMS: usize = 1024;
/// The amount of work between two progress reports, which takes a few milliseconds. One unit is a point of a storm's
/// track, or a wind field that is tested against a leaf of the portfolio's k-d tree.
const PROGRESS_INTERVAL: usize = 16_384;

type Progress<'a> = &'a mut dyn FnMut() -> Result<(), Stop>;

/// Accumulates a storm's peak wind at each exposed point, from which its losses follow.
#[derive(Debug)]
pub struct Footprint<'a> {
    simd: Simd,
    portfolio: &'a Portfolio,
    hazard: &'a Hazard,
    /// The weakest wind that counts as hitting a location, in m/s.
    least: f64,
    /// The peak wind at the points of each leaf, in m/s. Peaks below `least` may be underestimated.
    peaks: Vec<Lanes>,
    is_touched: Vec<bool>,
    touched: Vec<usize>,
    /// The wind fields that can reach each subtree on the path that the search of the k-d tree is currently descending,
    /// as a stack. Each entry is (upper bound on the wind in the subtree, index of the wind field).
    candidates: Vec<(f64, usize)>,
    work: usize,
}

impl<'a> Footprint<'a> {
    /// Returns a footprint with no wind at any point.
    pub fn new(simd: Simd, portfolio: &'a Portfolio, hazard: &'a Hazard) -> Footprint<'a> {
        // `from_bits(1)` is the smallest positive number, so a point without wind never counts as hit.
        let least = hazard.threshold.max(f64::from_bits(1));
        let leaves = portfolio.leaves.len();
        let peaks = vec![[0.0; LEAF_POINTS]; leaves];
        let is_touched = vec![false; leaves];
        Footprint { simd, portfolio, hazard, least, peaks, is_touched, touched: vec![], candidates: vec![], work: 0 }
    }

    /// Updates the peak winds with a storm that moves along the track points in `nodes`. The wind field is evaluated at
    /// every track point except the first, where the storm's velocity is unknown. Unless the job sets a fixed time
    /// step, it is also evaluated at steps between the points.
    ///
    /// # Errors
    /// Any error that `progress` returns.
    pub fn add_track(&mut self, nodes: &[Node], progress: Progress<'_>) -> Result<(), Stop> {
        let mut storms = Vec::new();
        for pair in nodes.windows(2) {
            let from = &pair[0];
            let to = &pair[1];
            if !self.passes_near(from, to) {
                continue;
            }
            // A track with a fixed time step is not subdivided any further.
            let steps = if self.hazard.dt_h.is_none() { steps_in_hour(travelled(from, to).1) } else { 1.0 };
            let mut before = *from;
            for step in 1..=steps as u32 {
                let node = between(from, to, f64::from(step) / steps, to.dt_h / steps);
                storms.push(Storm::new(self.simd, self.hazard.wind, &before, &node));
                before = node;
            }
            if storms.len() >= BATCH_STORMS {
                self.add_storms(&storms, progress)?;
                storms.clear();
            }
        }
        self.add_storms(&storms, progress)?;
        self.count_work(nodes.len(), progress)
    }

    /// Whether the storm's wind may reach any location of the portfolio while the storm moves from `from` to `to`.
    fn passes_near(&self, from: &Node, to: &Node) -> bool {
        let length_km = DEGREE_KM * ((to.lat - from.lat).abs() + wrapped(to.lon - from.lon).abs());
        // East-west distances scale with the cosine of the latitude. Use a lower bound on it for the whole track
        // segment (cos x ≥ 1 − x²/2), so that no distance is overestimated and no nearby point is missed.
        let lat = radians(from.lat.abs().max(to.lat.abs()));
        let cos_lat = (1.0 - 0.5 * lat * lat).max(0.0);
        self.portfolio
            .any(&self.portfolio.root(), &|area| area.distance_km(to.lat, to.lon, cos_lat) <= REACH_KM + length_km)
    }

    /// Adds `work` to a counter, and calls `progress` each time that the counter reaches [`PROGRESS_INTERVAL`].
    fn count_work(&mut self, work: usize, progress: Progress<'_>) -> Result<(), Stop> {
        self.work += work;
        if self.work >= PROGRESS_INTERVAL {
            self.work = 0;
            progress()?;
        }
        Ok(())
    }

    /// Updates the peak winds of the whole portfolio with these wind fields.
    fn add_storms(&mut self, storms: &[Storm], progress: Progress<'_>) -> Result<(), Stop> {
        self.candidates.clear();
        self.candidates.extend((0..storms.len()).map(|index| (0.0, index)));
        self.descend(&self.portfolio.root(), storms, 0, progress)
    }

    /// Updates the peak winds in a subtree. `self.candidates[first..]` lists the wind fields that may reach it. Those
    /// that are too weak everywhere in its bounding box are not passed on to its children.
    fn descend(&mut self, tree: &Subtree, storms: &[Storm], first: usize, progress: Progress<'_>) -> Result<(), Stop> {
        let area = self.portfolio.area(tree);

        // `candidates` is a stack: push the fields that are strong enough here, and pop them before returning.
        let own_start = self.candidates.len();
        for position in first..own_start {
            let (_, index) = self.candidates[position];
            let bound = storms[index].bound(area);
            if bound >= self.least {
                self.candidates.push((bound, index));
            }
        }
        if self.candidates.len() == own_start {
            return Ok(());
        }
        match tree.halves() {
            Some(halves) => halves.iter().try_for_each(|half| self.descend(half, storms, own_start, progress))?,
            None => {
                self.apply(tree.leaves.start, storms, own_start);
                self.count_work(self.candidates.len() - own_start, progress)?;
            }
        }
        self.candidates.truncate(own_start);
        Ok(())
    }

    /// Updates the peak winds of a leaf with the wind fields in `self.candidates[first..]`. It starts with the field
    /// that has the highest upper bound and works outwards in time, so that the peaks rise early and weaker fields can
    /// be skipped.
    fn apply(&mut self, leaf: usize, storms: &[Storm], first: usize) {
        if !self.is_touched[leaf] {
            self.is_touched[leaf] = true;
            self.touched.push(leaf);
        }
        let candidates = &self.candidates[first..];
        let peaks = &mut self.peaks[leaf];
        let bound_of = |position: usize| candidates[position].0;
        let best =
            (0..candidates.len()).fold(0, |best, next| if bound_of(next) > bound_of(best) { next } else { best });
        let mut later = candidates[best..].iter();
        let mut earlier = candidates[..best].iter().rev();
        let mut lowest_peak = 0.0;
        for _ in 0..later.len().max(earlier.len()) {
            for (bound, index) in [later.next(), earlier.next()].into_iter().flatten() {
                if *bound > lowest_peak {
                    lowest_peak = storms[*index].raise(self.simd, &self.portfolio.leaves[leaf], peaks);
                }
            }
        }
    }

    /// Returns the storm's losses as a row of the event loss table, and clears the footprint for the next storm. The
    /// row's `track` and `member` are left at 0 for the caller to set. Calls `on_loss` with the group and the gross and
    /// ground-up loss of each damaged point.
    pub fn take_losses(&mut self, mut on_loss: impl FnMut(u32, [f64; 2])) -> Row {
        let mut row = Row { track: 0, member: 0, loss: 0.0, ground_up: 0.0, max_wind: 0.0, points_hit: 0 };
        if self.touched.is_empty() {
            return row;
        }
        let mut ground_up = Sum::default();
        let mut insured = Sum::default();
        let steps = &self.portfolio.steps;
        for leaf_index in self.touched.drain(..) {
            let leaf = &self.portfolio.leaves[leaf_index];
            let peaks = core::mem::take(&mut self.peaks[leaf_index]);
            self.is_touched[leaf_index] = false;
            for (lane, wind) in peaks.into_iter().enumerate().take(leaf.count).filter(|(_, wind)| *wind >= self.least) {
                row.points_hit += 1;
                row.max_wind = row.max_wind.max(wind);
                let ratio = self.hazard.curves[usize::from(leaf.curve[lane])].ratio(wind);
                let damage = leaf.value[lane] * ratio;
                if damage > 0.0 {
                    ground_up.add(damage);
                    let loss = match &steps[leaf.steps[lane] as usize..leaf.steps[lane + 1] as usize] {
                        // This point has no policy terms, so it is insured in full.
                        [] => damage,
                        // The insured loss is a sum over the policy's coverages, which rounding can push above the
                        // total damage, so it is capped at the damage.
                        terms => gross(terms, ratio).max(0.0).min(damage),
                    };
                    // If no point has policy terms, the ground-up total serves as the insured loss below.
                    if !steps.is_empty() {
                        insured.add(loss);
                    }
                    on_loss(leaf.group[lane], [loss, damage]);
                }
            }
        }
        row.ground_up = ground_up.rounded();
        row.loss = if steps.is_empty() { row.ground_up } else { insured.rounded() };
        row
    }
}
