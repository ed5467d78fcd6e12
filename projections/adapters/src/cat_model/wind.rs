//! Wind model constants, time steps, and the wind speed bound used in checks. The model itself is in `forge-kernels`.

use super::geo::{DEGREE_KM, wrapped};
use super::spec::Wind;
use super::tracks::Node;

/// Radius of the wind field. Winds farther from the eye are ignored.
pub const REACH_KM: f64 = 300.0;
/// Cap on a storm's translation speed: 30 knots.
pub const TRANSLATION_MS_MAX: f64 = 30.0 * KNOT_MS;
/// Valid range of the Holland B parameter in the 1980 and 2008 models.
pub const B_1980: (f64, f64) = (1.0, 2.5);
/// Lower and upper bound of the shape parameter B in Holland's 2008 model.
pub const B_2008: (f64, f64) = (0.81, 2.025);

/// One knot in m/s. The exact ratio matches CLIMADA to 2·10⁻¹⁴, whereas 0.514444 would not.
pub const KNOT_MS: f64 = 1852.0 / 3600.0;
/// One nautical mile in km.
pub const NAUTICAL_KM: f64 = 1.852;
/// Density of air, in kg/m³.
pub const RHO: f64 = 1.15;
/// Earth's angular velocity, in rad/s.
pub const OMEGA: f64 = 7.29e-5;
/// Default radius of maximum wind as `(central pressure in hPa, radius in nautical miles)`.
const DEFAULT_RMAX_NM: [(f64, f64); 4] =
    [(872.0, 14.907318), (940.0, 15.726927), (980.0, 25.742142), (1021.0, 56.856522)];

/// With automatic time steps, the eye moves at most this fraction of the radius of maximum wind per step.
const STEP_RADII: f64 = 0.25;
/// Maximum number of automatic time steps per hour.
pub const STEPS_PER_HOUR_MAX: f64 = 32.0;

/// Returns a track point's radius of maximum wind in nautical miles, estimated from its central pressure if it is
/// missing.
pub fn rmax_nm(node: &Node) -> f64 {
    if node.rmax_nm > 0.0 {
        return node.rmax_nm;
    }
    // Interpolate linearly in the table, and use its first or last radius beyond it.
    let above = DEFAULT_RMAX_NM.partition_point(|(p, _)| *p <= node.pcen);
    match (above.checked_sub(1).map(|below| DEFAULT_RMAX_NM[below]), DEFAULT_RMAX_NM.get(above)) {
        (None, _) => DEFAULT_RMAX_NM[0].1,
        (Some((_, r)), None) => r,
        (Some((p0, r0)), Some((p1, r1))) => r0 + (r1 - r0) / (p1 - p0) * (node.pcen - p0),
    }
}

/// Returns the distance between two track points in km, and as a multiple of the smaller of their radii of maximum
/// wind.
pub fn travelled(from: &Node, to: &Node) -> (f64, f64) {
    let east = wrapped(to.lon - from.lon) * core_math::cospi(from.lat / 180.0);
    let north = to.lat - from.lat;
    let km = DEGREE_KM * libm::sqrt(east * east + north * north);
    (km, km / (rmax_nm(from).min(rmax_nm(to)) * NAUTICAL_KM))
}

/// Returns into how many time steps to divide an interval of at most an hour, in which the storm's eye travels `radii`
/// times its radius of maximum wind. Applies if the spec has no `dt_h`.
pub fn steps_in_hour(radii: f64) -> f64 {
    libm::ceil(radii / STEP_RADII).clamp(1.0, STEPS_PER_HOUR_MAX)
}

/// Returns an upper bound in m/s on the winds of a storm with these track points. The bound also holds after resampling
/// and perturbation.
pub fn bound(wind: Wind, nodes: &[Node]) -> f64 {
    let max_over_nodes = |quantity: fn(&Node) -> f64, least: f64| nodes.iter().map(quantity).fold(least, f64::max);
    // The peak of the rotating wind. In Holland's models it is √(B·Δp / (ρ·e)), taken here with the largest B.
    let rotation = match wind {
        Wind::H80 | Wind::H08 | Wind::H10 => {
            let deficit_pa = max_over_nodes(|n| n.penv - n.pcen, 0.0) * 100.0;
            let (_, b_max) = if wind == Wind::H80 { B_1980 } else { B_2008 };
            libm::sqrt(b_max / (RHO * core::f64::consts::E) * deficit_pa)
        }
        Wind::ER11 => {
            let radius_m = max_over_nodes(|n| n.rmax_nm, DEFAULT_RMAX_NM[3].1) * NAUTICAL_KM * 1000.0;
            max_over_nodes(|n| n.vmax_kn, 0.0) * KNOT_MS + OMEGA * radius_m
        }
    };
    // The last factor is a margin for rounding errors, so that no honest result exceeds the bound.
    (rotation + 2.0 * TRANSLATION_MS_MAX) * (1.0 + 1e-9)
}
