//! CSV files with the columns of IBTrACS, in any order.
//!
//! These are the files of NOAA, and what common tools make of them. pandas drops the basin `NA`; xarray writes texts as `b'…'` and pads
//! storms with empty rows; CLIMADA and tropycal have their own column names. If several columns hold a quantity, the first one with a
//! value counts: general columns come before `usa_`, then the WMO's, then other agencies'. Columns with ten-minute winds are ignored.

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
            lat: header.need(&["cgps_lat", "lat", "usa_lat", "latitude"])?,
            lon: header.need(&["cgps_lon", "lon", "usa_lon", "longitude"])?,
            basin: header.find(&["basin", "gen_basin"])?,
            vmax: all(&VMAX)?,
            pcen: all(&PCEN)?,
            penv: all(&["penv", "environmental_pressure", "usa_poci"])?,
            rmax: all(&["rmax", "radius_max_wind", "usa_rmw"])?,
            header,
        };
        if columns.time.is_none() && columns.step.is_none() {
            columns.header.need(&["iso_time", "isotime", "tint"])?;
        }
        if columns.pcen.is_empty() && columns.vmax.is_empty() {
            columns.header.need(&["pcen", "usa_pres", "wmo_pres", "usa_wind", "wmo_wind"])?;
        }
        Ok(columns)
    }
}

/// The first value in some columns.
fn first(row: &Row<'_>, name: &str, places: &[usize], least: f64, most: f64) -> Result<Option<f64>, Fault> {
    for place in places {
        // IBTrACS writes 0 for unknown values.
        if matches!(row.field(*place), "0" | "0.0") && (least > 0.0 || row.field(*place) == "0") {
            continue;
        }
        let found = row.optional(name, *place, least, most)?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// A text without the `b'…'` of Python's bytes.
fn plain(text: &str) -> &str {
    text.strip_prefix("b'").and_then(|text| text.strip_suffix('\'')).unwrap_or(text).trim()
}

/// The usual environmental pressure of a basin. Units: hPa.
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
        // The line of units contains `degrees_north` or `deg_north`.
        if row.field(columns.lat).starts_with("deg") || columns.header.is_repeated(row) {
            return Ok(());
        }
        // Longitudes may continue beyond the date line in both directions.
        let lat = row.optional("lat", columns.lat, -90.0, 90.0)?;
        let lon = row.optional("lon", columns.lon, -360.0, 540.0)?;
        let time = match (columns.time, columns.step) {
            (Some(at), _) => {
                let text = plain(row.field(at));
                // Rows that only pad a storm have neither time nor position.
                if lat.is_none() && is_missing(text) {
                    return Ok(());
                }
                let forms = "write `1992-08-16 18:00:00` or `1992081618`";
                let detail = || format!("the time is `{}`: {forms}", crate::faults::shown(text));
                Time::At(iso(text).ok_or_else(|| fault(row.line, "bad-time", &detail()))?)
            }
            (None, Some(at)) => match row.optional("tint", at, 0.0, super::tracks::STEP_H_MAX)? {
                Some(hours) => Time::Step(hours),
                None => return Err(fault(row.line, "bad-time", "the hours since the node before are missing")),
            },
            (None, None) => return Err(fault(row.line, "missing-column", "there is no column with times")),
        };
        let id = columns.id.map_or("1", |at| plain(row.field(at)));
        if !builder.is_current(id) {
            // In tables sorted by time, rows of several storms alternate.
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
