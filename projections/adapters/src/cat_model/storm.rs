//! Parser for the STORM synthetic catalogue, with or without a header.
//!
//! The columns are year, month, storm number, time step, basin, latitude, longitude, pressure in hPa, 10-minute wind in
//! m/s and radius of maximum wind in km; the three that follow are not needed. A time step is three hours.
//! Index columns may come first, and the header may be the numbers of the columns, as pandas writes them. A date may
//! follow the month, and is ignored.
//!
//! Every published file counts its years from 0. In concatenated files, those of one basin add up their years, and
//! different basins cover the same years. The storms may be in any order; see [`Reader::file_count`].
//!
//! Source: N. Bloemendaal et al., "Generation of a global synthetic tropical cyclone hazard dataset using STORM",
//! Scientific Data 7 (2020) 40.

use super::builder::{Builder, FormatReader, Time};
use super::header::Header;
use super::table::{Row, fault};
use super::tracks::{PRESSURE, RMAX_NM_MAX, VMAX_KN_MAX};
use super::units::TEN_MINUTES;
use super::wind::{KNOT_MS, NAUTICAL_KM};
use alloc::format;
use alloc::vec::Vec;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;

/// Minimum number of fields in a row of a STORM file, excluding leading index columns.
pub const FIELDS_MIN: usize = 10;
/// Maximum number of index columns, such as the row numbers that pandas writes, before the year column of a STORM file.
pub const INDEXES_MAX: usize = 2;
/// Names for the column of storm numbers. A track file whose header has one of them is taken for a STORM file.
pub const NUMBER: [&str; 2] = ["tc_number", "tc_num"];
/// For each column of a STORM file, the words of which its name must contain one. If the file has a header, this
/// detects rearranged columns.
const NAMES: [&[&str]; FIELDS_MIN] = [
    &["year"],
    &["month", "time_start"],
    &NUMBER,
    &["step", "delta"],
    &["basin"],
    &["lat"],
    &["lon"],
    &["pres"],
    &["wind"],
    &["rmw", "rmax", "radius"],
];
/// Like [`NAMES`], for the remaining columns of a published file: category, landfall and distance to land.
const UNUSED_NAMES: [&str; 3] = ["cat", "land", "dist"];
const STEP_S: i64 = 3 * 3600;
const BASINS: [&str; 6] = ["EP", "NA", "NI", "SI", "SP", "WP"];
/// Environmental pressure in hPa by basin.
const PENV: [f64; 6] = [1010.0, 1010.0, 1005.0, 1005.0, 1004.0, 1005.0];
const YEAR_MAX: f64 = 1e6;

/// The first row of a track.
#[derive(Clone, Copy, Debug)]
struct Start {
    /// Basin, year and storm number, which are unique within a published file.
    id: [i32; 3],
    step: i32,
    /// How many times this basin's year numbering has restarted before this row.
    restarts: u32,
}

/// Parses a track file of the STORM synthetic catalogue row by row.
#[derive(Debug, Default)]
pub struct Reader {
    /// Number of index columns (such as row numbers) before the year, or `None` until the first row has been read.
    indexes: Option<usize>,
    /// The header, until the first row of data has shown where the unused columns start.
    header: Option<Header>,
    /// Storm ID and time step of the previous row.
    previous: Option<([i32; 3], i32)>,
    /// For each basin: the year of the previous storm, and how many times the year numbering has restarted.
    basins: [(i32, u32); PENV.len()],
    starts: Vec<Start>,
}

/// Whether a field looks like `2001-09-01 03:00` or `2001090103`. A synthetic date need not be in any calendar.
pub fn is_date(text: &str) -> bool {
    let is_compact = text.len() >= 8 && text.bytes().all(|byte| byte.is_ascii_digit());
    is_compact || (text.starts_with(|c: char| c.is_ascii_digit()) && text.matches(['-', '/']).count() >= 2)
}

/// Returns by how many columns the fields after the month are shifted to the right: the number of leading index
/// columns, plus one if the row has a date column.
fn shift(row: &Row<'_>, indexes: usize) -> usize {
    if is_date(row.field(indexes + 2)) { indexes + 1 } else { indexes }
}

/// If the row is a header, returns how many index columns (such as row numbers) precede the year. Returns `None` if the
/// row holds data.
fn header_indexes(row: &Row<'_>) -> Result<Option<usize>, Fault> {
    // A row of numbers is a header only if it numbers the columns: 0, 1, 2 and so on.
    let is_numbered = |first: &usize| (0..FIELDS_MIN).all(|at| row.field(first + at).parse() == Ok(at));
    if row.field(INDEXES_MAX).starts_with(|c: char| c.is_ascii_digit()) {
        return Ok((0..=INDEXES_MAX).find(is_numbered));
    }
    let header = Header::new(row);
    let index_columns = header.names().iter().take(INDEXES_MAX + 1).position(|name| name.contains("year")).unwrap_or(0);
    let names = &header.names()[index_columns..];
    // Some files insert a date as the third column, which shifts the later fields by one.
    let has_date = names.get(2).is_some_and(|name| name.contains("date") || name.contains("time"));
    for (field, words) in NAMES.iter().enumerate().take(FIELDS_MIN) {
        let column = if has_date && field >= 2 { field + 1 } else { field };
        let is_present = names.get(column).is_some_and(|name| words.iter().any(|word| name.contains(word)));
        if !is_present {
            let detail = format!("column {} of a STORM file must be `{}`", index_columns + column + 1, words[0]);
            return Err(Fault::new(FailureCode::MissingColumn, detail));
        }
    }
    Ok(Some(index_columns))
}

/// Returns how many index columns (such as row numbers) precede the year in a row of data. The position of the pressure
/// reveals that number, since no earlier column has such large values.
fn data_indexes(row: &Row<'_>) -> usize {
    let is_pressure = |at| matches!(row.optional("pressure", at, PRESSURE.0, PRESSURE.1), Ok(Some(_)));
    (0..=INDEXES_MAX).find(|indexes| is_pressure(shift(row, *indexes) + 7)).unwrap_or(0)
}

impl Reader {
    /// Warns about the columns after the first `used_count` that a published file does not have.
    fn report_unknown(&mut self, row: &Row<'_>, used_count: usize, builder: &mut Builder) {
        let published_count = used_count + UNUSED_NAMES.len();
        if let Some(header) = self.header.take() {
            builder.report_unknown(&header, [true; 4], |column, name| {
                let is_numbered = column < published_count && name.parse::<usize>().is_ok();
                column < used_count || is_numbered || UNUSED_NAMES.iter().any(|word| name.contains(word))
            });
        } else if row.fields().iter().skip(published_count).any(|field| !field.is_empty()) {
            let text = format!("ignored track columns: all after the first {published_count}");
            builder.warnings.add(FailureCode::IgnoredColumn, text);
        }
    }

    /// Returns how many published files of one basin were concatenated.
    ///
    /// Each published file uses the same storm IDs, so the number of files equals the number of copies of an ID,
    /// whatever the order of the rows. A regional selection may have fewer copies. Each place where the year numbering
    /// starts over therefore also counts as a new file, provided that at every such place some ID appears on both
    /// sides.
    ///
    /// # Errors
    /// Fails with `not_ascending` if the rows are so shuffled that most tracks are fragments of storms.
    fn file_count(&mut self) -> Result<usize, Fault> {
        self.starts.sort_unstable_by_key(|start| (start.id, start.step));
        let copies = self.starts.chunk_by(|a, b| (a.id, a.step) == (b.id, b.step)).map(<[_]>::len).max().unwrap_or(1);
        let distinct_ids = self.starts.chunk_by(|a, b| a.id == b.id).count();
        if self.starts.len() > 2 * copies * distinct_ids {
            let detail = "the rows of each storm must be contiguous and in the order of their time steps";
            return Err(Fault::new(FailureCode::NotAscending, detail));
        }

        // A restart is where a basin's years jump back, as at the start of another file. List the restarts that have
        // the same ID on both sides, each as its basin (`id[0]`) and its number.
        self.starts.sort_unstable_by_key(|start| (start.id, start.restarts));
        let recurs = |pair: &&[Start]| pair[0].id == pair[1].id && pair[0].restarts + 1 == pair[1].restarts;
        let mut crossed: Vec<_> = self.starts.windows(2).filter(recurs).map(|p| (p[0].id[0], p[0].restarts)).collect();
        crossed.sort_unstable();
        crossed.dedup();

        let mut file_count = copies;
        for of_basin in crossed.chunk_by(|a, b| a.0 == b.0) {
            let (basin, _) = of_basin[0];
            let (_, restarts) = self.basins[basin as usize];
            if of_basin.len() == restarts as usize {
                file_count = file_count.max(of_basin.len() + 1);
            }
        }
        Ok(file_count)
    }
}

impl FormatReader for Reader {
    fn row(&mut self, row: &Row<'_>, builder: &mut Builder) -> Result<(), Fault> {
        if let Some(index_columns) = header_indexes(row)? {
            self.indexes = Some(index_columns);
            self.header = Some(Header::new(row));
            return Ok(());
        }
        let index_columns = *self.indexes.get_or_insert_with(|| data_indexes(row));
        // The fields after the month are shifted by the index columns, and by a date column if there is one.
        let offset = shift(row, index_columns);
        if row.len() < offset + FIELDS_MIN {
            let detail = format!("expected at least {} fields, found {}", offset + FIELDS_MIN, row.len());
            return Err(fault(row.line, FailureCode::BadLine, &detail));
        }
        if self.previous.is_none() {
            self.report_unknown(row, offset + FIELDS_MIN, builder);
        }
        let integer =
            |name, at: usize, max| row.within(name, row.number(name, row.field(at))?, 0.0, max).map(|n| n as i32);
        if offset > index_columns {
            // Validate the month, or an index column and a year could be mistaken for a year and a month.
            integer("month", index_columns + 1, 12.0)?;
        }
        let year = integer("year", index_columns, YEAR_MAX)?;
        let basin = integer("basin", offset + 4, 5.0)?;
        let id = [basin, year, integer("storm number", offset + 2, 1e9)?];
        let step = integer("time step", offset + 3, 1e9)?;
        let continues_track = self.previous.is_some_and(|(last_id, last_step)| last_id == id && last_step < step);
        self.previous = Some((id, step));
        if !continues_track {
            builder.start_labelled(row.line, &format!("{}_{year}_{}", BASINS[basin as usize], id[2]))?;
            builder.starts_in(Some(year));
            // Count how often the years start over, which later helps to detect concatenated files.
            let (previous_year, restarts) = &mut self.basins[basin as usize];
            if year < *previous_year {
                *restarts += 1;
            }
            *previous_year = year;
            self.starts.push(Start { id, step, restarts: *restarts });
        }
        let fields = [
            row.optional("lat", offset + 5, -90.0, 90.0)?,
            row.optional("lon", offset + 6, -360.0, 540.0)?,
            row.optional("wind", offset + 8, 0.0, VMAX_KN_MAX * KNOT_MS)?.map(|ms| ms / KNOT_MS / TEN_MINUTES),
            row.optional("pressure", offset + 7, PRESSURE.0, PRESSURE.1)?,
            Some(PENV[basin as usize]),
            row.optional("radius of maximum wind", offset + 9, 0.0, RMAX_NM_MAX)?.map(|km| km / NAUTICAL_KM),
        ];
        builder.node(row.line, Time::At(i64::from(step) * STEP_S), fields)
    }

    fn end(&mut self, builder: &mut Builder) -> Result<(), Fault> {
        let files = self.file_count()? as i32;
        // Extend the record, so that it has the span of years once for each concatenated file.
        let extended_last_year =
            |(first, last): (i32, i32)| (last - first + 1).saturating_mul(files).saturating_add(first - 1);
        builder.starts_in(builder.years.map(extended_last_year));
        Ok(())
    }
}
