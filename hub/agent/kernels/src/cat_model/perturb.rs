//! Generates synthetic tracks by a directed random walk along the original track.
//!
//! The first node is shifted. Each step's heading then changes by a running sum of small random turns, and its length
//! by a random factor.
//!
//! Node `i` uses the Philox block at position `2⁴⁰·track + 2²⁰·member + i`. The two uniforms of node 0 are the east and
//! north shifts. The two normals of any other node perturb the direction and the speed of the step to it.

use super::geo;
use crate::random::{Generator, normals};
use alloc::vec::Vec;
use forge_adapters::cat_model::formats::Perturb;
use forge_adapters::cat_model::geo::wrapped;
use forge_adapters::cat_model::spec::MEMBERS_MAX;
use forge_adapters::cat_model::tracks::{Node, TRACK_NODES_MAX, TRACKS_MAX};

// The track, member and node numbers must fit in their bit fields of the random generator's 64-bit counter, or two
// nodes would get the same random numbers. The top bit is reserved for simulating years.
const _: () = assert!(TRACKS_MAX <= 1 << 23 && MEMBERS_MAX < 1 << 20 && TRACK_NODES_MAX <= 1 << 20);

/// A perturbed track ends where it would get farther from the equator than this latitude, in degrees.
pub const LAT_MAX: f64 = 70.0;

/// Autocorrelated uniform variates, from an AR(1) Gaussian process.
#[derive(Default)]
struct CorrelatedUniforms {
    last: Option<f64>,
}

impl CorrelatedUniforms {
    /// Returns the next variate, given a `fresh` standard normal. Its correlation with the previous one is `rho`.
    fn uniform(&mut self, fresh: f64, rho: f64) -> f64 {
        let z = self.last.map_or(fresh, |last| rho * last + libm::sqrt(1.0 - rho * rho) * fresh);
        self.last = Some(z);
        // Standard normal CDF.
        0.5 * core_math::erfc(-z * core::f64::consts::FRAC_1_SQRT_2)
    }
}

/// One segment of the original storm track: the track point at which it ends, and its direction and length.
#[derive(Debug)]
struct Leg {
    to: Node,
    bearing: f64,
    arc: f64,
    /// The correlations of this step's direction and speed perturbations with those of the previous step.
    correlations: [f64; 2],
}

/// An original storm track, prepared once for generating any number of randomly perturbed copies (ensemble members).
#[derive(Debug)]
pub struct Walk {
    perturb: Perturb,
    first: Option<Node>,
    legs: Vec<Leg>,
}

impl Walk {
    /// Prepares the random perturbation of the track with these nodes.
    pub fn new(nodes: &[Node], perturb: Perturb) -> Walk {
        let leg = |pair: &[Node]| {
            let from = (pair[0].lat, pair[0].lon);
            let to = (pair[1].lat, pair[1].lon);
            let correlations = [perturb.autocorr_ddirection, perturb.autocorr_dspeed]
                .map(|hourly| core_math::pow(hourly, pair[1].dt_h));
            Leg { to: pair[1], bearing: geo::bearing(from, to), arc: geo::arc(from, to), correlations }
        };
        Walk { perturb, first: nodes.first().copied(), legs: nodes.windows(2).map(leg).collect() }
    }

    /// Returns the track of one ensemble member, or no nodes if it starts beyond [`LAT_MAX`]. Only positions change.
    pub fn member(&self, generator: &Generator, track: u32, member: u32) -> Vec<Node> {
        // Each (track, member, node) has its own counter, so its random numbers do not depend on any other's.
        let uniforms = |node: u64| generator.uniforms(u64::from(track) << 40 | u64::from(member) << 20 | node);
        let mut moved = Vec::with_capacity(self.legs.len() + 1);
        let Some(first) = self.first else { return moved };
        let [east, north] = uniforms(0).map(|u| self.perturb.max_shift_ini * (2.0 * u - 1.0));
        let mut lat = first.lat + north;
        let mut lon = wrapped(first.lon + east);
        if lat.abs() > LAT_MAX {
            return moved;
        }
        moved.push(Node { lat, lon, ..first });

        let mut directions = CorrelatedUniforms::default();
        let mut speeds = CorrelatedUniforms::default();
        let mut heading_change = 0.0;
        for (Leg { to, bearing, arc, correlations: [direction_correlation, speed_correlation] }, node) in
            self.legs.iter().zip(1..)
        {
            let fresh = normals(uniforms(node));
            let turn = directions.uniform(fresh[0], *direction_correlation);
            let stretch = speeds.uniform(fresh[1], *speed_correlation);
            heading_change += to.dt_h * self.perturb.max_ddirection * (2.0 * turn - 1.0);
            let length_factor = 1.0 + self.perturb.max_dspeed_rel * (2.0 * stretch - 1.0);
            (lat, lon) = geo::destination((lat, lon), bearing + heading_change, arc * length_factor);
            if lat.abs() > LAT_MAX {
                break;
            }
            moved.push(Node { lat, lon, ..*to });
        }
        moved
    }
}
