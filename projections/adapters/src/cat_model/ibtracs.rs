//! Parser for IBTrACS CSV files, as published by NOAA or re-exported by common tools, and for similar tables.
//!
//! Columns may come in any order. pandas drops the basin `NA`, xarray writes strings as `b'…'` and pads storms with
//! empty rows, and CLIMADA and tropycal use their own column names. If several columns hold the same quantity, the
//! first non-missing one wins, in the order generic, `usa_`, WMO, other agencies. Units come from the row of units or
//! from the column's name, and each agency's winds are converted to 1-minute sustained winds.

use super::builder::{Builder, FormatReader, Time};
use super::geo::wrapped;
use super::header::Header;
use super::mapping::STEP_NUMBERS;
use super::table::{Row, fault, is_missing};
use super::time::{iso, year};
use super::tracks::STEP_H_MAX;
use super::units::{AIR_PRESSURE, Column, RADIUS, TEN_MINUTES, WIND};
use alloc::format;
use alloc::vec::Vec;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;

const VMAX: [&str; 21] = [
    "vmax",
    "max_sustained_wind",
    "max_wind",
    "wind",
    "wind_speed",
    "usa_wind",
    "wmo_wind",
    "tokyo_wind",
    "newdelhi_wind",
    "reunion_wind",
    "bom_wind",
    "nadi_wind",
    "wellington_wind",
    "cma_wind",
    "hko_wind",
    "kma_wind",
    "ds824_wind",
    "td9636_wind",
    "td9635_wind",
    "neumann_wind",
    "mlc_wind",
];
/// Names of wind and radius columns that imply no unit, so using one is a doubt. All other accepted names come
/// from the IBTrACS dataset or the CLIMADA library, which use knots and nautical miles.
const UNITLESS: [&str; 6] = ["vmax", "max_wind", "wind", "wind_speed", "rmax", "rmw"];
const ID: [&str; 9] = ["sid", "ibtracsid", "storm_id", "track_id", "event_id", "id", "track", "storm", "usa_atcf_id"];
const PCEN: [&str; 23] = [
    "pcen",
    "pmin",
    "min_pressure",
    "pressure",
    "pres",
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
    "kma_pres",
    "ds824_pres",
    "td9636_pres",
    "td9635_pres",
    "neumann_pres",
    "mlc_pres",
];
/// Columns of the IBTrACS and IRIS track datasets that are ignored without a warning, because they cannot change a loss
/// or they repeat what another column says.
const DESCRIPTIVE: &str = "category data_provider date date_time dist2land iflag index iso_time landfall month name \
    nature node number numobs original_data r18 storm_dir storm_speed subbasin tc time time_step tint unnamed_0 year";

/// Whether a column belongs to a published format, so that its meaning is known even if the model does not need it.
fn is_published(name: &str) -> bool {
    let has_agency = name.split_once('_').is_some_and(|(agency, _)| {
        agency != "max" && VMAX.iter().any(|wind| wind.strip_suffix("_wind") == Some(agency))
    });
    has_agency || ID.contains(&name) || DESCRIPTIVE.split(' ').any(|known| known == name)
}

/// What the time column holds.
#[derive(Clone, Copy, Debug)]
enum Clock {
    Date,
    /// Hours since the previous row.
    Hours,
    /// The number of a time step of this many hours.
    StepNumber(f64),
}

impl Clock {
    /// Returns the index of the time column, and what it holds.
    fn find(header: &Header) -> Result<(usize, Clock), Fault> {
        const DATES: [&str; 5] = ["iso_time", "isotime", "time", "datetime", "date"];
        let names = [&DATES[..], &STEP_NUMBERS.map(|(name, _)| name), &["dt_h", "tint", "time_step"]].concat();
        let column = header.find(&names)?.ok_or_else(|| header.missing(&["time", "dt_h", "step_3h"]))?;
        let name = header.names()[column].as_str();
        let clock = match STEP_NUMBERS.iter().find(|(step, _)| *step == name) {
            Some((_, hours)) => Clock::StepNumber(*hours),
            None if DATES.contains(&name) => Clock::Date,
            None => Clock::Hours,
        };
        Ok((column, clock))
    }
}

#[derive(Debug)]
struct Columns {
    header: Header,
    id: Option<usize>,
    time: usize,
    clock: Clock,
    lat: usize,
    lon: usize,
    basin: Option<usize>,
    season: Option<usize>,
    agency: Option<usize>,
    track_type: Option<usize>,
    /// The candidate columns, in order of preference, for each of four quantities: maximum wind, central pressure,
    /// environmental pressure and radius of maximum wind.
    quantities: [Vec<Column>; 4],
}

/// Parses an IBTrACS storm track file, or a similar table, row by row.
#[derive(Debug)]
pub struct Reader {
    columns: Columns,
    /// The time of the previous row.
    previous: Option<Time>,
    /// The year in which the latest storm starts, until one of its rows has had an intensity.
    year: Option<i32>,
}

impl Columns {
    /// Finds the columns to read, and warns about those that are ignored or ambiguous.
    fn new(header: Header, builder: &mut Builder) -> Result<Columns, Fault> {
        let lat = header.require(&["lat", "latitude", "cgps_lat", "usa_lat"])?;
        let lon = header.require(&["lon", "longitude", "cgps_lon", "usa_lon"])?;
        let (time, clock) = Clock::find(&header)?;
        let columns = Columns {
            id: header.find(&ID)?,
            time,
            clock,
            lat,
            lon,
            basin: header.find(&["basin", "gen_basin"])?,
            season: header.find(&["season", "year"])?,
            agency: header.find(&["wmo_agency"])?,
            track_type: header.find(&["track_type"])?,
            quantities: [
                WIND.columns(&header, &VMAX)?,
                AIR_PRESSURE.columns(&header, &PCEN)?,
                AIR_PRESSURE.columns(&header, &["penv", "environmental_pressure", "usa_poci"])?,
                RADIUS.columns(&header, &["rmax", "rmw", "radius_max_wind", "usa_rmw", "reunion_rmw", "bom_rmw"])?,
            ],
            header,
        };
        if columns.header.names()[time] == "time_step" {
            let fix = "if it numbers 3-hourly steps, set `tracks_columns.step_3h=time_step`";
            builder
                .warnings
                .add(FailureCode::UnknownUnit, format!("`time_step` was read as hours since the previous row; {fix}"));
        }
        // The file needs at least one of the first two quantities: the wind or the central pressure.
        if columns.quantities[..2].iter().all(Vec::is_empty) {
            return Err(columns.header.missing(&["pcen", "usa_pres", "wmo_pres", "usa_wind", "wmo_wind"]));
        }
        let Columns { id, basin, season, agency, track_type, .. } = columns;
        let mut known_columns = Vec::from([time, lat, lon]);
        known_columns.extend([id, basin, season, agency, track_type].into_iter().flatten());
        known_columns.extend(columns.quantities.iter().flatten().map(|column| column.at));
        let is_read = columns.quantities.each_ref().map(|candidates| !candidates.is_empty());
        builder.report_unknown(&columns.header, is_read, |at, name| known_columns.contains(&at) || is_published(name));
        Ok(columns)
    }

    /// Returns the first non-missing value in the columns that may hold a quantity, and its column. `quantity` is 0 for
    /// the wind, 1 and 2 for the central and environmental pressure, and 3 for the radius.
    fn first(&self, quantity: usize, row: &Row<'_>) -> Result<Option<(f64, &Column)>, Fault> {
        // IBTrACS uses 0 for missing values.
        for column in self.quantities[quantity].iter().filter(|column| !matches!(row.field(column.at), "0" | "0.0")) {
            if let Some(value) = column.read(&self.header, row)? {
                return Ok(Some((value, column)));
            }
        }
        Ok(None)
    }

    /// Converts an agency's wind to a 1-minute sustained wind, with the factors that CLIMADA uses.
    ///
    /// Source: K. R. Knapp and M. C. Kruk, "Quantifying interagency differences in tropical cyclone best-track wind
    /// speed estimates", MWR 138 (2010) 1459, table 1.
    fn one_minute(&self, row: &Row<'_>, (knots, column): (f64, &Column), position: Option<(f64, f64)>) -> f64 {
        let named_agency = self.agency.map(|at| plain(row.field(at))).filter(|agency| !is_missing(agency));
        let agency = match (column.base.strip_suffix("_wind"), named_agency, position) {
            // A column that states its averaging period needs no agency's factor. An empty name selects none.
            _ if column.averaging.is_some() => "",
            (Some("wmo"), Some(agency), _) => agency,
            // If the row names no agency, infer the agency's convention from the position. The South Atlantic (70°W to
            // 10°E) is left out, because no agency is responsible for it.
            (Some("wmo"), None, Some((..0.0, lon))) if !(-70.0..10.0).contains(&wrapped(lon)) => "bom",
            (Some("wmo"), None, Some((0.0.., lon))) if wrapped(lon) >= 100.0 => "tokyo",
            (agency, ..) => agency.unwrap_or(""),
        };
        match agency {
            "tokyo" => ((knots - 23.3) / 0.6).max(knots),
            "reunion" | "bom" | "nadi" | "wellington" | "neumann" | "kma" => knots / TEN_MINUTES,
            "cma" => knots / 0.871,
            "hko" => knots / 0.9,
            _ => knots,
        }
    }

    /// Warns if a value is in a unit that neither the file nor the column's name states.
    fn check_unit(&self, found: Option<(f64, &Column)>, warning: &str, line: u64, builder: &mut Builder) {
        if found.is_some_and(|(_, column)| column.unit.is_none() && UNITLESS.contains(&column.base)) {
            builder.warnings.count(FailureCode::UnknownUnit, ("track point", warning), format_args!("on line {line}"));
        }
    }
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

impl Reader {
    /// Returns a parser for the rows below this header.
    ///
    /// # Errors
    /// Fails if a column is missing or duplicated.
    pub fn new(header: Header, builder: &mut Builder) -> Result<Reader, Fault> {
        Ok(Reader { columns: Columns::new(header, builder)?, previous: None, year: None })
    }

    /// Selects the track that a row belongs to, and returns whether it is new.
    fn select_track(&mut self, row: &Row<'_>, time: Time, builder: &mut Builder) -> Result<bool, Fault> {
        // The hours since the previous row: `None` in the first row, and NaN if the times are relative.
        let step_h = self.previous.replace(time).map(|previous| match (previous, time) {
            (Time::At(before), Time::At(now)) => (now - before) as f64 / 3600.0,
            _ => f64::NAN,
        });
        let is_numbered = matches!(self.columns.clock, Clock::StepNumber(_));
        match (self.columns.id.map(|at| plain(row.field(at))), step_h) {
            (Some(id), _) if builder.is_current(id) && (!is_numbered || step_h > Some(0.0)) => Ok(false),
            // The ID is unchanged but the step number has not increased, so two storms may share an ID. Without dates
            // their rows cannot be told apart, so this is an error.
            (Some(id), _) if is_numbered && builder.is_current(id) => {
                let detail = "the time step does not increase; each storm needs its own ID, and its rows in order";
                Err(fault(row.line, FailureCode::NotAscending, detail))
            }
            (Some(id), _) if is_numbered => builder.start(row.line, id).map(|()| true),
            // An ID that was seen before continues its track, because a file that is sorted by time interleaves storms.
            (Some(id), _) => builder.resume(row.line, id),
            // Without an ID column, the whole file is one track. An implausible step suggests that it has several
            // storms, and gives an error or a doubt.
            (None, None) => builder.start_labelled(row.line, "").map(|()| true),
            (None, Some(hours)) if hours.abs() > STEP_H_MAX => Err(self.columns.header.missing(&["track", "sid"])),
            (None, Some(hours)) if hours > 0.0 && hours <= 24.0 => Ok(false),
            (None, Some(_)) => {
                let what =
                    "assumed to continue the same storm for lack of an ID column; set `tracks_columns.track=NAME`";
                builder.warnings.count(
                    FailureCode::AmbiguousTrack,
                    ("track point", what),
                    format_args!("on line {}", row.line),
                );
                Ok(false)
            }
        }
    }
}

impl FormatReader for Reader {
    fn row(&mut self, row: &Row<'_>, builder: &mut Builder) -> Result<(), Fault> {
        let columns = &mut self.columns;
        columns.header.fits(row)?;
        // A row that gives the columns' units is recognized by `degrees_north` or `deg_north` as its latitude.
        if row.field(columns.lat).starts_with("deg") {
            return columns.quantities.iter_mut().flatten().try_for_each(|column| column.read_unit(row));
        }
        if columns.header.is_repeated(row) {
            return Ok(());
        }
        if columns.track_type.is_some_and(|at| row.field(at).contains("spur")) {
            let what = ("row", "of spur tracks skipped, because they would count a storm twice");
            builder.warnings.count(FailureCode::DuplicateTrack, what, format_args!("on line {}", row.line));
            return Ok(());
        }
        // Longitudes may be unwrapped across the antimeridian in either direction.
        let lat = row.optional("lat", columns.lat, -90.0, 90.0)?;
        let lon = row.optional("lon", columns.lon, -360.0, 540.0)?;
        let read_step_up_to = |max| {
            let step = row.optional(columns.header.given(columns.time), columns.time, 0.0, max)?;
            step.ok_or_else(|| fault(row.line, FailureCode::BadTime, "the time step is missing"))
        };
        let time = match columns.clock {
            Clock::Date => {
                let text = plain(row.field(columns.time));
                // Padding rows have neither a time nor a position.
                if lat.is_none() && is_missing(text) {
                    return Ok(());
                }
                let forms = "expected `1992-08-16 18:00:00` or `1992081618`, in UTC";
                let detail = || format!("invalid time `{}`; {forms}", forge_spec::faults::excerpt(text));
                Time::At(iso(text).ok_or_else(|| fault(row.line, FailureCode::BadTime, &detail()))?)
            }
            Clock::Hours => Time::Step(read_step_up_to(STEP_H_MAX)?),
            Clock::StepNumber(hours) => Time::At(libm::round(read_step_up_to(1e9)? * hours * 3600.0) as i64),
        };
        let is_new = self.select_track(row, time, builder)?;
        let columns = &self.columns;
        if is_new {
            let season = columns.season.and_then(|at| row.field(at).trim_end_matches(".0").parse::<u32>().ok());
            let year_of_date =
                if let (Time::At(seconds), Clock::Date) = (time, columns.clock) { year(seconds) } else { None };
            self.year = season.and_then(|season| season.try_into().ok()).or(year_of_date);
        }

        let vmax = columns.first(0, row)?;
        let pcen = columns.first(1, row)?;
        let penv = columns.first(2, row)?;
        let rmax = columns.first(3, row)?;
        // As in CLIMADA, a storm without any intensity does not lengthen the record, because it can have no loss.
        if vmax.is_some() || pcen.is_some() {
            builder.starts_in(self.year.take());
        }
        if builder.wind.needs_vmax() || pcen.is_none() {
            let warning =
                "assumed to have a 1-minute wind in knots; name the column `vmax_kn` or, say, `vmax_10min_ms`";
            columns.check_unit(vmax, warning, row.line, builder);
        }
        let warning = "assumed to have a radius in nautical miles; name the column `rmax_nm` or `rmax_km`";
        columns.check_unit(rmax, warning, row.line, builder);
        let vmax = vmax.map(|found| columns.one_minute(row, found, lat.zip(lon)));
        let [pcen, penv, rmax] = [pcen, penv, rmax].map(|found| found.map(|(value, _)| value));
        let penv = penv.or_else(|| columns.basin.and_then(|at| basin_pressure(plain(row.field(at)))));
        builder.node(row.line, time, [lat, lon, vmax, pcen, penv, rmax])
    }
}
