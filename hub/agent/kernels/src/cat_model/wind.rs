//! Surface wind fields: a vortex with one of four radial profiles, plus the storm's translation.
//!
//! Sources: G. Holland, MWR 108 (1980) 1212; MWR 136 (2008) 3432, eq. 11; G. Holland et al., MWR 138 (2010) 4393;
//! K. Emanuel and R. Rotunno, JAS 68 (2011) 2236, eq. 36 without its last term.

use super::geo;
use alloc::vec::Vec;
use forge_adapters::cat_model::geo::wrapped;
use forge_adapters::cat_model::spec::Wind;
use forge_adapters::cat_model::tracks::Node;
use forge_adapters::cat_model::wind::{B_1980, B_2008, KNOT_MS, NAUTICAL_KM, OMEGA, REACH_KM, RHO, TRANSLATION_MS_MAX};

/// Points closer to the eye than this have no wind.
const EYE_KM: f64 = 0.001;
/// Ratio of surface wind to gradient wind.
const SURFACE: f64 = 0.9;
/// Peripheral wind of the 2010 profile at [`REACH_KM`], and the profile's core and minimum exponents.
const PERIPHERY_MS: f64 = 17.0;
const EXPONENT_CORE: f64 = 0.5;
const EXPONENT_MIN: f64 = 0.4;

/// The wind field of a storm at one node.
#[derive(Clone, Copy, Debug)]
pub struct Storm {
    wind: Wind,
    pub lat: f64,
    pub lon: f64,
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
    /// Exponent of the 2010 profile at [`REACH_KM`].
    exponent: f64,
}

/// Returns the wind field at every node except the first, which has no translation velocity.
pub fn storms(nodes: &[Node], wind: Wind) -> Vec<Storm> {
    nodes.windows(2).map(|pair| Storm::new(wind, &pair[0], &pair[1])).collect()
}

impl Storm {
    fn new(wind: Wind, before: &Node, node: &Node) -> Storm {
        let (east, north) = geo::offset_km((before.lat, before.lon), (node.lat, node.lon));
        let to_ms = 1000.0 / 3600.0 / node.dt_h;
        let (mut east, mut north) = (east * to_ms, north * to_ms);
        let mut speed = libm::sqrt(east * east + north * north);
        if speed > TRANSLATION_MS_MAX {
            let fraction = TRANSLATION_MS_MAX / speed;
            (east, north, speed) = (east * fraction, north * fraction, TRANSLATION_MS_MAX);
        }
        let drop_hpa = (node.penv - node.pcen).max(f64::MIN_POSITIVE);
        let sin_lat = core_math::sin(geo::radians(node.lat.abs()));
        let mut storm = Storm {
            wind,
            lat: node.lat,
            lon: node.lon,
            cos_lat: core_math::cos(geo::radians(node.lat)),
            turn: if node.lat < 0.0 { -1.0 } else { 1.0 },
            translation: (east, north),
            speed,
            radius_km: node.rmax_nm * NAUTICAL_KM,
            b: 0.0,
            drop_pa: drop_hpa * 100.0,
            coriolis: 2.0 * OMEGA * sin_lat,
            vmax: 0.0,
            exponent: 0.0,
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
            storm.vmax = libm::sqrt(storm.b / (RHO * core::f64::consts::E) * storm.drop_pa);
            let at_reach = storm.profile_2010(REACH_KM);
            let exponent = core_math::log(PERIPHERY_MS / storm.vmax) / core_math::log(at_reach);
            // Not finite if the radius equals `REACH_KM` or there is no wind.
            storm.exponent = if exponent.is_finite() { exponent } else { EXPONENT_CORE };
        }
        storm
    }

    fn b_1980(&self, vmax: f64) -> f64 {
        let above = (vmax - self.speed).max(0.0) / SURFACE;
        (above * above * core::f64::consts::E * RHO / self.drop_pa).clamp(B_1980.0, B_1980.1)
    }

    /// The base of the 2010 profile, which peaks at 1 at the radius of maximum wind.
    fn profile_2010(&self, r_km: f64) -> f64 {
        let q = core_math::pow(self.radius_km / r_km, self.b);
        q * core_math::exp(1.0 - q)
    }

    /// Returns the latitude band that the wind field covers.
    pub fn lat_range(&self) -> (f64, f64) {
        // Allow for rounding.
        let reach = REACH_KM / geo::DEGREE_KM + 0.01;
        (self.lat - reach, self.lat + reach)
    }

    /// Returns the wind speed at a position, in m/s.
    #[inline]
    pub fn at(&self, lat: f64, lon: f64) -> f64 {
        let dy = geo::DEGREE_KM * (lat - self.lat);
        if dy.abs() > REACH_KM {
            return 0.0;
        }
        let dx = geo::DEGREE_KM * wrapped(lon - self.lon) * self.cos_lat;
        if dx.abs() > REACH_KM {
            return 0.0;
        }
        let r_km = libm::sqrt(dx * dx + dy * dy);
        if !(EYE_KM..=REACH_KM).contains(&r_km) {
            return 0.0;
        }
        let near = (self.radius_km / r_km).min(1.0);
        let rotation = match self.wind {
            Wind::H08 => self.holland(r_km) - self.speed * near,
            Wind::H80 => SURFACE * self.holland(r_km),
            Wind::H10 => self.holland_2010(r_km) - self.speed * near,
            Wind::ER11 => self.emanuel(r_km),
        };
        // The rotational wind is tangential.
        let (east, north) = (-dy / r_km * self.turn, dx / r_km * self.turn);
        let (u, v) = (rotation * east + self.translation.0 * near, rotation * north + self.translation.1 * near);
        libm::sqrt(u * u + v * v)
    }

    /// Gradient wind of the 1980 profile.
    fn holland(&self, r_km: f64) -> f64 {
        let q = core_math::pow(self.radius_km / r_km, self.b);
        let coriolis_term = 0.5 * (r_km * 1000.0) * self.coriolis;
        let square = self.b / RHO * q * self.drop_pa * core_math::exp(-q) + coriolis_term * coriolis_term;
        libm::sqrt(square.max(0.0)) - coriolis_term
    }

    fn emanuel(&self, r_km: f64) -> f64 {
        let (r, radius) = (r_km * 1000.0, self.radius_km * 1000.0);
        let momentum = self.vmax * radius + 0.5 * self.coriolis * (radius * radius);
        2.0 * r * momentum / (radius * radius + r * r)
    }

    fn holland_2010(&self, r_km: f64) -> f64 {
        let mut exponent = EXPONENT_CORE;
        if r_km > self.radius_km {
            let fraction = (r_km - self.radius_km) / (REACH_KM - self.radius_km);
            exponent += fraction * (self.exponent - EXPONENT_CORE);
        }
        self.vmax * core_math::pow(self.profile_2010(r_km), exponent.max(EXPONENT_MIN))
    }
}

/// Returns the 2008 Holland B parameter. The arguments are in hPa, hPa/h, degrees and m/s.
fn b_2008(drop: f64, change: f64, lat: f64, speed: f64) -> f64 {
    let x = 0.6 * (1.0 - drop / 215.0);
    let moved = 0.15 * core_math::pow(speed, x);
    (-4.4e-5 * drop * drop + 0.01 * drop + 0.03 * change - 0.014 * lat + moved + 1.0).clamp(B_2008.0, B_2008.1)
}
