//! Recognizes which dimensions and coordinates of a NetCDF variable (the *field* to analyse) are time, latitude,
//! longitude, level and ensemble member.

use super::{base_name, has_repeats, is_versions, split_path, text};
use crate::climate_pca::attributes::Decoding;
use crate::climate_pca::calendar::Times;
use crate::climate_pca::grid::Coordinate;
use crate::climate_pca::netcdf::{Dimension, Variable};
use crate::climate_pca::problem::Problem;
use crate::climate_pca::source::{Dataset, SampleAxes, Slab};
use crate::climate_pca::time_axis::{NUMBER_MAX, TimeAxis};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_spec::faults::{FileFault, excerpt};

/// How to recognize a kind of axis or coordinate. Everything is matched case-insensitively.
pub struct Role {
    names: &'static [&'static str],
    standard_name: &'static str,
    units: &'static [&'static str],
    axis: &'static str,
}

pub const LATITUDE: Role = Role {
    names: &["lat", "latitude", "nav_lat", "lats", "xlat", "tlat", "lat_rho"],
    standard_name: "latitude",
    units: &["degrees_north", "degree_north", "degree_n", "degrees_n", "degreen", "degreesn"],
    axis: "",
};
pub const LONGITUDE: Role = Role {
    names: &["lon", "longitude", "nav_lon", "lons", "xlong", "tlong", "lon_rho"],
    standard_name: "longitude",
    units: &["degrees_east", "degree_east", "degree_e", "degrees_e", "degreee", "degreese"],
    axis: "",
};
const TIME: Role = Role {
    names: &["time", "times", "t", "date", "valid_time", "time_counter", "year", "month", "day"],
    standard_name: "time",
    units: &[],
    axis: "T",
};
pub const VERTICAL: Role = Role {
    names: &[
        "lev",
        "level",
        "plev",
        "pressure_level",
        "model_level",
        "isobaricinhpa",
        "depth",
        "zlev",
        "z",
        "height",
        "altitude",
    ],
    standard_name: "air_pressure",
    units: &["pa", "hpa", "millibar", "millibars", "mbar"],
    axis: "Z",
};
/// How to recognize the dimension of ensemble members. The Python client has the same list of names.
const ENSEMBLE: Role = Role {
    names: &["member", "member_id", "number", "realization", "ens", "ensemble", "ensemble_member"],
    standard_name: "realization",
    units: &[],
    axis: "E",
};
const AREA: Role = Role {
    names: &["area", "cell_area", "areacell", "areacella", "areacello", "tarea"],
    standard_name: "cell_area",
    units: &[],
    axis: "",
};
const HORIZONTAL_NAMES: [&str; 16] = [
    "x",
    "y",
    "i",
    "j",
    "ni",
    "nj",
    "nlat",
    "nlon",
    "xgrid",
    "ygrid",
    "rlat",
    "rlon",
    "lat",
    "lon",
    "latitude",
    "longitude",
];

fn is_among(name: &str, known: &[&str]) -> bool {
    known.iter().any(|known| known.eq_ignore_ascii_case(name))
}

/// Returns whether a variable's units are those of a time coordinate, such as `days since 1970-01-01`.
pub fn has_dates(variable: &Variable) -> bool {
    let units = text(variable, "units").to_ascii_lowercase();
    units.contains(" since ") || units.contains(" as %y")
}

impl Role {
    /// Returns whether a variable's attributes, as opposed to its name, give it this role.
    fn is_declared_by(&self, variable: &Variable) -> bool {
        is_among(text(variable, "units"), self.units)
            || text(variable, "standard_name") == self.standard_name
            || variable.text("axis").is_some_and(|axis| !axis.is_empty() && axis.eq_ignore_ascii_case(self.axis))
    }

    pub fn matches(&self, variable: &Variable) -> bool {
        self.is_declared_by(variable) || is_among(base_name(variable), self.names)
    }
}

/// A variable and its possible coordinates.
pub struct Field<'a> {
    file: &'a dyn Dataset,
    variable: &'a Variable,
    /// Possible coordinates, most likely first: the numeric variables in the field's group and its enclosing groups
    /// that use only the field's dimensions.
    pub candidates: Vec<&'a Variable>,
}

impl<'a> Field<'a> {
    /// Collects the variables that could be coordinates of `variable`: the declared ones first, then those in the
    /// nearest group, then those with the fewest dimensions.
    pub fn new(file: &'a dyn Dataset, variable: &'a Variable) -> Field<'a> {
        let declared: BTreeSet<&str> = text(variable, "coordinates").split_whitespace().collect();
        // A candidate is numeric, is in the field's group or an enclosing one, and has only dimensions of the field.
        let is_candidate = |other: &&Variable| {
            other.kind.is_some()
                && other.name != variable.name
                && variable.name.starts_with(split_path(other).0)
                && other.dimensions.iter().all(|dimension| variable.dimensions.contains(dimension))
                && !has_repeats(&other.dimensions)
                && !other.dimensions.iter().any(|dimension| is_versions(&file.header().dimensions[*dimension]))
        };
        let mut candidates: Vec<&Variable> = file.header().variables.iter().filter(is_candidate).collect();
        candidates.sort_by_key(|other| {
            let (group, name) = split_path(other);
            (!declared.contains(name), core::cmp::Reverse(group.len()), other.dimensions.len())
        });
        Field { file, variable, candidates }
    }

    pub fn dimension(&self, dimension: usize) -> &Dimension {
        &self.file.header().dimensions[dimension]
    }

    pub fn name(&self, dimension: usize) -> String {
        excerpt(&self.dimension(dimension).name)
    }

    pub fn length(&self, dimension: usize) -> u64 {
        self.dimension(dimension).length
    }

    /// Yields the possible coordinate variables that vary along `dimension` and along no other, or that are scalar if
    /// `dimension` is `None`. Dimensions of length 1, and any other dimension of ensemble members, are ignored.
    fn along(&self, dimension: Option<usize>) -> impl Iterator<Item = &'a Variable> {
        let counts = |at: &usize| self.length(*at) > 1 && (Some(*at) == dimension || !self.is_ensemble(*at));
        let counted: Vec<usize> = self.variable.dimensions.iter().copied().filter(counts).collect();
        let wanted = dimension.filter(counts);
        let fits =
            move |other: &&Variable| other.dimensions.iter().copied().filter(|at| counted.contains(at)).eq(wanted);
        self.candidates.iter().copied().filter(fits)
    }

    /// Returns a dimension's coordinate variable, which has the same name.
    pub fn coordinate_variable(&self, dimension: usize) -> Option<&'a Variable> {
        let is_own = |other: &&Variable| other.dimensions == [dimension] && self.is_named_after(other, dimension);
        self.candidates.iter().copied().find(is_own)
    }

    fn is_named_after(&self, variable: &Variable, dimension: usize) -> bool {
        base_name(variable) == self.dimension(dimension).name
    }

    /// Returns whether a dimension has this role, by its name or by the attributes of its coordinate.
    pub fn has_role(&self, dimension: usize, role: &Role) -> bool {
        is_among(&self.dimension(dimension).name, role.names)
            || self.coordinate_variable(dimension).is_some_and(|own| role.is_declared_by(own))
    }

    pub fn is_time(&self, dimension: usize) -> bool {
        self.has_role(dimension, &TIME) || self.coordinate_variable(dimension).is_some_and(has_dates)
    }

    pub fn is_ensemble(&self, dimension: usize) -> bool {
        self.has_role(dimension, &ENSEMBLE)
    }

    /// Whether a dimension appears not to be horizontal: it has no customary name such as `x` or `lat`, and is not in
    /// `spanned`, the dimensions that the latitude and longitude variables use.
    pub fn is_extra(&self, dimension: usize, spanned: &[usize]) -> bool {
        !spanned.contains(&dimension) && !is_among(&self.dimension(dimension).name, &HORIZONTAL_NAMES)
    }

    /// Finds the latitudes or longitudes, preferring those that are declared as such.
    pub fn horizontal(&self, role: &Role) -> Option<&'a Variable> {
        let all = || self.candidates.iter().copied();
        all().find(|other| role.is_declared_by(other)).or_else(|| all().find(|other| role.matches(other)))
    }

    /// Returns the dimensions along which the samples lie: time and, if there is one, the dimension of ensemble
    /// members.
    pub fn sample_axes(&self, lat_lon_dimensions: &[usize], warnings: &mut Vec<Problem>) -> SampleAxes {
        let time = self.time_dimension(lat_lon_dimensions, warnings);
        let is_member = |at: &usize| Some(*at) != time && self.length(*at) > 1 && self.is_ensemble(*at);
        SampleAxes { time, member: self.variable.dimensions.iter().copied().find(is_member) }
    }

    /// Returns the dimension of time, or the one that takes its place. It is `None` if the variable is a single sample.
    fn time_dimension(&self, lat_lon_dimensions: &[usize], warnings: &mut Vec<Problem>) -> Option<usize> {
        let candidates = || self.variable.dimensions.iter().copied().filter(|at| !is_versions(self.dimension(*at)));
        let is_long = |dimension: &usize| self.length(*dimension) > 1;
        let times = || candidates().filter(|dimension| self.is_time(*dimension));
        let unassigned = || {
            candidates().filter(|dimension| {
                self.is_extra(*dimension, lat_lon_dimensions) && !self.has_role(*dimension, &VERTICAL)
            })
        };
        let is_dated = |at: &usize| !self.is_ensemble(*at) && self.along(Some(*at)).any(has_dates);
        // In order of preference: several times, dates or ensemble members; a single time; the record dimension.
        let recognized = times()
            .find(is_long)
            .or_else(|| unassigned().filter(is_long).find(is_dated))
            .or_else(|| candidates().filter(is_long).find(|dimension| self.is_ensemble(*dimension)))
            .or_else(|| times().next())
            .or_else(|| unassigned().find(|dimension| self.dimension(*dimension).record));
        // A variable of cell areas is not expected to have samples, so no dimension is guessed for it.
        if recognized.is_some() || AREA.matches(self.variable) {
            return recognized;
        }
        let guess = unassigned().next()?;
        let text = format!("there is no time axis, so `{}` was taken to count samples", self.name(guess));
        warnings.push(Problem::warning(text));
        Some(guess)
    }

    /// Reads the values of a possible coordinate variable.
    fn values(&self, variable: &Variable, slab: &Slab) -> Result<Vec<f64>, FileFault> {
        let (decoding, _) = Decoding::of(variable)?;
        let bytes = self.file.read(variable, slab)?;
        let mut values = vec![0.0; bytes.len() / decoding.number.bytes() as usize];
        // Ignore `valid_range` for coordinates. It is often copied from a file with other conventions, and would mark
        // good values as missing.
        Decoding { valid: None, ..decoding }.decode(&bytes, f64::NAN, &mut values);
        Ok(values)
    }

    /// Reads a coordinate at the first sample. `space` lists the dimensions that are the grid's axes.
    pub fn coordinate(
        &self,
        variable: &Variable,
        samples: SampleAxes,
        space: &[usize],
    ) -> Result<Coordinate, FileFault> {
        let axes = variable.dimensions.iter().filter_map(|dimension| space.iter().position(|axis| axis == dimension));
        let name = excerpt(base_name(variable));
        let units = excerpt(text(variable, "units"));
        let values = self.values(variable, &samples.slab(variable, 0, 0..1))?;
        Ok(Coordinate { name, units, axes: axes.collect(), values })
    }

    /// Finds the coordinate that has the dates of the samples, which may be a scalar if there is only one.
    pub fn dates(&self, samples: SampleAxes) -> Option<&'a Variable> {
        let dated = self.along(samples.time).filter(|other| has_dates(other));
        // Prefer a variable whose attributes declare it as the time to one that only has a matching name. In files
        // converted from GRIB, `time` is the start of the forecast, and `valid_time` is the one that we need.
        dated.min_by_key(|other| (!TIME.is_declared_by(other), !TIME.matches(other)))
    }

    /// Reads the times of the samples: their dates if they have any, and otherwise plain numbers.
    pub fn times(&self, samples: SampleAxes, warnings: &mut Vec<Problem>) -> Result<TimeAxis, FileFault> {
        let Some(coordinate) = self.dates(samples) else { return self.numeric_times(samples) };
        let units = text(coordinate, "units");
        let calendar = text(coordinate, "calendar");
        if let Some(times) = Times::decode(units, calendar, &self.time_values(coordinate, samples)?) {
            return Ok(TimeAxis::Dates(times));
        }
        warnings.push(Problem::warning(format!(
            "ignored the time coordinate, which has missing values or unsupported units (`{}`) or calendar (`{}`)",
            excerpt(units),
            excerpt(calendar)
        )));
        Ok(unreadable(coordinate))
    }

    /// Reads the times of a field that has no dates.
    fn numeric_times(&self, samples: SampleAxes) -> Result<TimeAxis, FileFault> {
        if samples.time.is_some_and(|dimension| self.is_ensemble(dimension)) {
            return Ok(TimeAxis::Absent);
        }
        let is_own = |other: &Variable| samples.time.is_some_and(|dimension| self.is_named_after(other, dimension));
        let tells_time = |other: &&Variable| TIME.matches(other) || is_own(other);
        let mut found: Vec<&Variable> = self.along(samples.time).filter(tells_time).collect();
        found.sort_by_key(|other| (!TIME.is_declared_by(other), !is_own(other)));
        let Some(coordinate) = found.first() else {
            // A variable without a numeric type holds text, such as WRF's `Times`.
            let is_text = |other: &&Variable| other.kind.is_none() && other.dimensions.first() == samples.time.as_ref();
            let labels = self.file.header().variables.iter().filter(is_text).find(tells_time);
            return Ok(labels.map_or(TimeAxis::Absent, unreadable));
        };
        let values = self.time_values(coordinate, samples)?;
        // A name alone does not show that a coordinate is the whole time: `year` and `month` may each be a part of it.
        let is_whole = TIME.is_declared_by(coordinate)
            || is_own(coordinate)
            || (found.len() == 1 && values.is_sorted_by(|earlier, later| earlier < later));
        if is_whole && values.iter().all(|time| time.abs() <= NUMBER_MAX) {
            Ok(TimeAxis::Numbers { units: excerpt(text(coordinate, "units")), values })
        } else {
            Ok(unreadable(coordinate))
        }
    }

    /// Reads the values of a time coordinate: one per time step, or one per sample if the times differ between ensemble
    /// members.
    fn time_values(&self, coordinate: &Variable, samples: SampleAxes) -> Result<Vec<f64>, FileFault> {
        let header = self.file.header();
        let values = self.values(coordinate, &[])?;
        let [members, _] = samples.lengths(header, coordinate);
        Ok(if members > 1 { samples.broadcast(header, coordinate, &values) } else { values })
    }
}

fn unreadable(coordinate: &Variable) -> TimeAxis {
    TimeAxis::Unreadable(excerpt(base_name(coordinate)))
}
