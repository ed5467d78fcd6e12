//! The exposure: insured values by location. Parses the uploaded CSV and encodes it for agents.

use super::table::{Header, Row, each_row, fault};
use crate::exact_sum::total;
use crate::warnings::Warnings;
use alloc::format;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};

pub const POINTS_MAX: usize = 1 << 21;
/// Maximum total insured value, chosen so that its square does not overflow.
pub const TOTAL_MAX: f64 = 1e120;
/// Size of an encoded point: latitude, longitude and value.
pub const POINT_BYTES: usize = 24;

/// An exposure point.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Point {
    /// Degrees north.
    pub lat: f64,
    /// Degrees east, in `-180..180`.
    pub lon: f64,
    /// Non-negative insured value.
    pub value: f64,
}

/// Parses the `lat`, `lon` and `value` columns and returns the points sorted by latitude.
///
/// Other columns are ignored. Rows with a missing value are skipped with a warning.
///
/// # Errors
/// Fails on the first malformed row, or if the file has no points or too many.
pub fn read(blobs: &dyn Blobs, digest: &Digest, warnings: &mut Warnings) -> Result<Vec<Point>, Fault> {
    let mut reader = Reader::default();
    each_row(blobs, digest, &mut |row| reader.row(row))?;
    if reader.points.is_empty() {
        let none = Fault::new("no-points", "the exposure file has no data rows");
        return Err(reader.warnings.faults().next().unwrap_or(none));
    }
    warnings.append(reader.warnings);
    if total(reader.points.iter().map(|p| p.value)) > TOTAL_MAX {
        return Err(Fault::new("out-of-range", format!("the total exposure value exceeds {TOTAL_MAX:e}")));
    }
    // Sorting lets the kernel find the points near a storm by binary search. Exact sums do not depend on the order.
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
        let Some((columns, header)) = &self.columns else {
            let header = Header::new(row);
            let lat = header.require(&["lat", "latitude"])?;
            let lon = header.require(&["lon", "longitude", "long", "lng"])?;
            self.columns = Some(([lat, lon, header.require(&["value"])?], header));
            return Ok(());
        };
        if header.is_repeated(row) {
            return Ok(());
        }
        row.fits(header)?;
        let [lat, lon, value] = *columns;
        let lat = row.optional("lat", lat, -90.0, 90.0)?;
        let lon = row.optional("lon", lon, -180.0, 360.0)?;
        let value = row.optional("value", value, 0.0, f64::MAX)?;
        let (Some(lat), Some(lon), Some(value)) = (lat, lon, value) else {
            let what = ("exposure point", "skipped because `lat`, `lon` or `value` is missing");
            self.warnings.count("missing-value", what, format_args!("on line {}", row.line));
            return Ok(());
        };
        // `+ 0.0` turns -0 into 0.
        let point = Point { lat, lon: super::geo::wrapped(lon), value: value + 0.0 };
        if self.points.len() == POINTS_MAX {
            return Err(fault(
                row.line,
                "too-many-points",
                &format!("the exposure exceeds the limit of {POINTS_MAX} points"),
            ));
        }
        self.points.push(point);
        Ok(())
    }
}

/// Encodes each point as three little-endian floats.
pub fn encode(points: &[Point]) -> impl Iterator<Item = Vec<u8>> {
    points.chunks(4096).map(|chunk| {
        let floats = chunk.iter().flat_map(|p| [p.lat, p.lon, p.value]);
        floats.flat_map(f64::to_le_bytes).collect()
    })
}

/// Decodes points, or returns `None` if they are truncated or not sorted by latitude.
pub fn decode(bytes: &[u8]) -> Option<Vec<Point>> {
    let (points, rest) = bytes.as_chunks::<POINT_BYTES>();
    let point = |p: &[u8; POINT_BYTES]| {
        let [lat, lon, value] = super::elt::floats(p);
        Point { lat, lon, value }
    };
    let points: Vec<Point> = points.iter().map(point).collect();
    (rest.is_empty() && points.is_sorted_by(|a, b| a.lat <= b.lat)).then_some(points)
}
