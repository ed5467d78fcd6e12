//! The portfolio of insured locations (the exposure), arranged as a k-d tree whose leaves hold their points in arrays,
//! ready for SIMD.

use super::unreadable;
use crate::host::{Host, Stop};
use crate::math::sqrt;
use alloc::vec::Vec;
use core::ops::Range;
use forge_adapters::cat_model::elt::pieces;
use forge_adapters::cat_model::exposure::{LEAF_POINTS, POINTS_MAX, Point, split};
use forge_adapters::cat_model::formats::{ExposureBlob, POINT_BYTES};
use forge_adapters::cat_model::geo::DEGREE_KM;
use forge_adapters::cat_model::terms::{STEP_BYTES, STEPS_MAX, Step};
use forge_adapters::exact_sum::Sum;

/// An array with one number for each location in a leaf of the portfolio's k-d tree.
pub type Lanes = [f64; LEAF_POINTS];

/// A leaf of the portfolio's k-d tree: `count` insured locations that are close to each other. The unused entries of
/// `lat` and `lon` repeat the position of the first location.
#[derive(Clone, Debug)]
pub struct Leaf {
    pub lat: Lanes,
    pub lon: Lanes,
    pub value: Lanes,
    /// For each location, the index of its vulnerability curve, which converts wind speed to damage.
    pub curve: [u8; LEAF_POINTS],
    pub group: [u32; LEAF_POINTS],
    /// For each location, the index in [`Portfolio::steps`] at which its insurance terms start. They end where the
    /// terms of the next location start.
    pub steps: [u32; LEAF_POINTS + 1],
    pub count: usize,
}

/// The bounding box of a subtree, as its centre and half its size, in degrees.
#[derive(Clone, Copy, Debug, Default)]
pub struct Area {
    lat: f64,
    lon: f64,
    half_lat: f64,
    half_lon: f64,
}

impl Area {
    fn new([south, north, west, east]: [f64; 4]) -> Area {
        // The margin covers rounding, so that a distance is never overestimated.
        let half = |low: f64, high: f64| (high - low) / 2.0 + 1e-9;
        Area {
            lat: (south + north) / 2.0,
            lon: (west + east) / 2.0,
            half_lat: half(south, north),
            half_lon: half(west, east),
        }
    }

    /// Returns a lower bound on the distance from (`lat`, `lon`) to any point in this box. The Earth is treated as a
    /// plane in which east-west distances are scaled by `cos_lat`.
    #[inline]
    pub fn distance_km(&self, lat: f64, lon: f64, cos_lat: f64) -> f64 {
        let apart = (lon - self.lon).abs();
        let east = (apart.min(360.0 - apart) - self.half_lon).max(0.0) * cos_lat;
        let north = ((lat - self.lat).abs() - self.half_lat).max(0.0);
        DEGREE_KM * sqrt(east * east + north * north)
    }
}

/// A node of the portfolio's k-d tree, with the range of leaves below it.
#[derive(Clone, Debug)]
pub struct Subtree {
    /// The node's position in a pre-order traversal of the tree, which is also the index of its bounding box.
    index: usize,
    pub leaves: Range<usize>,
}

impl Subtree {
    /// Returns the two halves, or `None` for a leaf.
    pub fn halves(&self) -> Option<[Subtree; 2]> {
        if self.leaves.len() <= 1 {
            return None;
        }
        let left_leaves = split(self.leaves.len());
        let Range { start, end } = self.leaves.clone();
        // In pre-order, the second half follows this node and the `2 * left_leaves - 1` nodes of the first.
        let second = Subtree { index: self.index + 2 * left_leaves, leaves: start + left_leaves..end };
        Some([Subtree { index: self.index + 1, leaves: start..start + left_leaves }, second])
    }
}

/// The insured locations, arranged in a k-d tree. `steps` holds their insurance terms, as the steps of a calculation
/// that converts damage to insured loss.
#[derive(Debug)]
pub struct Portfolio {
    pub leaves: Vec<Leaf>,
    pub steps: Vec<Step>,
    areas: Vec<Area>,
}

impl Portfolio {
    /// Loads a parsed exposure from its blob, for a model with this many vulnerability curves and groups.
    ///
    /// # Errors
    /// Fails if the host does, or with `blob_unreadable` if the blob does not match its description.
    pub fn read(exposure: &ExposureBlob, curves: usize, groups: u32, host: &mut dyn Host) -> Result<Portfolio, Stop> {
        let points = exposure.points as usize;
        let step_count = exposure.steps as usize;
        let is_small = (1..=POINTS_MAX).contains(&points) && step_count <= STEPS_MAX;
        if !is_small || host.blobs().bytes(&exposure.blob)? != exposure.bytes() {
            return Err(unreadable("the points"));
        }
        let mut leaves = Vec::with_capacity(points.div_ceil(LEAF_POINTS));
        let mut total = Sum::default();
        let mut steps_end = 0;
        for piece in pieces::<POINT_BYTES>(host.blobs(), exposure.blob, points as u64) {
            for point in piece?.iter().map(Point::decode) {
                let Point { lat, lon, value, steps, curve, group } = point;
                let is_valid = lat.abs() <= 90.0 && lon.abs() <= 180.0 && value.is_finite() && value >= 0.0;
                if !is_valid || usize::from(curve) >= curves || group >= groups {
                    return Err(unreadable("the points"));
                }
                if leaves.last().is_none_or(|leaf: &Leaf| leaf.count == LEAF_POINTS) {
                    // Fill the new leaf with copies of this point whose value is 0, so that unused lanes do not widen
                    // the leaf's bounding box.
                    let [lat, lon, value] = [lat, lon, 0.0].map(|number| [number; LEAF_POINTS]);
                    let steps = [steps_end; LEAF_POINTS + 1];
                    leaves.push(Leaf {
                        lat,
                        lon,
                        value,
                        curve: [0; LEAF_POINTS],
                        group: [0; LEAF_POINTS],
                        steps,
                        count: 0,
                    });
                }
                let leaf = leaves.last_mut().expect("a leaf was added");
                leaf.lat[leaf.count] = lat;
                leaf.lon[leaf.count] = lon;
                leaf.value[leaf.count] = value;
                leaf.curve[leaf.count] = curve;
                leaf.group[leaf.count] = group;
                leaf.count += 1;
                steps_end += u32::from(steps);
                leaf.steps[leaf.count] = steps_end;
                total.add(value);
            }
        }
        // The hub checks losses against `total_value`, which another agent may have computed, so verify it first.
        if steps_end != exposure.steps || total.rounded() != exposure.total_value {
            return Err(unreadable("the points"));
        }
        let mut steps = Vec::with_capacity(step_count);
        let mut piece = Vec::new();
        while steps.len() < step_count {
            // This only checks for cancellation.
            host.progress(0, 1)?;
            piece.resize((step_count - steps.len()).min(8192), [0; STEP_BYTES]);
            let offset = exposure.steps_start() + (steps.len() * STEP_BYTES) as u64;
            host.read(&exposure.blob, offset, piece.as_flattened_mut())?;
            steps.extend(piece.iter().map(Step::decode));
        }
        let mut portfolio = Portfolio { areas: alloc::vec![Area::default(); 2 * leaves.len() - 1], leaves, steps };
        portfolio.measure(&portfolio.root());
        Ok(portfolio)
    }

    /// Computes and stores the bounding box of every node in a subtree. Returns the south, north, west and east edges
    /// of the whole subtree.
    fn measure(&mut self, tree: &Subtree) -> [f64; 4] {
        let join = |a: [f64; 4], b: [f64; 4]| [a[0].min(b[0]), a[1].max(b[1]), a[2].min(b[2]), a[3].max(b[3])];
        let edges = match tree.halves() {
            Some([first, second]) => join(self.measure(&first), self.measure(&second)),
            None => {
                let Leaf { lat, lon, .. } = &self.leaves[tree.leaves.start];
                let points = lat.iter().zip(lon).map(|(lat, lon)| [*lat, *lat, *lon, *lon]);
                points.reduce(join).expect("a leaf has lanes")
            }
        };
        self.areas[tree.index] = Area::new(edges);
        edges
    }

    /// Returns the subtree that contains all leaves.
    pub fn root(&self) -> Subtree {
        Subtree { index: 0, leaves: 0..self.leaves.len() }
    }

    /// Returns the bounding box of a subtree.
    pub fn area(&self, tree: &Subtree) -> &Area {
        &self.areas[tree.index]
    }

    /// Whether `tree` has a leaf such that `is_near` is true for the leaf's bounding box and for the boxes of all its
    /// ancestors in `tree`.
    pub fn any(&self, tree: &Subtree, is_near: &impl Fn(&Area) -> bool) -> bool {
        is_near(self.area(tree)) && tree.halves().is_none_or(|halves| halves.iter().any(|half| self.any(half, is_near)))
    }
}
