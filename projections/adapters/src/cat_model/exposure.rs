//! The exposure: insured values at points. Parses the CSV of clients and defines the binary form for agents.

use super::table::{Header, Row, each_row, fault};
use crate::exact_sum::total;
use crate::warnings::Warnings;
use alloc::format;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};

/// Most points of an exposure.
pub const POINTS_MAX: usize = 1 << 21;
/// Highest total value. Its square still fits into a double.
pub const TOTAL_MAX: f64 = 1e120;
/// Size of a point in the binary form: latitude, longitude and value. Units: bytes.
pub const POINT_BYTES: usize = 24;

/// A point and its value.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Point {
    /// Units: degrees north.
    pub lat: f64,
    /// Units: degrees east, from -180 to below 180.
    pub lon: f64,
    /// Units: the currency of the exposure; 0 or more.
    pub value: f64,
}

/// Parses columns `lat`, `lon` and `value`; other columns are ignored. Shape: ascending by latitude.
///
/// Points that lack one of them are left out, with a warning.
///
/// # Errors
/// The first error, with its line: `missing-column`, `bad-line`, `bad-number`, `not-finite`, `out-of-range`, `missing-value`,
/// `no-points` or `too-many-points`.
pub fn read(blobs: &dyn Blobs, digest: &Digest, warnings: &mut Warnings) -> Result<Vec<Point>, Fault> {
    let mut reader = Reader::default();
    each_row(blobs, digest, &mut |row| reader.row(row))?;
    if reader.points.is_empty() {
        let none = Fault::new("no-points", "the exposure has no point");
        return Err(reader.warnings.faults().next().unwrap_or(none));
    }
    warnings.append(reader.warnings);
    if total(reader.points.iter().map(|p| p.value)) > TOTAL_MAX {
        return Err(Fault::new("out-of-range", format!("the values add up to more than {TOTAL_MAX:e}")));
    }
    // The order does not matter for exact sums. Sorted by latitude, the points near a storm are found quickly.
    reader.points.sort_by(|a, b| a.lat.total_cmp(&b.lat));
    Ok(reader.points)
}

/// Parses an exposure row by row.
#[derive(Debug, Default)]
struct Reader {
    columns: Option<([usize; 3], Header)>,
    points: Vec<Point>,
    warnings: Warnings,
}

impl Reader {
    fn row(&mut self, row: &Row<'_>) -> Result<(), Fault> {
        let Some((places, header)) = &self.columns else {
            let header = Header::new(row);
            let lat = header.need(&["lat", "latitude"])?;
            let lon = header.need(&["lon", "longitude", "long", "lng"])?;
            self.columns = Some(([lat, lon, header.need(&["value"])?], header));
            return Ok(());
        };
        if header.is_repeated(row) {
            return Ok(());
        }
        row.fits(header)?;
        let [lat, lon, value] = *places;
        let lat = row.optional("lat", lat, -90.0, 90.0)?;
        let lon = row.optional("lon", lon, -180.0, 360.0)?;
        let value = row.optional("value", value, 0.0, f64::MAX)?;
        let (Some(lat), Some(lon), Some(value)) = (lat, lon, value) else {
            let what = "points without `lat`, `lon` or `value`: left out";
            self.warnings.count("missing-value", what, format_args!("in line {}", row.line));
            return Ok(());
        };
        // `+ 0.0` turns -0 into 0.
        let point = Point { lat, lon: super::geo::wrapped(lon), value: value + 0.0 };
        if self.points.len() == POINTS_MAX {
            return Err(fault(row.line, "too-many-points", &format!("an exposure has at most {POINTS_MAX} points")));
        }
        self.points.push(point);
        Ok(())
    }
}

/// The binary form: three little-endian floats for each point.
pub fn encode(points: &[Point]) -> impl Iterator<Item = Vec<u8>> {
    points.chunks(4096).map(|chunk| {
        let floats = chunk.iter().flat_map(|p| [p.lat, p.lon, p.value]);
        floats.flat_map(f64::to_le_bytes).collect()
    })
}

/// Decodes the binary form; `None` if it is damaged or not sorted by latitude.
pub fn decode(bytes: &[u8]) -> Option<Vec<Point>> {
    let (points, rest) = bytes.as_chunks::<POINT_BYTES>();
    let point = |p: &[u8; POINT_BYTES]| {
        let [lat, lon, value] = super::elt::floats(p);
        Point { lat, lon, value }
    };
    let points: Vec<Point> = points.iter().map(point).collect();
    (rest.is_empty() && points.is_sorted_by(|a, b| a.lat <= b.lat)).then_some(points)
}
