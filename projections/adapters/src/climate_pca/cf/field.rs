//! Recognizes the dimensions and the coordinates of a field.

use super::{base_name, has_repeats, is_versions, split_path, text};
use crate::climate_pca::attributes::Decoding;
use crate::climate_pca::calendar::Times;
use crate::climate_pca::grid::Coordinate;
use crate::climate_pca::netcdf::{Dimension, Variable};
use crate::climate_pca::source::Dataset;
use crate::faults::{FileFault, excerpt};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};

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
    names: &["time", "t", "date", "valid_time", "time_counter", "year", "month", "day"],
    standard_name: "time",
    units: &[],
    axis: "T",
};
pub const VERTICAL: Role = Role {
    names: &["lev", "level", "plev", "pressure_level", "isobaricinhpa", "depth", "zlev", "z", "height", "altitude"],
    standard_name: "air_pressure",
    units: &["pa", "hpa", "millibar", "millibars", "mbar"],
    axis: "Z",
};
pub const ENSEMBLE: Role = Role {
    names: &["member", "member_id", "number", "realization", "ens", "ensemble"],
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
fn has_dates(variable: &Variable) -> bool {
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

    /// Yields the possible coordinates that have only this dimension.
    fn along(&self, dimension: usize) -> impl Iterator<Item = &'a Variable> {
        self.candidates.iter().copied().filter(move |other| other.dimensions == [dimension])
    }

    /// Returns a dimension's coordinate variable, which has the same name.
    pub fn coordinate_variable(&self, dimension: usize) -> Option<&'a Variable> {
        self.along(dimension).find(|other| base_name(other) == self.dimension(dimension).name)
    }

    /// Returns whether a dimension has this role, by its name or by the attributes of its coordinate.
    pub fn has_role(&self, dimension: usize, role: &Role) -> bool {
        is_among(&self.dimension(dimension).name, role.names)
            || self.coordinate_variable(dimension).is_some_and(|own| role.is_declared_by(own))
    }

    pub fn is_time(&self, dimension: usize) -> bool {
        self.has_role(dimension, &TIME) || self.coordinate_variable(dimension).is_some_and(has_dates)
    }

    /// Whether nothing suggests that a dimension is horizontal. `spanned` lists the dimensions of latitude and
    /// longitude.
    pub fn is_extra(&self, dimension: usize, spanned: &[usize]) -> bool {
        !spanned.contains(&dimension) && !is_among(&self.dimension(dimension).name, &HORIZONTAL_NAMES)
    }

    /// Finds the latitudes or longitudes, preferring those that are declared as such.
    pub fn horizontal(&self, role: &Role) -> Option<&'a Variable> {
        let all = || self.candidates.iter().copied();
        all().find(|other| role.is_declared_by(other)).or_else(|| all().find(|other| role.matches(other)))
    }

    /// Returns the dimension that counts samples, or `None` if the variable is a single sample.
    pub fn sample_dimension(&self, lat_lon_dimensions: &[usize], warnings: &mut Vec<String>) -> Option<usize> {
        let candidates = || self.variable.dimensions.iter().copied().filter(|at| !is_versions(self.dimension(*at)));
        let is_long = |dimension: &usize| self.length(*dimension) > 1;
        let times = || candidates().filter(|dimension| self.is_time(*dimension));
        let unassigned = || {
            candidates().filter(|dimension| {
                self.is_extra(*dimension, lat_lon_dimensions) && !self.has_role(*dimension, &VERTICAL)
            })
        };
        // In order of preference: several times, ensemble members or dates; a single time; the record dimension.
        let recognized = times()
            .find(is_long)
            .or_else(|| candidates().filter(is_long).find(|dimension| self.has_role(*dimension, &ENSEMBLE)))
            .or_else(|| unassigned().filter(is_long).find(|dimension| self.along(*dimension).any(has_dates)))
            .or_else(|| times().next())
            .or_else(|| unassigned().find(|dimension| self.dimension(*dimension).record));
        // A variable of cell areas is not expected to have samples, so no dimension is guessed for it.
        if recognized.is_some() || AREA.matches(self.variable) {
            return recognized;
        }
        let guess = unassigned().next()?;
        warnings.push(format!("there is no time axis, so `{}` was taken to count samples", self.name(guess)));
        Some(guess)
    }

    /// Reads the values of a possible coordinate variable. Along the dimension `fixed`, only the first index is read.
    fn values(&self, variable: &Variable, fixed: Option<usize>) -> Result<Vec<f64>, FileFault> {
        let (decoding, _) = Decoding::of(variable)?;
        let axis = variable.dimensions.iter().position(|dimension| Some(*dimension) == fixed);
        let bytes = self.file.read(variable, axis.map(|axis| (axis, 0..1)))?;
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
        sample: Option<usize>,
        space: &[usize],
    ) -> Result<Coordinate, FileFault> {
        let axes = variable.dimensions.iter().filter_map(|dimension| space.iter().position(|axis| axis == dimension));
        let name = excerpt(base_name(variable));
        let units = excerpt(text(variable, "units"));
        Ok(Coordinate { name, units, axes: axes.collect(), values: self.values(variable, sample)? })
    }

    /// Finds the time coordinate of the samples, which may be a scalar if there is only one.
    pub fn time(&self, sample: Option<usize>) -> Option<&'a Variable> {
        let long = |dimension: &usize| self.length(*dimension) > 1;
        // Apart from dimensions of length 1, the coordinate must span exactly the samples.
        let fits = |other: &&Variable| other.dimensions.iter().copied().filter(long).eq(sample.filter(long));
        let dated = self.candidates.iter().copied().filter(fits).filter(|other| has_dates(other));
        // Prefer a variable whose attributes declare it as the time to one that only has a matching name. In files
        // converted from GRIB, `time` is the start of the forecast, and `valid_time` is the one that we need.
        dated.min_by_key(|other| (!TIME.is_declared_by(other), !TIME.matches(other)))
    }

    /// Decodes the time coordinate.
    pub fn times(&self, coordinate: Option<&Variable>, warnings: &mut Vec<String>) -> Result<Option<Times>, FileFault> {
        let Some(coordinate) = coordinate else { return Ok(None) };
        let units = text(coordinate, "units");
        let calendar = text(coordinate, "calendar");
        let times = Times::decode(units, calendar, &self.values(coordinate, None)?);
        if times.is_none() {
            warnings.push(format!(
                "ignored the time coordinate, which has missing values or unsupported units (`{}`) or calendar (`{}`)",
                excerpt(units),
                excerpt(calendar)
            ));
        }
        Ok(times)
    }
}
