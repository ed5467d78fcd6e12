//! Parser for IBTrACS CSV files, as published by NOAA or re-exported by common tools.
//!
//! Columns may come in any order. pandas drops the basin `NA`, xarray writes strings as `b'…'` and pads storms with
//! empty rows, and CLIMADA and tropycal use their own column names. If several columns hold the same quantity, the
//! first non-missing one wins, in the order generic, `usa_`, WMO, other agencies. Agencies that report 10-minute
//! sustained winds are not used for wind speed.

use super::table::{Header, Row, fault, is_missing};
use super::time::iso;
use super::tracks::{Builder, FormatReader, PRESSURE, ParsedNode, RMAX_NM_MAX, Time, VMAX_KN_MAX};
use alloc::format;
use alloc::vec::Vec;
use forge_projections::adapter::Fault;

const VMAX: [&str; 9] = [
    "vmax",
    "max_sustained_wind",
    "usa_wind",
    "wmo_wind",
    "newdelhi_wind",
    "ds824_wind",
    "td9636_wind",
    "td9635_wind",
    "mlc_wind",
];
const PCEN: [&str; 18] = [
    "pcen",
    "central_pressure",
    "mslp",
    "usa_pres",
    "wmo_pres",
    "tokyo_pres",
    "newdelhi_pres",
    "reunion_pres",
    "bom_pres",
    "nadi_pres",
    "wellington_pres",
    "cma_pres",
    "hko_pres",
    "ds824_pres",
    "td9636_pres",
    "td9635_pres",
    "neumann_pres",
    "mlc_pres",
];

#[derive(Debug)]
struct Columns {
    header: Header,
    id: Option<usize>,
    time: Option<usize>,
    step: Option<usize>,
    lat: usize,
    lon: usize,
    basin: Option<usize>,
    vmax: Vec<usize>,
    pcen: Vec<usize>,
    penv: Vec<usize>,
    rmax: Vec<usize>,
}

/// Parses the format row by row.
#[derive(Debug, Default)]
pub struct Reader {
    columns: Option<Columns>,
}

impl Columns {
    fn new(header: Header) -> Result<Columns, Fault> {
        let all = |names: &[&str]| {
            names.iter().filter_map(|name| header.find(&[name]).transpose()).collect::<Result<Vec<_>, _>>()
        };
        let columns = Columns {
            id: header.find(&["sid", "ibtracsid", "storm_id", "id"])?,
            time: header.find(&["iso_time", "isotime", "time", "date"])?,
            step: header.find(&["tint", "time_step"])?,
            lat: header.require(&["cgps_lat", "lat", "usa_lat", "latitude"])?,
            lon: header.require(&["cgps_lon", "lon", "usa_lon", "longitude"])?,
            basin: header.find(&["basin", "gen_basin"])?,
            vmax: all(&VMAX)?,
            pcen: all(&PCEN)?,
            penv: all(&["penv", "environmental_pressure", "usa_poci"])?,
            rmax: all(&["rmax", "radius_max_wind", "usa_rmw"])?,
            header,
        };
        if columns.time.is_none() && columns.step.is_none() {
            columns.header.require(&["iso_time", "isotime", "tint"])?;
        }
        if columns.pcen.is_empty() && columns.vmax.is_empty() {
            columns.header.require(&["pcen", "usa_pres", "wmo_pres", "usa_wind", "wmo_wind"])?;
        }
        Ok(columns)
    }
}

/// Returns the first non-missing value among `columns`.
fn first(row: &Row<'_>, name: &str, columns: &[usize], min: f64, max: f64) -> Result<Option<f64>, Fault> {
    for column in columns {
        // IBTrACS uses 0 for missing values.
        if matches!(row.field(*column), "0" | "0.0") && (min > 0.0 || row.field(*column) == "0") {
            continue;
        }
        let found = row.optional(name, *column, min, max)?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Strips the `b'…'` of a Python bytes literal.
fn plain(text: &str) -> &str {
    text.strip_prefix("b'").and_then(|text| text.strip_suffix('\'')).unwrap_or(text).trim()
}

/// Returns a basin's default environmental pressure in hPa.
fn basin_pressure(basin: &str) -> Option<f64> {
    match basin {
        "EP" | "NA" | "SA" => Some(1010.0),
        "NI" | "SI" | "WP" => Some(1005.0),
        "SP" | "AU" => Some(1004.0),
        _ => None,
    }
}

impl FormatReader for Reader {
    fn row(&mut self, row: &Row<'_>, builder: &mut Builder) -> Result<(), Fault> {
        let Some(columns) = &self.columns else {
            self.columns = Some(Columns::new(Header::new(row))?);
            return Ok(());
        };
        row.fits(&columns.header)?;
        // Skip the units row, which has `degrees_north` or `deg_north` here.
        if row.field(columns.lat).starts_with("deg") || columns.header.is_repeated(row) {
            return Ok(());
        }
        // Longitudes may be unwrapped across the antimeridian in either direction.
        let lat = row.optional("lat", columns.lat, -90.0, 90.0)?;
        let lon = row.optional("lon", columns.lon, -360.0, 540.0)?;
        let time = match (columns.time, columns.step) {
            (Some(at), _) => {
                let text = plain(row.field(at));
                // Padding rows have neither a time nor a position.
                if lat.is_none() && is_missing(text) {
                    return Ok(());
                }
                let forms = "expected `1992-08-16 18:00:00` or `1992081618`";
                let detail = || format!("invalid time `{}`; {forms}", crate::faults::excerpt(text));
                Time::At(iso(text).ok_or_else(|| fault(row.line, "bad-time", &detail()))?)
            }
            (None, Some(at)) => match row.optional("tint", at, 0.0, super::tracks::STEP_H_MAX)? {
                Some(hours) => Time::Step(hours),
                None => return Err(fault(row.line, "bad-time", "the time step is missing")),
            },
            (None, None) => return Err(fault(row.line, "missing-column", "missing time column")),
        };
        let id = columns.id.map_or("1", |at| plain(row.field(at)));
        if !builder.is_current(id) {
            // Storms are interleaved in files that are sorted by time.
            builder.resume(row.line, id)?;
        }
        let basin = columns.basin.and_then(|at| basin_pressure(plain(row.field(at))));
        let found = [
            lat,
            lon,
            first(row, "vmax", &columns.vmax, 0.0, VMAX_KN_MAX)?,
            first(row, "pcen", &columns.pcen, PRESSURE.0, PRESSURE.1)?,
            first(row, "penv", &columns.penv, PRESSURE.0, PRESSURE.1)?.or(basin),
            first(row, "rmax", &columns.rmax, 0.0, RMAX_NM_MAX)?,
        ];
        builder.node(ParsedNode::new(row.line, time, found))
    }
}
