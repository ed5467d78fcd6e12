//! Interpolates storm tracks to shorter time steps, and estimates the radius of maximum wind where it is missing.

use alloc::vec::Vec;
use forge_adapters::cat_model::geo::wrapped;
use forge_adapters::cat_model::tracks::{Node, TRACK_NODES_MAX, resampled_count};
use forge_adapters::cat_model::wind::rmax_nm;

/// Interpolates a track linearly as [`Spec::dt_h`](forge_adapters::cat_model::spec::Spec::dt_h) says, and estimates each
/// missing radius of maximum wind. Returns at most [`TRACK_NODES_MAX`] nodes.
pub fn resampled(nodes: &[Node], dt_h: Option<f64>) -> Vec<Node> {
    let mut track = match dt_h {
        None => hourly(nodes),
        Some(0.0) => nodes.to_vec(),
        Some(dt_h) => evenly(nodes, dt_h),
    };
    track.iter_mut().for_each(|node| node.rmax_nm = rmax_nm(node));
    track
}

/// Divides each segment of a storm track into equal steps of at most an hour. The original track points are kept,
/// because some of them mark a landfall or the storm's peak.
fn hourly(nodes: &[Node]) -> Vec<Node> {
    let mut track = Vec::with_capacity(resampled_count(nodes, None).min(TRACK_NODES_MAX as f64) as usize);
    track.extend(nodes.first());
    for pair in nodes.windows(2) {
        let steps = libm::ceil(pair[1].dt_h);
        let room = TRACK_NODES_MAX - track.len();
        let node = |step| between(&pair[0], &pair[1], f64::from(step) / steps, pair[1].dt_h / steps);
        track.extend((1..=steps as u32).take(room).map(node));
    }
    track
}

/// Interpolates a track at times 0, `dt_h`, 2·`dt_h`, … up to its last node.
fn evenly(nodes: &[Node], dt_h: f64) -> Vec<Node> {
    let Some(first) = nodes.first() else { return Vec::new() };
    let count = resampled_count(nodes, Some(dt_h)).min(TRACK_NODES_MAX as f64) as usize;
    let mut track = Vec::with_capacity(count);
    track.push(*first);
    let mut next = 1;
    let mut segment_start_h = 0.0;
    for i in 1..count {
        let time_h = i as f64 * dt_h;
        while next + 1 < nodes.len() && segment_start_h + nodes[next].dt_h <= time_h {
            segment_start_h += nodes[next].dt_h;
            next += 1;
        }
        let Some(to) = nodes.get(next) else { break };
        let fraction = ((time_h - segment_start_h) / to.dt_h).clamp(0.0, 1.0);
        track.push(between(&nodes[next - 1], to, fraction, dt_h));
    }
    track
}

/// Interpolates a track point at `fraction` of the way from `from` to `to`. `dt_h` is stored in the new point as the
/// number of hours since the point before it.
#[inline]
pub fn between(from: &Node, to: &Node, fraction: f64, dt_h: f64) -> Node {
    // Missing values are NaN, which interpolation would spread even with a weight of 0. At either end of the segment,
    // therefore, return that node's own value.
    let mix = |a: f64, b: f64| {
        if fraction <= 0.0 {
            a
        } else if fraction >= 1.0 {
            b
        } else {
            a + fraction * (b - a)
        }
    };
    Node {
        dt_h,
        lat: mix(from.lat, to.lat),
        lon: if fraction >= 1.0 { to.lon } else { wrapped(from.lon + fraction * wrapped(to.lon - from.lon)) },
        vmax_kn: mix(from.vmax_kn, to.vmax_kn),
        pcen: mix(from.pcen, to.pcen),
        penv: mix(from.penv, to.penv),
        rmax_nm: mix(from.rmax_nm, to.rmax_nm),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(dt_h: f64, lon: f64, pcen: f64) -> Node {
        Node { dt_h, lat: 20.0, lon, vmax_kn: f64::NAN, pcen, penv: 1010.0, rmax_nm: f64::NAN }
    }

    #[test]
    fn steps_are_equal_and_cross_the_antimeridian() {
        let track = [node(0.0, 179.0, 990.0), node(6.0, -178.0, 984.0), node(3.0, -177.0, 990.0)];
        let found = resampled(&track, Some(2.0));
        let positions: Vec<(f64, f64)> = found.iter().map(|n| (n.lon, n.pcen)).collect();
        assert_eq!(
            positions,
            [(179.0, 990.0), (-180.0, 988.0), (-179.0, 986.0), (-178.0, 984.0), (-178.0 + 2.0 / 3.0, 988.0)]
        );
        assert!(found[1..].iter().all(|n| n.dt_h == 2.0) && found[0].dt_h == 0.0);
        assert_eq!(resampled(&track[..1], Some(1.0)).len(), 1);
    }

    #[test]
    fn default_radius_is_interpolated_from_pressure() {
        let radius = |pcen| resampled(&[node(0.0, 0.0, pcen)], None)[0].rmax_nm;
        assert_eq!([800.0, 872.0, 980.0, 1100.0].map(radius), [14.907318, 14.907318, 25.742142, 56.856522]);
        assert!((radius(960.0) - 20.7345345).abs() < 1e-9);
    }
}
