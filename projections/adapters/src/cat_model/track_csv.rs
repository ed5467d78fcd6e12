//! Parser for Forge Hub's native track format: `track,node,dt_h,lat,lon,vmax_kn,pcen_mb,penv_mb,rmax_nm`.
//!
//! Each row is a track point. `dt_h` is the time since the previous point, and is ignored for the first. `node` numbers
//! the points, and increments by one within a track. The last four columns are optional and may have other units, but
//! each track needs either wind speeds or central pressures. An optional `year` column gives the length of the
//! catalogue.

use super::builder::{Builder, FormatReader, Time};
use super::header::Header;
use super::table::{Row, fault};
use super::tracks::STEP_H_MAX;
use super::units::{AIR_PRESSURE, Column, RADIUS, WIND};
use alloc::format;
use alloc::vec::Vec;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;

#[derive(Debug)]
struct Columns {
    header: Header,
    /// The indexes of the required columns `track`, `node`, `dt_h`, `lat` and `lon`.
    needed: [usize; 5],
    /// The optional columns for the maximum wind, central pressure, environmental pressure and radius of maximum wind.
    others: [Option<Column>; 4],
    year: Option<usize>,
}

/// Parses a storm track file in Forge Hub's native CSV format row by row.
#[derive(Debug)]
pub struct Reader {
    columns: Columns,
    node: u64,
}

impl Columns {
    /// Finds the columns to read, and warns about the unknown ones.
    fn new(header: Header, builder: &mut Builder) -> Result<Columns, Fault> {
        let mut needed = [0; 5];
        for (column, name) in needed.iter_mut().zip(["track", "node", "dt_h", "lat", "lon"]) {
            *column = header.require(&[name])?;
        }
        let mut others = [None; 4];
        let quantities = [(&WIND, "vmax"), (&AIR_PRESSURE, "pcen"), (&AIR_PRESSURE, "penv"), (&RADIUS, "rmax")];
        for (column, (quantity, base)) in others.iter_mut().zip(quantities) {
            *column = quantity.columns(&header, &[base])?.into_iter().find(|column| column.unit.is_some());
        }
        // The file needs at least the wind or the central pressure.
        if others[..2].iter().all(Option::is_none) {
            return Err(header.missing(&["pcen_mb", "vmax_kn"]));
        }
        let year = header.find(&["year", "season"])?;
        let used: Vec<usize> = needed.into_iter().chain(others.iter().flatten().map(|c| c.at)).chain(year).collect();
        let is_read = others.map(|column| column.is_some());
        builder.report_unknown(&header, is_read, |at, name| used.contains(&at) || matches!(name, "name" | "basin"));
        Ok(Columns { header, needed, others, year })
    }
}

impl Reader {
    /// Returns a parser for the rows below this header.
    ///
    /// # Errors
    /// Fails if a column is missing or duplicated.
    pub fn new(header: Header, builder: &mut Builder) -> Result<Reader, Fault> {
        Ok(Reader { columns: Columns::new(header, builder)?, node: 0 })
    }
}

impl FormatReader for Reader {
    fn row(&mut self, row: &Row<'_>, builder: &mut Builder) -> Result<(), Fault> {
        let Columns { header, needed, others, year } = &self.columns;
        if header.is_repeated(row) {
            return Ok(());
        }
        header.fits(row)?;
        let [track, node, dt_h, lat, lon] = *needed;
        let track = row.field(track);
        // pandas writes integers as `3.0` if their column has missing values.
        let Ok(number) = row.field(node).trim_end_matches(".0").parse::<u64>() else {
            return Err(fault(row.line, FailureCode::BadNumber, "`node` must be a non-negative integer"));
        };
        let starts_track = !builder.is_current(track);
        if starts_track {
            builder.start(row.line, track)?;
            let year = year.map_or(Ok(None), |at| row.optional("year", at, 0.0, 1e9))?;
            builder.starts_in(year.map(|year| year as i32));
        } else if self.node.checked_add(1) != Some(number) {
            let detail = format!(
                "node {number} follows node {}; nodes must be numbered consecutively within a track (column `node`)",
                self.node
            );
            return Err(fault(row.line, FailureCode::NotAscending, &detail));
        }
        self.node = number;
        let step = if starts_track { Some(0.0) } else { row.optional("dt_h", dt_h, 0.0, STEP_H_MAX)? };
        let Some(step) = step else { return Err(fault(row.line, FailureCode::BadNumber, "`dt_h` is missing")) };
        // `others` has the columns of the wind, the central and environmental pressure, and the radius.
        let optional_field = |at: usize| others[at].map_or(Ok(None), |column| column.read(header, row));
        let lat = row.optional("lat", lat, -90.0, 90.0)?;
        let lon = row.optional("lon", lon, -180.0, 360.0)?;
        builder.node(
            row.line,
            Time::Step(step),
            [lat, lon, optional_field(0)?, optional_field(1)?, optional_field(2)?, optional_field(3)?],
        )
    }
}
