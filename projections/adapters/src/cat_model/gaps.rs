//! Fills in missing positions, pressures and wind speeds in observed storm tracks ("best tracks").
//!
//! This follows CLIMADA's `TCTracks.from_ibtracs_netcdf` with `estimate_missing`. Interior gaps are interpolated
//! linearly in time. Elsewhere, pressure and wind are estimated from each other with the Atkinson-Holliday relation
//! `vmax = 6.7·(penv − pcen)^0.644` (knots, hPa), and nodes with neither are dropped. We avoid CLIMADA's own regression
//! because it is linear in longitude and jumps by 13 hPa at the antimeridian.
//!
//! Source: G. D. Atkinson and C. R. Holliday, "Tropical cyclone minimum sea level pressure/maximum sustained wind
//! relationship for the western North Pacific", MWR 105 (1977) 421.

use super::geo::wrapped;
use super::spec::Wind;
use super::tracks::{Node, PRESSURE, ParsedNode};
use crate::warnings::Warnings;
use alloc::vec::Vec;
use forge_event::FailureCode;

const FACTOR: f64 = 6.7;
const EXPONENT: f64 = 0.644;

/// Returns the central pressure in hPa that is typical of this wind, but at least the lowest valid pressure.
fn pressure_from_wind(vmax_kn: f64, penv: f64) -> f64 {
    (penv - core_math::pow(vmax_kn / FACTOR, 1.0 / EXPONENT)).max(PRESSURE.0)
}

/// Returns the maximum wind in knots that is typical of a storm with these pressures.
pub fn wind_from_pressure(pcen: f64, penv: f64) -> f64 {
    FACTOR * core_math::pow((penv - pcen).max(0.0), EXPONENT)
}

/// Returns the default environmental pressure in hPa for the ocean basin at this position.
pub fn default_penv(lat: f64, lon: f64) -> f64 {
    let degrees_east = if lon < 0.0 { lon + 360.0 } else { lon };
    let is_northern = lat >= 0.0;
    match (is_northern, degrees_east) {
        // The Indian Ocean and the western North Pacific.
        (true, 30.0..180.0) | (false, 10.0..135.0) => 1005.0,
        // The South Pacific.
        (false, 135.0..290.0) => 1004.0,
        _ => 1010.0,
    }
}

/// Fills the gaps in a track. A track with no pressure or wind data ends up empty.
pub fn fill(parsed: &mut Vec<ParsedNode>, wind: Wind, warnings: &mut Warnings) {
    let mut warn = |code, what: (&'static str, &str), lines: &[u64]| {
        for line in lines.iter() {
            warnings.count(code, what, format_args!("on line {line}"));
        }
    };

    // A position needs both of its coordinates.
    for ParsedNode { node, .. } in parsed.iter_mut().filter(|point| point.node.lat.is_nan() || point.node.lon.is_nan())
    {
        node.lat = f64::NAN;
        node.lon = f64::NAN;
    }
    interpolate(parsed, |n| &mut n.lon, wrapped);
    let filled_lines = interpolate(parsed, |n| &mut n.lat, same);
    warn(FailureCode::MissingPosition, ("missing position", "interpolated"), &filled_lines);
    for point in parsed.iter_mut() {
        point.node.lon = wrapped(point.node.lon);
    }
    let removed_lines = remove_nodes(parsed, |n| n.lat.is_nan());
    warn(
        FailureCode::MissingPosition,
        ("leading or trailing track point", "skipped because the position is missing"),
        &removed_lines,
    );

    // Pressure and wind are interpolated where possible, and otherwise estimated from each other.
    let filled_lines = interpolate(parsed, |n| &mut n.pcen, same);
    warn(FailureCode::MissingPressure, ("missing central pressure", "interpolated"), &filled_lines);
    for ParsedNode { node, .. } in parsed.iter_mut().filter(|point| point.node.penv.is_nan()) {
        node.penv = default_penv(node.lat, node.lon);
    }
    let needs_vmax = wind.needs_vmax();
    if needs_vmax || parsed.iter().any(|point| point.node.pcen.is_nan()) {
        let filled_lines = interpolate(parsed, |n| &mut n.vmax_kn, same);
        if needs_vmax {
            warn(FailureCode::MissingWind, ("missing maximum wind speed", "interpolated"), &filled_lines);
        }
    }
    for ParsedNode { line, node, .. } in parsed.iter_mut() {
        if node.pcen.is_nan() && !node.vmax_kn.is_nan() {
            node.pcen = pressure_from_wind(node.vmax_kn, node.penv);
            warn(FailureCode::MissingPressure, ("missing central pressure", "estimated from wind speed"), &[*line]);
        } else if needs_vmax && node.vmax_kn.is_nan() && !node.pcen.is_nan() {
            node.vmax_kn = wind_from_pressure(node.pcen, node.penv);
            warn(FailureCode::MissingWind, ("missing maximum wind speed", "estimated from pressure"), &[*line]);
        }
    }

    // A track without any intensity is emptied silently, since the caller warns once about the whole storm.
    if parsed.iter().all(|point| point.node.pcen.is_nan()) {
        parsed.clear();
    }
    let removed_lines = remove_nodes(parsed, |n| n.pcen.is_nan());
    warn(
        FailureCode::MissingPressure,
        ("track point", "skipped because both pressure and wind speed are missing"),
        &removed_lines,
    );
}

fn same(difference: f64) -> f64 {
    difference
}

/// Fills the gaps in one field of a track by linear interpolation in time. Returns the line numbers of the track points
/// that it filled.
fn interpolate(
    parsed: &mut [ParsedNode],
    field: fn(&mut Node) -> &mut f64,
    wrap_difference: fn(f64) -> f64,
) -> Vec<u64> {
    let mut filled = Vec::new();
    let mut previous_known: Option<usize> = None;
    for next in 0..parsed.len() {
        let to = *field(&mut parsed[next].node);
        if to.is_nan() {
            continue;
        }
        if let Some(previous_known) = previous_known {
            let from = *field(&mut parsed[previous_known].node);
            // The gap includes the known node at its end, because each node holds the time since the one before it.
            let gap = &mut parsed[previous_known + 1..=next];
            let gap_hours: f64 = gap.iter().map(|point| point.node.dt_h).sum();
            let mut elapsed_hours = 0.0;
            let missing_count = gap.len() - 1;
            for ParsedNode { line, node, .. } in &mut gap[..missing_count] {
                elapsed_hours += node.dt_h;
                *field(node) = from + wrap_difference(to - from) * (elapsed_hours / gap_hours);
                filled.push(*line);
            }
        }
        previous_known = Some(next);
    }
    filled
}

/// Removes the track points that match `should_remove`, and adds their time steps to the next remaining point. Returns
/// the line numbers of the removed points.
fn remove_nodes(parsed: &mut Vec<ParsedNode>, should_remove: fn(&Node) -> bool) -> Vec<u64> {
    let mut removed = Vec::new();
    let mut carried_hours = 0.0;
    let mut is_first = true;
    parsed.retain_mut(|ParsedNode { line, node, .. }| {
        if should_remove(node) {
            carried_hours += node.dt_h;
            removed.push(*line);
            return false;
        }
        node.dt_h = if is_first { 0.0 } else { node.dt_h + carried_hours };
        carried_hours = 0.0;
        is_first = false;
        true
    });
    removed
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAN: f64 = f64::NAN;

    /// Fills a 3-hourly track given as `(longitude, wind, pressure)` rows.
    fn filled(wind: Wind, rows: &[(f64, f64, f64)]) -> (Vec<(f64, f64, f64)>, Vec<alloc::string::String>) {
        let parsed = |(i, (lon, vmax_kn, pcen)): (usize, &(f64, f64, f64))| {
            let dt_h = if i == 0 { 0.0 } else { 3.0 };
            ParsedNode {
                line: i as u64 + 2,
                node: Node { dt_h, lat: 20.0, lon: *lon, vmax_kn: *vmax_kn, pcen: *pcen, penv: NAN, rmax_nm: NAN },
            }
        };
        let mut parsed: Vec<ParsedNode> = rows.iter().enumerate().map(parsed).collect();
        let mut warnings = Warnings::default();
        fill(&mut parsed, wind, &mut warnings);
        (parsed.iter().map(|s| (s.node.lon, s.node.vmax_kn, s.node.pcen)).collect(), warnings.texts())
    }

    #[test]
    fn gaps_are_interpolated_across_the_antimeridian() {
        let (found, warnings) = filled(Wind::H08, &[(179.0, NAN, 960.0), (NAN, NAN, NAN), (-179.0, NAN, 940.0)]);
        assert_eq!(found[1].0, -180.0);
        assert_eq!(found[1].2, 950.0);
        assert!(warnings[1].starts_with("1 missing central pressure interpolated"), "{warnings:?}");
    }

    #[test]
    fn gaps_at_the_ends_are_estimated_or_skipped() {
        let (found, warnings) = filled(Wind::H08, &[(-70.0, 100.0, NAN), (-71.0, 100.0, 950.0), (-72.0, NAN, NAN)]);
        // 6.7·66.5^0.644 = 100.
        assert!(found.len() == 2 && (found[0].2 - 943.5).abs() < 0.1, "{found:?}");
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        let (found, _) = filled(Wind::H80, &[(-70.0, NAN, 943.5), (-71.0, NAN, 943.5)]);
        assert!(found.iter().all(|(_, vmax, _)| (vmax - 100.0).abs() < 0.1), "{found:?}");
        assert!(filled(Wind::H08, &[(-70.0, NAN, NAN); 2]).0.is_empty());
    }

    #[test]
    fn environmental_pressure_defaults_by_basin() {
        let positions = [
            (25.0, -80.0),
            (15.0, -120.0),
            (15.0, 88.0),
            (20.0, 140.0),
            (-18.0, 60.0),
            (-18.0, -175.0),
            (-28.0, -48.0),
        ];
        assert_eq!(
            positions.map(|(lat, lon)| default_penv(lat, lon)),
            [1010.0, 1010.0, 1005.0, 1005.0, 1005.0, 1004.0, 1010.0]
        );
    }
}
