//! Distances and bearings on the sphere and in a local tangent plane.
//!
//! Positions are `(latitude, longitude)` in degrees. Bearings and arcs are in radians.

use core::f64::consts::PI;
use forge_adapters::cat_model::geo::{DEGREE_KM, wrapped};

const RADIANS: f64 = PI / 180.0;

/// Converts degrees to radians.
#[inline]
pub fn radians(degrees: f64) -> f64 {
    degrees * RADIANS
}

/// Returns the east and north offsets of the second position in the tangent plane at the first.
#[inline]
pub fn offset_km((from_lat, from_lon): (f64, f64), (to_lat, to_lon): (f64, f64)) -> (f64, f64) {
    let east = DEGREE_KM * wrapped(to_lon - from_lon) * core_math::cos(radians(from_lat));
    (east, DEGREE_KM * (to_lat - from_lat))
}

/// Returns the initial great-circle bearing, clockwise from north. Positions are (latitude, longitude) in degrees.
pub fn bearing(from: (f64, f64), to: (f64, f64)) -> f64 {
    let lat1 = radians(from.0);
    let lat2 = radians(to.0);
    let (sin_d, cos_d) = core_math::sincos(radians(to.1 - from.1));
    let (sin1, cos1) = core_math::sincos(lat1);
    let (sin2, cos2) = core_math::sincos(lat2);
    core_math::atan2(sin_d * cos2, cos1 * sin2 - sin1 * cos2 * cos_d)
}

/// Returns the central angle between two positions, using the haversine formula.
pub fn arc((from_lat, from_lon): (f64, f64), (to_lat, to_lon): (f64, f64)) -> f64 {
    let sin_of_half = |degrees: f64| core_math::sin(radians(degrees) / 2.0);
    let sin_lat = sin_of_half(to_lat - from_lat);
    let sin_lon = sin_of_half(to_lon - from_lon);
    let cosines = core_math::cos(radians(from_lat)) * core_math::cos(radians(to_lat));
    let haversine = sin_lat * sin_lat + cosines * (sin_lon * sin_lon);
    2.0 * core_math::asin(libm::sqrt(haversine.clamp(0.0, 1.0)))
}

/// Returns the position reached by traveling `arc` from `from` along `bearing`.
pub fn destination(from: (f64, f64), bearing: f64, arc: f64) -> (f64, f64) {
    let (sin_from_lat, cos_from_lat) = core_math::sincos(radians(from.0));
    let (sin_arc, cos_arc) = core_math::sincos(arc);
    let (sin_bearing, cos_bearing) = core_math::sincos(bearing);
    let sin_to_lat = (sin_from_lat * cos_arc + cos_from_lat * sin_arc * cos_bearing).clamp(-1.0, 1.0);
    let lon_change = core_math::atan2(sin_bearing * sin_arc * cos_from_lat, cos_arc - sin_from_lat * sin_to_lat);
    (core_math::asin(sin_to_lat) / RADIANS, wrapped(from.1 + lon_change / RADIANS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_crosses_the_antimeridian() {
        let (east, north) = offset_km((0.0, 179.5), (1.0, -179.5));
        assert_eq!((east, north), (DEGREE_KM, DEGREE_KM));
    }

    #[test]
    fn destination_inverts_arc_and_bearing() {
        for from in [(25.0, -80.0), (-30.0, 179.5), (0.0, 0.0), (69.0, 10.0)] {
            for bearing_given in [0.1, 1.5, -2.0, 3.0] {
                let to = destination(from, bearing_given, 0.02);
                assert!((arc(from, to) - 0.02).abs() < 1e-12);
                assert!((bearing(from, to) - bearing_given).abs() < 1e-10);
            }
        }
    }

    #[test]
    fn numbers_at_the_poles_are_finite() {
        for position in [(90.0, 0.0), (-90.0, 10.0)] {
            let (east, north) = offset_km(position, (89.0, -179.0));
            assert!(east.is_finite() && north.is_finite());
            assert!(destination(position, 1.0, 0.01).0.is_finite() && bearing(position, position).is_finite());
        }
    }
}
