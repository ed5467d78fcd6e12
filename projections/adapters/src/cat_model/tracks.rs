//! Storm tracks and their binary encoding.
//!
//! A *node* here is one point of a storm track, and has nothing to do with the nodes of the hub.
//!
//! The blob holds the nodes of all tracks, followed by each track's exclusive end index as a little-endian `u32`. A
//! node is seven little-endian `i32`: its time step in seconds, then its other fields in millionths. Numbers with up to
//! six decimals therefore decode to exactly what was written. The blob ends with each track's storm ID.

use super::geo::wrapped;

/// Maximum number of tracks per job.
pub const TRACKS_MAX: usize = 1 << 19;
/// Maximum total number of points across all storm tracks.
pub const NODES_MAX: usize = 1 << 24;
/// Maximum number of points per storm track, before and after resampling.
pub const TRACK_NODES_MAX: usize = 1 << 14;
/// Size of an encoded track point.
pub const NODE_BYTES: usize = 28;
/// Size of an encoded storm ID, which is UTF-8 padded with spaces.
pub const ID_BYTES: usize = 64;
/// Valid pressure range, in hPa.
pub const PRESSURE: (f64, f64) = (800.0, 1100.0);
/// Maximum valid wind speed, in knots.
pub const VMAX_KN_MAX: f64 = 250.0;
/// Maximum valid radius of maximum wind, in nautical miles.
pub const RMAX_NM_MAX: f64 = 1000.0;
/// Maximum time between two points of a storm track, in hours.
pub const STEP_H_MAX: f64 = 10_000.0;

/// The encoding of a missing value.
const MISSING: i32 = i32::MIN;

/// One point of a track. Missing values are NaN.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Node {
    /// Hours since the previous point of the track; 0 for the first point.
    pub dt_h: f64,
    /// Degrees north.
    pub lat: f64,
    /// Degrees east, in `-180..180`.
    pub lon: f64,
    /// Maximum 1-minute sustained wind, in knots.
    pub vmax_kn: f64,
    /// Central pressure in hPa, capped at the environmental pressure.
    pub pcen: f64,
    /// Environmental pressure, in hPa.
    pub penv: f64,
    /// Radius of maximum wind in nautical miles; positive if known.
    pub rmax_nm: f64,
}

/// A track point and the line of the file that it came from.
#[derive(Clone, Copy, Debug)]
pub struct ParsedNode {
    pub line: u64,
    pub node: Node,
}

/// Rounds half away from zero. NaN becomes [`MISSING`].
fn nearest(value: f64) -> i32 {
    if value.is_nan() { MISSING } else { (value + 0.5f64.copysign(value)) as i32 }
}

/// Converts a track point's fields other than `dt_h` to integer millionths, as they are stored.
pub fn millionths(fields: [f64; 6]) -> [i32; 6] {
    fields.map(|value| nearest(value * 1e6))
}

impl Node {
    /// Builds a track point from the seconds since the previous point and the output of [`millionths`].
    pub fn new(seconds: i64, fields: [i32; 6]) -> Node {
        let [lat, lon, vmax_kn, pcen, penv, rmax_nm] =
            fields.map(|value| if value == MISSING { f64::NAN } else { f64::from(value) / 1e6 });
        Node { dt_h: seconds as f64 / 3600.0, lat, lon: wrapped(lon), vmax_kn, pcen, penv, rmax_nm }
    }

    /// Encodes the track point as seven little-endian integers.
    pub fn encode(&self) -> [u8; NODE_BYTES] {
        let fields = millionths([self.lat, self.lon, self.vmax_kn, self.pcen, self.penv, self.rmax_nm]);
        let mut bytes = [0; NODE_BYTES];
        let words = core::iter::once(nearest(self.dt_h * 3600.0)).chain(fields);
        for (bytes, word) in bytes.as_chunks_mut().0.iter_mut().zip(words) {
            *bytes = word.to_le_bytes();
        }
        bytes
    }

    /// Decodes the fixed-size binary form.
    pub fn decode(bytes: &[u8; NODE_BYTES]) -> Node {
        let [seconds, fields @ ..]: [i32; 7] = core::array::from_fn(|at| i32::from_le_bytes(bytes.as_chunks().0[at]));
        Node::new(seconds.into(), fields)
    }
}

/// Returns the number of points that a storm track has after resampling to the time step `dt_h`; see
/// [`Spec::dt_h`](super::spec::Spec::dt_h).
pub fn resampled_count(nodes: &[Node], dt_h: Option<f64>) -> f64 {
    let steps = nodes.iter().map(|node| node.dt_h);
    // Without `dt_h`, each step is split into parts of at most an hour. A `dt_h` of 0 turns resampling off.
    match dt_h {
        None => steps.map(libm::ceil).sum::<f64>() + 1.0,
        Some(0.0) => nodes.len() as f64,
        Some(dt_h) => libm::floor(steps.sum::<f64>() / dt_h) + 1.0,
    }
}
