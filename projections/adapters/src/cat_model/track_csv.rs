//! Parser for Forge Hub's native track format: `track,node,dt_h,lat,lon,vmax_kn,pcen_mb,penv_mb,rmax_nm`.
//!
//! `dt_h` is the time since the previous node and is ignored for the first. `node` increments by one within a track.
//! The last four columns are optional, but each track needs either wind speeds or central pressures.

use super::table::{Header, Row, fault};
use super::tracks::{Builder, FormatReader, PRESSURE, ParsedNode, RMAX_NM_MAX, STEP_H_MAX, Time, VMAX_KN_MAX};
use alloc::format;
use forge_projections::adapter::Fault;

#[derive(Debug)]
struct Columns {
    header: Header,
    /// `track`, `node`, `dt_h`, `lat`, `lon`.
    needed: [usize; 5],
    /// `vmax_kn`, `pcen_mb`, `penv_mb`, `rmax_nm`.
    others: [Option<usize>; 4],
}

/// Parses the format row by row.
#[derive(Debug, Default)]
pub struct Reader {
    columns: Option<Columns>,
    node: u64,
}

impl Columns {
    fn new(header: Header) -> Result<Columns, Fault> {
        let mut needed = [0; 5];
        for (column, name) in needed.iter_mut().zip(["track", "node", "dt_h", "lat", "lon"]) {
            *column = header.require(&[name])?;
        }
        header.require(&["pcen_mb", "vmax_kn"])?;
        let find = |name| header.find(&[name]);
        let others = [find("vmax_kn")?, find("pcen_mb")?, find("penv_mb")?, find("rmax_nm")?];
        Ok(Columns { header, needed, others })
    }
}

impl FormatReader for Reader {
    fn row(&mut self, row: &Row<'_>, builder: &mut Builder) -> Result<(), Fault> {
        let Some(Columns { header, needed, others }) = &self.columns else {
            self.columns = Some(Columns::new(Header::new(row))?);
            return Ok(());
        };
        if header.is_repeated(row) {
            return Ok(());
        }
        row.fits(header)?;
        let [track, node, dt_h, lat, lon] = *needed;
        let track = row.field(track);
        // pandas writes integers as `3.0` if their column has missing values.
        let Ok(number) = row.field(node).trim_end_matches(".0").parse::<u64>() else {
            return Err(fault(row.line, "bad-number", "`node` must be a non-negative integer"));
        };
        let first = !builder.is_current(track);
        if first {
            builder.start(row.line, track)?;
        } else if self.node.checked_add(1) != Some(number) {
            let detail = format!(
                "node {number} follows node {}; nodes must be numbered consecutively within a track",
                self.node
            );
            return Err(fault(row.line, "not-ascending", &detail));
        }
        self.node = number;
        let step = if first { Some(0.0) } else { row.optional("dt_h", dt_h, 0.0, STEP_H_MAX)? };
        let Some(step) = step else { return Err(fault(row.line, "bad-number", "`dt_h` is missing")) };
        let other = |column: usize, name: &str, min: f64, max: f64| {
            others[column].map_or(Ok(None), |at| row.optional(name, at, min, max))
        };
        let found = [
            row.optional("lat", lat, -90.0, 90.0)?,
            row.optional("lon", lon, -180.0, 360.0)?,
            other(0, "vmax_kn", 0.0, VMAX_KN_MAX)?,
            other(1, "pcen_mb", PRESSURE.0, PRESSURE.1)?,
            other(2, "penv_mb", PRESSURE.0, PRESSURE.1)?,
            other(3, "rmax_nm", 0.0, RMAX_NM_MAX)?,
        ];
        builder.node(ParsedNode::new(row.line, Time::Step(step), found))
    }
}
