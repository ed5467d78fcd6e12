//! The `tracks_columns` field, which says what the columns of a track table hold.

use super::header::{Header, normalized};
use super::units::{AIR_PRESSURE, RADIUS, WIND};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;
use forge_spec::faults::{Faults, excerpt};

/// Maps each standard column name to the name of that column in the user's file.
pub type Mapping = BTreeMap<String, String>;

/// Columns that number the time steps of a storm, and the hours per step.
pub const STEP_NUMBERS: [(&str, f64); 3] = [("step_1h", 1.0), ("step_3h", 3.0), ("step_6h", 6.0)];
const NAME_BYTES_MAX: usize = 255;
/// The default `tracks_columns` for files of the IRIS storm dataset. Winds are taken as 1-minute means. That follows
/// the open-gira project, which converts the STORM dataset's winds to 1-minute means and leaves those of IRIS
/// unchanged.
///
/// Source: N. Sparks and R. Toumi, "The Imperial College Storm Model (IRIS) Dataset", Scientific Data 11 (2024) 424.
const IRIS: [(&str, &str); 5] =
    [("track", "tcid"), ("step_3h", "timestep"), ("vmax_ms", "vmax"), ("pcen_mb", "pmin"), ("rmax_km", "rmw")];

/// Returns what a column of this name holds, whatever its unit, or `None` if the name is not a standard column name.
fn role(name: &str) -> Option<&str> {
    match name {
        "track" | "storm_id" => Some("track"),
        "node" | "year" | "basin" | "lat" | "lon" | "time" => Some(name),
        _ if name == "dt_h" || STEP_NUMBERS.iter().any(|(step, _)| *step == name) => Some("time"),
        // Try to parse the name as each quantity with a unit. The column index of 0 is a placeholder.
        _ => [(&WIND, "vmax"), (&AIR_PRESSURE, "pcen"), (&AIR_PRESSURE, "penv"), (&RADIUS, "rmax")]
            .into_iter()
            .find_map(|(quantity, base)| quantity.column(0, name, base).map(|_| base)),
    }
}

/// Checks the spec's `tracks_columns` for the mistakes that can be found without reading the track file.
pub fn check(mapping: &Mapping, faults: &mut Faults) {
    const POINTER: &str = "/spec/tracks_columns";
    for (position, (key, file_column)) in mapping.iter().enumerate() {
        let clashes = |(name, column): &(&String, &String)| {
            role(name) == role(key) || normalized(column) == normalized(file_column)
        };
        if role(key).is_none() {
            let detail = format!(
                "unknown key `{}`; expected track, node, time, dt_h, step_1h, step_3h, step_6h, year, basin, lat, lon, \
                 or vmax, pcen, penv or rmax with a unit",
                excerpt(key)
            );
            let fix = "give the file's column name as the value, as in `tracks_columns.vmax_ms=Wind`";
            faults.add(POINTER, FailureCode::UnknownField, detail, fix);
        } else if file_column.len() > NAME_BYTES_MAX {
            let detail = format!("the column name for `{key}` exceeds {NAME_BYTES_MAX} bytes");
            faults.add(POINTER, FailureCode::OutOfRange, detail, "rename the column in the file");
        } else if let Some((earlier_key, _)) = mapping.iter().take(position).find(clashes) {
            let detail = format!("`{}` and `{key}` refer to the same quantity or column", excerpt(earlier_key));
            faults.add(POINTER, FailureCode::Conflict, detail, "remove one of them");
        }
    }
}

/// Renames the columns of a track file's header as the spec's `tracks_columns` (`mapping`) says. In a file of the IRIS
/// dataset, the columns that `mapping` leaves out are renamed by default.
///
/// # Errors
/// See [`Header::renamed`].
pub fn apply(mapping: &Mapping, header: Header) -> Result<Header, Fault> {
    let is_iris = IRIS.iter().all(|(_, file_column)| header.has(file_column));
    let default_applies = |(key, file_column): &(&str, &str)| {
        is_iris && mapping.iter().all(|(name, column)| role(name) != role(key) && normalized(column) != *file_column)
    };
    let given = mapping.iter().map(|(key, file_column)| (key.as_str(), file_column.as_str()));
    header.renamed(given.chain(IRIS.into_iter().filter(default_applies)))
}
