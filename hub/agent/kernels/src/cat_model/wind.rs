//! Surface wind fields: a vortex with one of four radial profiles, plus the storm's translation.
//!
//! Sources: G. Holland, MWR 108 (1980) 1212; MWR 136 (2008) 3432, eq. 11; G. Holland et al., MWR 138 (2010) 4393;
//! K. Emanuel and R. Rotunno, JAS 68 (2011) 2236, eq. 36 without its last term.

use super::geo;
use super::portfolio::{Area, Lanes, Leaf};
use crate::math::{Simd, exp, ln, ln_positive, sin_cos_turns, sqrt};
use forge_adapters::cat_model::geo::DEGREE_KM;
use forge_adapters::cat_model::spec::Wind;
use forge_adapters::cat_model::tracks::Node;
use forge_adapters::cat_model::wind::{B_1980, B_2008, KNOT_MS, NAUTICAL_KM, OMEGA, REACH_KM, RHO, TRANSLATION_MS_MAX};

/// Points closer to the eye than this have no wind.
const EYE_KM: f64 = 0.001;
/// Ratio of surface wind to gradient wind.
const SURFACE: f64 = 0.9;
/// Constants of Holland's 2010 wind profile: the wind speed at a distance of [`REACH_KM`], in m/s, followed by the
/// profile's exponent in the storm's core and its smallest exponent.
const PERIPHERY_MS: f64 = 17.0;
const EXPONENT_CORE: f64 = 0.5;
const EXPONENT_MIN: f64 = 0.4;
/// The lower bound on a storm's pressure deficit, in hPa. It avoids division by zero and subnormal products.
const DROP_MIN: f64 = 1e-60;
/// The number of concentric rings of equal width around a storm's eye. An upper bound on the wind is precomputed for
/// each ring.
const RINGS: usize = 64;
const RING_KM: f64 = REACH_KM / RINGS as f64;
/// The inner radius of each ring.
const RING_STARTS: [f64; RINGS] = {
    let mut starts = [EYE_KM; RINGS];
    let mut ring = 1;
    while ring < RINGS {
        starts[ring] = ring as f64 * RING_KM;
        ring += 1;
    }
    starts
};

/// The wind field of a storm at one point of its track.
#[derive(Clone, Debug)]
pub struct Storm {
    wind: Wind,
    lat: f64,
    lon: f64,
    cos_lat: f64,
    /// 1 for counterclockwise rotation, -1 for clockwise.
    turn: f64,
    /// East and north translation velocity, in m/s.
    translation: (f64, f64),
    speed: f64,
    /// Radius of maximum wind.
    radius_km: f64,
    b: f64,
    /// Central pressure deficit.
    drop_pa: f64,
    coriolis: f64,
    /// Maximum rotational wind in m/s, for the profiles that scale with it.
    vmax: f64,
    /// The exponent of Holland's 2010 wind profile at a distance of [`REACH_KM`] from the eye.
    exponent: f64,
    /// For each concentric ring around the eye, an upper bound on the wind in that ring and farther out.
    bounds: [f64; RINGS],
}

/// Calls `$body` with `$wind` as a constant, so that each model gets its own loop without branches.
macro_rules! specialized {
    ($storm:expr, $simd:expr, $wind:ident => $body:expr) => {
        specialized!($storm, $simd, $wind => $body; H08, H80, H10, ER11)
    };
    ($storm:expr, $simd:expr, $wind:ident => $body:expr; $($model:ident),*) => {
        match $storm.wind {
            $(Wind::$model => $simd.run(#[inline(always)] || { let $wind = Wind::$model; $body }),)*
        }
    };
}

/// Like `f64::min`, but a single instruction. Returns `b` if `a` is NaN.
#[inline(always)]
fn lesser(a: f64, b: f64) -> f64 {
    if a < b { a } else { b }
}

/// Like `f64::max`, but a single instruction. Returns `b` if `a` is NaN.
#[inline(always)]
fn greater(a: f64, b: f64) -> f64 {
    if a > b { a } else { b }
}

impl Storm {
    /// Returns the wind field at `node`. The storm's velocity is derived from the previous node, `before`.
    pub fn new(simd: Simd, wind: Wind, before: &Node, node: &Node) -> Storm {
        let (east, north) = geo::offset_km((before.lat, before.lon), (node.lat, node.lon));
        let to_ms = 1000.0 / 3600.0 / node.dt_h;
        let mut east = east * to_ms;
        let mut north = north * to_ms;
        let mut speed = sqrt(east * east + north * north);
        if speed > TRANSLATION_MS_MAX {
            let fraction = TRANSLATION_MS_MAX / speed;
            east *= fraction;
            north *= fraction;
            speed = TRANSLATION_MS_MAX;
        }
        let drop_hpa = (node.penv - node.pcen).max(DROP_MIN);
        let (sin_lat, cos_lat) = sin_cos_turns(node.lat.abs() / 360.0);
        let mut storm = Storm {
            wind,
            lat: node.lat,
            lon: node.lon,
            cos_lat,
            turn: if node.lat < 0.0 { -1.0 } else { 1.0 },
            translation: (east, north),
            speed,
            radius_km: node.rmax_nm * NAUTICAL_KM,
            b: 0.0,
            drop_pa: drop_hpa * 100.0,
            coriolis: 2.0 * OMEGA * sin_lat,
            vmax: 0.0,
            exponent: 0.0,
            bounds: [0.0; RINGS],
        };
        storm.b = match wind {
            Wind::H80 => storm.b_1980(node.vmax_kn * KNOT_MS),
            Wind::ER11 => 0.0,
            Wind::H08 | Wind::H10 => b_2008(drop_hpa, (node.pcen - before.pcen) / node.dt_h, node.lat.abs(), speed),
        };
        if wind == Wind::ER11 {
            storm.vmax = node.vmax_kn * KNOT_MS;
        }
        if wind == Wind::H10 {
            storm.vmax = sqrt(storm.b / (RHO * core::f64::consts::E) * storm.drop_pa);
            let exponent = ln(PERIPHERY_MS / storm.vmax) / storm.ln_profile_2010(storm.radius_km / REACH_KM);
            // The exponent is not finite if the radius equals `REACH_KM` or there is no wind.
            storm.exponent = if exponent.is_finite() { exponent } else { EXPONENT_CORE };
        }

        // Tabulate an upper bound on the wind from each ring around the eye outwards.
        let mut bounds = [0.0; RINGS];
        specialized!(storm, simd, wind => {
            for (bound, r_km) in bounds.iter_mut().zip(&RING_STARTS) {
                *bound = storm.bound_beyond(wind, *r_km);
            }
        });
        Storm { bounds, ..storm }
    }

    /// Returns the 1980 Holland B parameter for a maximum surface wind of `vmax` m/s.
    fn b_1980(&self, vmax: f64) -> f64 {
        let gradient_wind = (vmax - self.speed).max(0.0) / SURFACE;
        (gradient_wind * gradient_wind * core::f64::consts::E * RHO / self.drop_pa).clamp(B_1980.0, B_1980.1)
    }

    /// Returns an upper bound on the wind in an area, in m/s.
    #[inline]
    pub fn bound(&self, area: &Area) -> f64 {
        let r_km = area.distance_km(self.lat, self.lon, self.cos_lat);
        if r_km <= REACH_KM { self.bounds[((r_km * (1.0 / RING_KM)) as usize).min(RINGS - 1)] } else { 0.0 }
    }

    /// Updates the peak wind at each point of a leaf with this storm's wind, and returns the lowest of the peaks.
    pub fn raise(&self, simd: Simd, leaf: &Leaf, peaks: &mut Lanes) -> f64 {
        specialized!(self, simd, wind => {
            let mut winds = *peaks;
            for ((peak, lat), lon) in winds.iter_mut().zip(&leaf.lat).zip(&leaf.lon) {
                *peak = greater(self.at(wind, *lat, *lon), *peak);
            }
            *peaks = winds;
            // Find the lowest peak by comparing bit patterns as integers, which vectorizes where `f64::min` does not.
            // That is valid because non-negative floats are ordered like their bits.
            f64::from_bits(winds.iter().fold(u64::MAX, |lowest, peak| lowest.min(peak.to_bits())))
        })
    }

    /// Returns the wind speed at a position, in m/s.
    #[inline(always)]
    fn at(&self, wind: Wind, lat: f64, lon: f64) -> f64 {
        let east = lon - self.lon;

        // Wrap the difference in longitude into [-180, 180).
        let east = east + if east >= 180.0 { -360.0 } else { 0.0 } + if east < -180.0 { 360.0 } else { 0.0 };
        let dx = DEGREE_KM * east * self.cos_lat;
        let dy = DEGREE_KM * (lat - self.lat);
        let distance = sqrt(dx * dx + dy * dy);
        let r_km = lesser(greater(distance, EYE_KM), REACH_KM);
        let inverse_r = 1.0 / r_km;
        let ratio = self.radius_km * inverse_r;
        let translation_share = lesser(ratio, 1.0);
        let rotation = match wind {
            Wind::H08 => self.holland(ratio, r_km) - self.speed * translation_share,
            Wind::H80 => SURFACE * self.holland(ratio, r_km),
            Wind::H10 => self.holland_2010(ratio, self.exponent_2010(r_km)) - self.speed * translation_share,
            Wind::ER11 => self.emanuel(r_km),
        };
        // The rotational wind blows at right angles to the offset (dx, dy) from the eye. Adding the storm's own motion
        // gives the east and north components, `u` and `v`.
        let scale = rotation * inverse_r * self.turn;
        let (motion_east, motion_north) = self.translation;
        let u = motion_east * translation_share - scale * dy;
        let v = motion_north * translation_share + scale * dx;
        let speed = sqrt(u * u + v * v);
        // The distance was clamped if the position is in the eye or out of reach, where there is no wind.
        if distance == r_km { speed } else { 0.0 }
    }

    /// Returns an upper bound on the wind at `r_km` and beyond.
    ///
    /// Every profile peaks at the radius of maximum wind, the Coriolis term lowers the wind more the farther out it is,
    /// and the translation adds at most its own speed.
    #[inline(always)]
    fn bound_beyond(&self, wind: Wind, r_km: f64) -> f64 {
        let near = lesser(self.radius_km / r_km, 1.0);
        let translation = self.speed * near;
        let bound = match wind {
            Wind::H08 => greater(self.holland(near, r_km), 2.0 * translation),
            Wind::H80 => SURFACE * self.holland(near, r_km) + translation,
            Wind::H10 => {
                let exponent = lesser(self.exponent_2010(r_km), self.exponent_2010(REACH_KM));
                greater(self.holland_2010(near, exponent), 2.0 * translation)
            }
            Wind::ER11 => self.emanuel(greater(r_km, self.radius_km)) + translation,
        };
        // Add a small margin, so that rounding errors cannot put the bound below a wind speed that `at` computes.
        bound * (1.0 + 1e-9) + 1e-9
    }

    /// Returns the gradient wind of Holland's 1980 profile at `r_km` from the eye, in m/s. Here and in the functions
    /// below, `ratio` is the radius of maximum wind divided by the distance from the eye.
    #[inline(always)]
    fn holland(&self, ratio: f64, r_km: f64) -> f64 {
        let q = exp(self.b * ln_positive(ratio));
        // This is r·f/2, with r in metres.
        let coriolis_term = r_km * (500.0 * self.coriolis);
        sqrt(self.b / RHO * self.drop_pa * q * exp(-q) + coriolis_term * coriolis_term) - coriolis_term
    }

    /// Returns the rotational wind of the Emanuel and Rotunno profile, in m/s.
    #[inline(always)]
    fn emanuel(&self, r_km: f64) -> f64 {
        let r = r_km * 1000.0;
        let radius = self.radius_km * 1000.0;
        let momentum = self.vmax * radius + 0.5 * self.coriolis * (radius * radius);
        2.0 * r * momentum / (radius * radius + r * r)
    }

    /// Returns the logarithm of the term that Holland's 2010 wind profile raises to a power. Its largest value is 0, at
    /// the radius of maximum wind.
    #[inline(always)]
    fn ln_profile_2010(&self, ratio: f64) -> f64 {
        let ln_q = self.b * ln_positive(ratio);
        ln_q + (1.0 - exp(ln_q))
    }

    /// Returns the exponent of the 2010 profile: constant up to the radius of maximum wind, and linear beyond it.
    #[inline(always)]
    fn exponent_2010(&self, r_km: f64) -> f64 {
        let change = (r_km - self.radius_km) * ((self.exponent - EXPONENT_CORE) / (REACH_KM - self.radius_km));
        greater(EXPONENT_CORE + if r_km > self.radius_km { change } else { 0.0 }, EXPONENT_MIN)
    }

    #[inline(always)]
    fn holland_2010(&self, ratio: f64, exponent: f64) -> f64 {
        self.vmax * exp(exponent * lesser(self.ln_profile_2010(ratio), 0.0))
    }
}

/// Returns the 2008 Holland B parameter. The arguments are in hPa, hPa/h, degrees and m/s.
fn b_2008(drop: f64, change: f64, lat: f64, speed: f64) -> f64 {
    let x = 0.6 * (1.0 - drop / 215.0);
    let moved = 0.15 * core_math::pow(speed, x);
    (-4.4e-5 * drop * drop + 0.01 * drop + 0.03 * change - 0.014 * lat + moved + 1.0).clamp(B_2008.0, B_2008.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_wind_exceeds_the_bound_of_its_ring() {
        let mut state = 1u64;
        let mut uniform = |low: f64, high: f64| {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            low + (high - low) * (state >> 11) as f64 / (1u64 << 53) as f64
        };
        for wind in [Wind::H08, Wind::H80, Wind::H10, Wind::ER11].repeat(300) {
            let lat = uniform(-70.0, 70.0);
            let pcen = uniform(880.0, 1010.0);
            let rmax_nm = exp(uniform(0.0, 5.5));
            let node = Node { dt_h: 1.0, lat, lon: 0.0, vmax_kn: uniform(0.0, 180.0), pcen, penv: 1010.0, rmax_nm };
            let before = Node { lat: lat + uniform(-0.5, 0.5), lon: uniform(-0.5, 0.5), ..node };
            let storm = Storm::new(Simd::detect(), wind, &before, &node);
            for _ in 0..200 {
                let r_km = uniform(2.0 * EYE_KM, REACH_KM);
                let (sin, cos) = sin_cos_turns(uniform(0.0, 1.0));
                let found = storm.at(wind, lat + r_km * sin / DEGREE_KM, r_km * cos / DEGREE_KM / storm.cos_lat);
                let bounds = &storm.bounds[..=(r_km / RING_KM) as usize];
                assert!(found > 0.0 && bounds.iter().all(|bound| found <= *bound), "{found} at {r_km} km of {storm:?}");
            }
        }
    }
}
