//! Generates synthetic tracks by a directed random walk along the original track.
//!
//! The first node is shifted. Each step's heading then changes by a running sum of small random turns, and its length
//! by a random factor.
//!
//! Random numbers come from Philox with key `[seed, stream]` and counter `[1 + block, member, track, purpose]`. For
//! [`PURPOSE_START`], words 0 and 1 are the east and north shifts. For [`PURPOSE_DIRECTION`] and [`PURPOSE_SPEED`],
//! word `i - 1` perturbs the step to node `i`.

use super::geo;
use crate::monte_carlo::as241::normal;
use crate::monte_carlo::philox::{Key, Words};
use alloc::vec::Vec;
use forge_adapters::cat_model::formats::Perturb;
use forge_adapters::cat_model::geo::wrapped;
use forge_adapters::cat_model::tracks::Node;

/// Values of the counter's purpose word. `monte_carlo` uses 0 and 1.
pub const PURPOSE_START: u64 = 2;
pub const PURPOSE_DIRECTION: u64 = 3;
pub const PURPOSE_SPEED: u64 = 4;

/// Perturbed tracks are cut off poleward of this latitude.
pub const LAT_MAX: f64 = 70.0;

/// Autocorrelated uniform variates, from an AR(1) Gaussian process.
struct CorrelatedUniforms<'a> {
    words: Words<'a>,
    correlation_1h: f64,
    last: Option<f64>,
}

impl CorrelatedUniforms<'_> {
    /// Returns the next variate, `dt_h` hours after the previous one.
    fn uniform(&mut self, dt_h: f64) -> f64 {
        let fresh = normal(self.words.uniform());
        let z = match self.last {
            None => fresh,
            Some(last) => {
                let rho = core_math::pow(self.correlation_1h, dt_h);
                rho * last + libm::sqrt(1.0 - rho * rho) * fresh
            }
        };
        self.last = Some(z);
        // Standard normal CDF.
        0.5 * core_math::erfc(-z * core::f64::consts::FRAC_1_SQRT_2)
    }
}

/// Returns the track of one ensemble member, or no nodes if it starts beyond [`LAT_MAX`]. Only positions change.
pub fn member(nodes: &[Node], perturb: &Perturb, key: &Key, track: u32, member: u32) -> Vec<Node> {
    let words = |purpose| Words::new(key, [member.into(), track.into(), purpose]);
    let mut moved = Vec::with_capacity(nodes.len());
    let Some(first) = nodes.first() else { return moved };
    let mut start = words(PURPOSE_START);
    let mut shift = || perturb.max_shift_ini * (2.0 * start.uniform() - 1.0);
    let (east, north) = (shift(), shift());
    let mut position = (first.lat + north, wrapped(first.lon + east));
    if position.0.abs() > LAT_MAX {
        return moved;
    }
    moved.push(Node { lat: position.0, lon: position.1, ..*first });
    let chain = |purpose, correlation_1h| CorrelatedUniforms { words: words(purpose), correlation_1h, last: None };
    let mut directions = chain(PURPOSE_DIRECTION, perturb.autocorr_ddirection);
    let mut speeds = chain(PURPOSE_SPEED, perturb.autocorr_dspeed);
    let mut heading_change = 0.0;
    for pair in nodes.windows(2) {
        let (from, to) = ((pair[0].lat, pair[0].lon), (pair[1].lat, pair[1].lon));
        let dt_h = pair[1].dt_h;
        heading_change += dt_h * perturb.max_ddirection * (2.0 * directions.uniform(dt_h) - 1.0);
        let longer = 1.0 + perturb.max_dspeed_rel * (2.0 * speeds.uniform(dt_h) - 1.0);
        position = geo::destination(position, geo::bearing(from, to) + heading_change, geo::arc(from, to) * longer);
        if position.0.abs() > LAT_MAX {
            break;
        }
        moved.push(Node { lat: position.0, lon: position.1, ..pair[1] });
    }
    moved
}
