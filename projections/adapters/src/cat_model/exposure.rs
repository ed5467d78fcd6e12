//! The exposure: insured values and policy terms by location. Parses the uploaded CSV and encodes it for agents.
//!
//! The blob holds the points in the order of a k-d tree (see [`split`]), followed by their [`Step`]s.

use super::classes::Classes;
use super::elt::floats;
use super::formats::{Files, POINT_BYTES};
use super::geo::wrapped;
use super::header::Header;
use super::ignored::Ignored;
use super::perils::Scope;
use super::table::{Row, each_row, fault, is_missing};
use super::terms::{self, STEPS_MAX, Step, VALUE_MAX};
use crate::exact_sum::total;
use crate::warnings::Warnings;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use forge_spec::faults::excerpt;

pub const POINTS_MAX: usize = 1 << 21;
/// Number of points in a leaf of the k-d tree.
pub const LEAF_POINTS: usize = 32;

/// A point of the exposure: an insured location, with its position and value.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Point {
    /// Degrees north.
    pub lat: f64,
    /// Degrees east, in `-180..180`.
    pub lon: f64,
    /// Non-negative insured value.
    pub value: f64,
    /// Number of [`Step`]s in the location's policy terms, each of which applies a deductible, limit or share. 0 if the
    /// location has no terms.
    pub steps: u8,
    /// The index of the location's vulnerability curve in [`Spec::curves`](super::spec::Spec::curves).
    pub curve: u8,
    /// The number of the group that the `group_by` columns put the location in, or 0 if the spec has no `group_by`.
    pub group: u32,
}

impl Point {
    /// Decodes the fixed-size binary form.
    pub fn decode(bytes: &[u8; POINT_BYTES]) -> Point {
        let [lat, lon, value] = floats(bytes);
        let group = u32::from_le_bytes([bytes[26], bytes[27], bytes[28], bytes[29]]);
        Point { lat, lon, value, steps: bytes[24], curve: bytes[25], group }
    }

    fn encode(&self) -> impl Iterator<Item = u8> + use<> {
        let floats = [self.lat, self.lon, self.value].into_iter().flat_map(f64::to_le_bytes);
        floats.chain([self.steps, self.curve]).chain(self.group.to_le_bytes())
    }
}

/// Returns how many of a subtree's `leaves` go into its first half. `leaves` must be at least 2.
pub fn split(leaves: usize) -> usize {
    leaves / 2
}

/// A parsed row of the exposure file.
#[derive(Clone, Copy, Debug)]
pub struct Location {
    pub point: Point,
    pub line: u32,
    first_step: u32,
    /// Identifies the rows that describe the same location. It is a hash of the portfolio, account and location numbers
    /// of an Open Exposure Data (OED) file, or the line number if the row has no location number.
    key: u64,
    scope: Scope,
}

/// Returns the maximum number of locations, and of steps of policy terms, in an exposure file of this size.
pub fn counts_max(file_bytes: u64) -> (u64, u64) {
    ((file_bytes / 6 + 1).min(POINTS_MAX as u64), (file_bytes / 2 + 1).min(STEPS_MAX as u64))
}

/// A parsed exposure file.
#[derive(Debug)]
pub struct Exposure {
    pub locations: Vec<Location>,
    steps: Vec<Step>,
    pub total_value: f64,
    /// The names of the `group_by` columns, and then each group's values in them. See [`Classes::labels`].
    pub labels: String,
    pub warnings: Warnings,
}

impl Exposure {
    /// Returns the approximate memory that the parsed file takes.
    pub fn memory_bytes(&self) -> u64 {
        let lists = self.locations.capacity() * size_of::<Location>() + self.steps.capacity() * size_of::<Step>();
        (lists + self.labels.capacity()) as u64
    }

    /// Parses the first `bytes_max` bytes of a file. Rows without a position or value are skipped with a warning.
    ///
    /// # Errors
    /// Fails on the first malformed row, or if the file has no locations or too many.
    pub fn read(blobs: &dyn Blobs, files: &Files, bytes_max: u64) -> Result<Exposure, Fault> {
        let digest = &files.exposure;
        let file_bytes = blobs.bytes(digest)?.min(bytes_max);
        let (locations_max, steps_max) = counts_max(file_bytes);
        let mut exposure = Exposure {
            locations: Vec::with_capacity(locations_max as usize),
            steps: Vec::with_capacity(steps_max as usize),
            total_value: 0.0,
            labels: String::new(),
            warnings: Warnings::default(),
        };
        // The first row is the header, from which the reader for the other rows is built.
        let mut reader: Option<Reader<'_>> = None;
        let is_whole = each_row(blobs, digest, bytes_max, &mut |row| match &mut reader {
            Some(reader) => reader.row(row, &mut exposure),
            None => Reader::new(files, file_bytes, row).map(|new| reader = Some(new)),
        })?;
        exposure.merge_rows();
        if is_whole && exposure.locations.is_empty() {
            let no_rows = Fault::new(FailureCode::NoPoints, "the exposure file has no data rows");
            // If rows were skipped, the first warning explains better why there are no locations.
            return Err(exposure.warnings.faults().next().unwrap_or(no_rows));
        }
        if let Some(reader) = reader {
            reader.ignored.report(&reader.header, &mut exposure.warnings);
            exposure.labels = reader.classes.labels;
        }
        exposure.total_value = total(exposure.locations.iter().map(|location| location.point.value));
        if exposure.total_value > VALUE_MAX {
            return Err(Fault::new(FailureCode::OutOfRange, format!("the total exposure value exceeds {VALUE_MAX:e}")));
        }
        arrange(&mut exposure.locations);
        Ok(exposure)
    }

    /// Merges the rows of each location, and drops the locations that are not covered against wind. An Open Exposure
    /// Data (OED) file has a row for each peril with its own terms, and the row for wind is the one to keep.
    fn merge_rows(&mut self) {
        let site = |row: &Location| (row.key, row.point.lat.to_bits(), row.point.lon.to_bits());
        // Make each location's rows adjacent, with those for wind first, because `dedup_by` keeps the first.
        self.locations.sort_unstable_by_key(|row| {
            (site(row), row.scope, row.point.value.to_bits(), row.point.steps == 0, row.line)
        });
        let mut skipped_lines = Vec::new();
        self.locations.dedup_by(|later, kept| {
            let is_for_wind = later.scope == Scope::Terms;
            // A further row for wind is kept if it has a different value.
            let is_repeat = site(later) == site(kept) && (!is_for_wind || later.point.value == kept.point.value);
            if is_repeat && is_for_wind {
                skipped_lines.push(later.line);
            }
            is_repeat
        });
        let mut warn = |lines: &mut Vec<u32>, code, what| {
            lines.sort_unstable();
            for line in lines.drain(..) {
                self.warnings.count(code, what, format_args!("on line {line}"));
            }
        };
        warn(
            &mut skipped_lines,
            FailureCode::DuplicateLocation,
            ("exposure row", "skipped for repeating a location and peril"),
        );
        skipped_lines.extend(self.locations.extract_if(.., |row| row.scope == Scope::Uncovered).map(|row| row.line));
        let what = ("location", "skipped because `LocPerilsCovered` excludes tropical cyclone wind");
        warn(&mut skipped_lines, FailureCode::OtherPeril, what);
    }

    /// Returns the number of steps of policy terms across all locations.
    pub fn step_count(&self) -> u32 {
        self.locations.iter().map(|location| u32::from(location.point.steps)).sum()
    }

    /// Encodes the exposure's blob in chunks: the points, then their policy terms.
    pub fn encode(&self) -> impl Iterator<Item = Vec<u8>> {
        let steps = |l: &Location| &self.steps[l.first_step as usize..][..l.point.steps.into()];
        let chunks = self.locations.chunks(4096);
        let points = chunks.clone().map(|chunk| chunk.iter().flat_map(|l| l.point.encode()).collect());
        points.chain(chunks.map(move |chunk| chunk.iter().flat_map(steps).flat_map(Step::encode).collect()))
    }
}

/// Sorts locations into a k-d tree, so that each subtree covers a small area.
fn arrange(locations: &mut [Location]) {
    if locations.len() <= LEAF_POINTS {
        return locations.sort_unstable_by_key(|location| location.line);
    }
    let extent = |axis: fn(&Location) -> f64| {
        let values = locations.iter().map(axis);
        values.clone().fold(f64::MIN, f64::max) - values.fold(f64::MAX, f64::min)
    };
    let latitude: fn(&Location) -> f64 = |location| location.point.lat;
    let longitude: fn(&Location) -> f64 = |location| location.point.lon;
    let axis = if extent(longitude) > extent(latitude) { longitude } else { latitude };
    // Split along the longer axis, after a whole number of leaves.
    let middle = split(locations.len().div_ceil(LEAF_POINTS)) * LEAF_POINTS;
    locations.select_nth_unstable_by(middle, |a, b| axis(a).total_cmp(&axis(b)).then(a.line.cmp(&b.line)));
    let (first, second) = locations.split_at_mut(middle);
    arrange(first);
    arrange(second);
}

/// Parses an exposure row by row.
#[derive(Debug)]
struct Reader<'a> {
    header: Header,
    lat: usize,
    lon: usize,
    terms: terms::Columns,
    classes: Classes<'a>,
    /// The columns that together identify a location in an Open Exposure Data (OED) file. Empty if the file has no
    /// location numbers.
    key: Vec<usize>,
    /// The columns `LocPerilsCovered` and `LocPeril`, if the file has them. They list the perils that are insured, and
    /// the perils to which the row's terms apply.
    perils: [Option<usize>; 2],
    currency: Option<usize>,
    first_currency: String,
    ignored: Ignored,
    steps: Vec<Step>,
}

impl<'a> Reader<'a> {
    /// Finds the columns to read, and those that will be ignored.
    fn new(files: &'a Files, file_bytes: u64, first: &Row<'_>) -> Result<Reader<'a>, Fault> {
        let header = Header::new(first);
        let lat = header.require(&["lat", "latitude"])?;
        let lon = header.require(&["lon", "longitude", "long", "lng"])?;
        let terms = terms::Columns::new(&header)?;
        let classes = Classes::new(files, file_bytes, first)?;
        // These columns identify a location, provided that the file has location numbers.
        let key = match header.find(&["locnumber"])? {
            Some(column) => [Some(column), header.find(&["accnumber"])?, header.find(&["portnumber"])?],
            None => [None; 3],
        };
        let perils = [header.find(&["locperilscovered"])?, header.find(&["locperil"])?];
        let currency =
            header.find(&["loccurrency", "currency", "currency_code", "currencycode", "ccy", "value_unit"])?;
        let mut used = classes.used();
        used.extend(terms.used().chain([lat, lon]).chain(perils.into_iter().flatten()).chain(currency));
        let ignored = Ignored::new(&header, &used);
        let key = key.into_iter().flatten().collect();
        let first_currency = String::new();
        let steps = Vec::new();
        Ok(Reader { header, lat, lon, terms, classes, key, perils, currency, first_currency, ignored, steps })
    }

    /// Adds a row's location and policy terms to the exposure, or skips the row with a warning if it is incomplete.
    fn row(&mut self, row: &Row<'_>, exposure: &mut Exposure) -> Result<(), Fault> {
        if self.header.is_repeated(row) {
            return Ok(());
        }
        self.header.fits(row)?;
        let lat = row.optional("lat", self.lat, -90.0, 90.0)?;
        let lon = row.optional("lon", self.lon, -180.0, 360.0)?;
        let scope = Scope::read(&self.header, row, self.perils)?;
        // Warnings about terms that do not apply to wind are discarded.
        let warnings = if scope == Scope::Terms { &mut exposure.warnings } else { &mut Warnings::default() };
        let value = self.terms.read(&self.header, row, &mut self.steps, warnings)?;
        let mut warn = |code, what| exposure.warnings.count(code, what, format_args!("on line {}", row.line));
        let (Some(lat), Some(lon), Some(value)) = (lat, lon, value) else {
            // A blank insured value is 0 in an OED file, and unknown in any other.
            let is_worthless = value.map_or(self.terms.has_coverages(), |value| value == 0.0);
            if is_worthless || scope == Scope::Uncovered {
                warn(FailureCode::BlankField, ("exposure row", "skipped for insuring nothing against wind"));
            } else {
                let what = ("exposure point", "skipped because `lat`, `lon` or `value` is missing");
                warn(FailureCode::MissingValue, what);
            }
            return Ok(());
        };
        if scope != Scope::Terms {
            self.steps.clear();
        }
        if scope != Scope::Uncovered
            && value > 0.0
            && let Some(column) = self.currency
            && !is_missing(row.field(column))
        {
            let currency = row.field(column);
            if self.first_currency.is_empty() {
                self.first_currency.push_str(currency);
            } else if !currency.eq_ignore_ascii_case(&self.first_currency) {
                let first = excerpt(&self.first_currency);
                let text = format!("in another currency than `{first}`, which the model cannot convert");
                exposure.warnings.count(
                    FailureCode::MixedCurrencies,
                    ("location", &text),
                    format_args!("on line {}", row.line),
                );
            }
        }
        self.ignored.add_row(&self.header, row, scope, !self.steps.is_empty());
        let Exposure { locations, steps, warnings, .. } = exposure;
        let curve = if scope == Scope::Uncovered { 0 } else { self.classes.curve(&self.header, row, warnings)? };
        if locations.len() == POINTS_MAX || steps.len() + self.steps.len() > STEPS_MAX {
            let detail = format!("the exposure exceeds the limit of {POINTS_MAX} rows or {STEPS_MAX} policy terms");
            return Err(fault(row.line, FailureCode::TooManyPoints, &detail));
        }
        let group = self.classes.group(row)?;
        // `+ 0.0` turns -0 into 0.
        let point = Point { lat, lon: wrapped(lon), value: value + 0.0, steps: self.steps.len() as u8, curve, group };
        let line = row.line as u32;
        let first_step = steps.len() as u32;
        locations.push(Location { point, line, first_step, key: self.key(row), scope });
        steps.extend_from_slice(&self.steps);
        Ok(())
    }

    /// Returns a key that is the same for all rows of one location: a hash of its portfolio, account and location
    /// numbers, or the line number if the row has no location number.
    fn key(&self, row: &Row<'_>) -> u64 {
        if self.key.first().is_none_or(|column| row.field(*column).is_empty()) {
            return row.line;
        }
        let parts: Vec<&str> = self.key.iter().map(|column| row.field(*column)).collect();
        u64::from_le_bytes(Digest::of(parts.join("\n").as_bytes()).0.as_chunks().0[0])
    }
}
