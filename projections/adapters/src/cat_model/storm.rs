//! Parser for the STORM synthetic catalogue, with or without a header.
//!
//! The columns are year, month, storm number, time step, basin, latitude, longitude, pressure in hPa, 10-minute wind in
//! m/s and radius of maximum wind in km; further ones are ignored. A time step is three hours.
//!
//! Every published file counts its years from 0. In concatenated files, those of one basin follow each other, and
//! different basins cover the same years.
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
use forge_projections::adapter::Fault;

pub const FIELDS_MIN: usize = 10;
/// Names of the storm number, by which a header is recognized.
pub const NUMBER: [&str; 2] = ["tc_number", "tc_num"];
/// A word that each column's name must contain, in case a header shows that they were rearranged.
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
const STEP_S: i64 = 3 * 3600;
/// Environmental pressure in hPa by basin: EP, NA, NI, SI, SP and WP.
const PENV: [f64; 6] = [1010.0, 1010.0, 1005.0, 1005.0, 1004.0, 1005.0];
const YEAR_MAX: f64 = 1e6;

/// Parses the format row by row.
#[derive(Debug, Default)]
pub struct Reader {
    /// Basin, year, storm number and time step of the previous row.
    previous: Option<[i32; 4]>,
    /// For each basin: the years in earlier files, and the latest year in the current one.
    years: [(i32, i32); PENV.len()],
}

fn check_header(header: &Header) -> Result<(), Fault> {
    let has = |at: usize| header.names().get(at).is_some_and(|name| NAMES[at].iter().any(|word| name.contains(word)));
    match (0..FIELDS_MIN).find(|at| !has(*at)) {
        Some(at) => {
            let detail = format!("column {} of a STORM file must be `{}`", at + 1, NAMES[at][0]);
            Err(Fault::new("missing-column", detail))
        }
        None => Ok(()),
    }
}

impl FormatReader for Reader {
    fn row(&mut self, row: &Row<'_>, builder: &mut Builder) -> Result<(), Fault> {
        if !row.field(0).starts_with(|c: char| c.is_ascii_digit()) {
            return check_header(&Header::new(row));
        }
        if row.len() < FIELDS_MIN {
            let detail = format!("expected at least {FIELDS_MIN} fields, found {}", row.len());
            return Err(fault(row.line, "bad-line", &detail));
        }
        let integer = |name, at, max| row.within(name, row.number(name, row.field(at))?, 0.0, max).map(|n| n as i32);
        let (year, basin) = (integer("year", 0, YEAR_MAX)?, integer("basin", 4, 5.0)?);
        let key = [basin, year, integer("storm number", 2, 1e9)?, integer("time step", 3, 1e9)?];
        if self.previous.replace(key).is_none_or(|previous| previous[..3] != key[..3] || previous[3] >= key[3]) {
            builder.start_unnamed(row.line)?;
            let (earlier, latest) = &mut self.years[basin as usize];
            if year < *latest {
                *earlier = earlier.saturating_add(*latest + 1);
            }
            *latest = year;
            builder.starts_in(Some(earlier.saturating_add(year)));
        }
        let fields = [
            row.optional("lat", 5, -90.0, 90.0)?,
            row.optional("lon", 6, -360.0, 540.0)?,
            row.optional("wind", 8, 0.0, VMAX_KN_MAX * KNOT_MS)?.map(|ms| ms / KNOT_MS / TEN_MINUTES),
            row.optional("pressure", 7, PRESSURE.0, PRESSURE.1)?,
            Some(PENV[basin as usize]),
            row.optional("radius of maximum wind", 9, 0.0, RMAX_NM_MAX)?.map(|km| km / NAUTICAL_KM),
        ];
        builder.node(row.line, Time::At(i64::from(key[3]) * STEP_S), fields)
    }
}
