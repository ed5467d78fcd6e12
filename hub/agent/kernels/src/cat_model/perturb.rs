//! Generates synthetic tracks by a directed random walk along the original track.
//!
//! The first node is shifted. Each step's heading then changes by a running sum of small random turns, and its length
//! by a random factor.
//!
//! Random numbers come from Philox with key `[seed, stream]` and counter `[1 + block, member, track, purpose]`. For
//! [`PURPOSE_START`], words 0 and 1 are the east and north shifts. For [`PURPOSE_DIRECTION`] and [`PURPOSE_SPEED`],
//! word `i - 1` perturbs the step to node `i`.

use super::as241::normal;
use super::geo;
use super::philox::{Key, Words};
use alloc::vec::Vec;
use forge_adapters::cat_model::formats::Perturb;
use forge_adapters::cat_model::geo::wrapped;
use forge_adapters::cat_model::tracks::Node;

/// Values of the counter's purpose word.
pub const PURPOSE_START: u64 = 2;
pub const PURPOSE_DIRECTION: u64 = 3;
pub const PURPOSE_SPEED: u64 = 4;

/// Perturbed tracks are cut off poleward of this latitude.
pub const LAT_MAX: f64 = 70.0;

/// Autocorrelated uniform variates, from an AR(1) Gaussian process.
struct CorrelatedUniforms<'a> {
    words: Words<'a>,
    last: Option<f64>,
}

impl CorrelatedUniforms<'_> {
    /// Returns the next variate, whose correlation with the previous one is `rho`.
    fn uniform(&mut self, rho: f64) -> f64 {
        let fresh = normal(self.words.uniform());
        let z = self.last.map_or(fresh, |last| rho * last + libm::sqrt(1.0 - rho * rho) * fresh);
        self.last = Some(z);
        // Standard normal CDF.
        0.5 * core_math::erfc(-z * core::f64::consts::FRAC_1_SQRT_2)
    }
}

/// The step of the original track to one of its nodes.
#[derive(Debug)]
struct Leg {
    to: Node,
    bearing: f64,
    arc: f64,
    /// The correlation of its perturbations of direction and speed with those of the previous step.
    correlations: [f64; 2],
}

/// What all members of a track have in common.
#[derive(Debug)]
pub struct Walk {
    perturb: Perturb,
    first: Option<Node>,
    legs: Vec<Leg>,
}

impl Walk {
    pub fn new(nodes: &[Node], perturb: Perturb) -> Walk {
        let leg = |pair: &[Node]| {
            let (from, to) = ((pair[0].lat, pair[0].lon), (pair[1].lat, pair[1].lon));
            let correlations = [perturb.autocorr_ddirection, perturb.autocorr_dspeed]
                .map(|hourly| core_math::pow(hourly, pair[1].dt_h));
            Leg { to: pair[1], bearing: geo::bearing(from, to), arc: geo::arc(from, to), correlations }
        };
        Walk { perturb, first: nodes.first().copied(), legs: nodes.windows(2).map(leg).collect() }
    }

    /// Returns the track of one ensemble member, or no nodes if it starts beyond [`LAT_MAX`]. Only positions change.
    pub fn member(&self, key: &Key, track: u32, member: u32) -> Vec<Node> {
        let words = |purpose| Words::new(key, [member.into(), track.into(), purpose]);
        let mut moved = Vec::with_capacity(self.legs.len() + 1);
        let Some(first) = self.first else { return moved };
        let mut start = words(PURPOSE_START);
        let mut shift = || self.perturb.max_shift_ini * (2.0 * start.uniform() - 1.0);
        let (east, north) = (shift(), shift());
        let mut position = (first.lat + north, wrapped(first.lon + east));
        if position.0.abs() > LAT_MAX {
            return moved;
        }
        moved.push(Node { lat: position.0, lon: position.1, ..first });
        let chain = |purpose| CorrelatedUniforms { words: words(purpose), last: None };
        let (mut directions, mut speeds) = (chain(PURPOSE_DIRECTION), chain(PURPOSE_SPEED));
        let mut heading_change = 0.0;
        for Leg { to, bearing, arc, correlations: [direction, speed] } in &self.legs {
            heading_change += to.dt_h * self.perturb.max_ddirection * (2.0 * directions.uniform(*direction) - 1.0);
            let longer = 1.0 + self.perturb.max_dspeed_rel * (2.0 * speeds.uniform(*speed) - 1.0);
            position = geo::destination(position, bearing + heading_change, arc * longer);
            if position.0.abs() > LAT_MAX {
                break;
            }
            moved.push(Node { lat: position.0, lon: position.1, ..*to });
        }
        moved
    }
}
