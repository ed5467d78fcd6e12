//! Finds the variable to analyse (the *field*) in a NetCDF file, along with its time axis and its coordinates.
//!
//! Source: CF Conventions 1.11, chapters 4 and 5. Many files lack CF attributes, so customary names count too.

mod field;

use super::annotations::Annotations;
use super::attributes::Decoding;
use super::grid::{AXES_MAX, Coordinate, Grid, POINTS_MAX, ROUNDING_DEGREES, wrap};
use super::members::{field_fault, file_fault};
use super::netcdf::{Dimension, Header, Variable};
use super::problem::Problem;
use super::source::{Contents, Dataset, ENSEMBLE_MAX, SAMPLES_MAX, Source};
use super::storage::{RANK_MAX, Role};
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use field::{Field, LATITUDE, LONGITUDE, VERTICAL, has_dates};
use forge_contract::adapter::SpecFault;
use forge_event::FailureCode;
use forge_spec::faults::{excerpt, nearest};

/// Maximum number of names listed in an error.
const NAMES_MAX: usize = 20;

/// Returns a variable's name without its group.
pub(super) fn base_name(variable: &Variable) -> &str {
    let (_, name) = split_path(variable);
    name
}

/// Splits a variable's path into its group, with a trailing slash, and its name.
pub(super) fn split_path(variable: &Variable) -> (&str, &str) {
    variable.name.split_at(variable.name.rfind('/').map_or(0, |slash| slash + 1))
}

pub(super) fn text<'a>(variable: &'a Variable, attribute: &str) -> &'a str {
    variable.text(attribute).unwrap_or_default()
}

/// Whether a variable has a customary name for the bounds of a coordinate.
pub(super) fn is_bounds(name: &str) -> bool {
    ["_bnds", "_bounds"].iter().any(|suffix| name.ends_with(suffix))
}

/// Checks that a number of ensemble members, in one file or in all files together, is within the limit.
pub(super) fn check_members(members: u64) -> Result<(), SpecFault> {
    if members <= ENSEMBLE_MAX {
        return Ok(());
    }
    let detail = format!("got {members} ensemble members; the limit is {ENSEMBLE_MAX}");
    Err(field_fault("/spec/members", FailureCode::TooLarge, detail, "use fewer members"))
}

pub(super) fn check_size(samples: u64, grid: &Grid) -> Result<(), SpecFault> {
    if samples <= SAMPLES_MAX && grid.points() <= POINTS_MAX {
        return Ok(());
    }
    let detail = format!(
        "got {samples} samples and {} grid points; the limits are {SAMPLES_MAX} and {POINTS_MAX}",
        grid.points()
    );
    Err(file_fault(FailureCode::TooLarge, detail, "use a coarser grid, a smaller region or fewer samples"))
}

/// Describes the grid, samples and encoding of the NetCDF variable `name`. Without a name, it chooses the one data
/// variable that has the most dimensions.
///
/// # Errors
/// If there is no such variable, or it is not a numeric field within the limits.
pub fn describe(file: &dyn Dataset, name: Option<&str>) -> Result<Source, SpecFault> {
    let header = file.header();
    let (index, lower_rank_fields) = match name {
        Some(name) => (named_field(header, name)?, Vec::new()),
        None => main_field(header)?,
    };
    let variable = &header.variables[index];
    let shape = header.shape(variable);
    let name = excerpt(&variable.name);
    let wrong_rank =
        |what: &str, fix| file_fault(FailureCode::WrongRank, format!("`{name}` has shape {shape:?}: {what}"), fix);
    let choose_another = "choose a variable with dimensions such as (time, lat, lon), as in `var=sst`";
    if !(1..=RANK_MAX).contains(&shape.len()) || shape.contains(&0) || has_repeats(&variable.dimensions) {
        return Err(wrong_rank("it is not a field of values over time and space", choose_another));
    }
    let (decoding, mut warnings) = Decoding::of(variable).map_err(|fault| fault.at(""))?;

    // Tell the dimensions of the samples from those of space.
    let field = Field::new(file, variable);
    let [latitude, longitude] = [LATITUDE, LONGITUDE].map(|role| field.horizontal(&role));
    let lat_lon_dimensions: Vec<usize> =
        latitude.iter().chain(&longitude).flat_map(|found| found.dimensions.clone()).collect();
    let sample_axes = field.sample_axes(&lat_lon_dimensions, &mut warnings);
    // The user cannot have meant the dates of the samples, or a constant variable such as a land mask.
    let is_alternative =
        |other: &&&Variable| !has_dates(other) && sample_axes.time.is_some_and(|at| other.dimensions.contains(&at));
    if let Some(other) = lower_rank_fields.iter().find(is_alternative) {
        let other = excerpt(&other.name);
        let guess = format!("analysed `{name}`, not `{other}`, because it has the most dimensions");
        let text = format!("{guess}; choose one, as in `var={name}`");
        warnings.push(Problem::doubt(FailureCode::AmbiguousVariable, text));
    }
    let is_spatial =
        |at: &usize| !sample_axes.contains(*at) && field.length(*at) > 1 && !is_versions(field.dimension(*at));
    let space: Vec<usize> = variable.dimensions.iter().copied().filter(is_spatial).collect();
    if !(1..=AXES_MAX).contains(&space.len()) {
        return Err(wrong_rank(&format!("expected 1 to {AXES_MAX} spatial dimensions"), choose_another));
    }
    for dimension in &space {
        let axis = field.name(*dimension);
        if field.is_ensemble(*dimension) || field.is_time(*dimension) {
            let what = format!("`{axis}` is a second dimension of time or of members");
            return Err(wrong_rank(&what, "select one of its values, or stack it with the members as `member`"));
        }
        let count = field.length(*dimension);
        let levels = format!("all {count} levels of `{axis}` were analysed together, with equal weights");
        if field.has_role(*dimension, &VERTICAL) {
            warnings.push(Problem::warning(levels));
        } else if space.len() == AXES_MAX && field.is_extra(*dimension, &lat_lon_dimensions) {
            let fix = "rename the dimension to `member` if they are ensemble members, or to `level` if they are levels";
            warnings.push(Problem::doubt(FailureCode::UnknownDimension, format!("{levels}; {fix}")));
        }
    }

    // Read the coordinates of the grid.
    let axes = space.iter().map(|dimension| (field.name(*dimension), field.length(*dimension))).collect();
    let mut grid = Grid { axes, latitude: None, longitude: None, others: Vec::new() };
    let [members, steps] = sample_axes.lengths(header, variable);
    check_members(members)?;
    let samples = members.saturating_mul(steps);
    check_size(samples, &grid)?;
    let read = |found: &Variable| field.coordinate(found, sample_axes, &space).map_err(|fault| fault.at(""));
    grid.latitude = latitude.map(read).transpose()?.map(|found| in_degrees(found, "degrees_north"));
    grid.longitude = longitude.map(read).transpose()?.map(|found| in_degrees(found, "degrees_east"));
    let others = space.iter().filter(|dimension| !lat_lon_dimensions.contains(dimension));
    grid.others =
        others.filter_map(|dimension| field.coordinate_variable(*dimension)).map(read).collect::<Result<_, _>>()?;
    warnings.extend(repeated_meridian(&grid));

    // Read the level and the times of the samples.
    let is_level =
        |found: &&&Variable| VERTICAL.matches(found) && header.shape(found).iter().all(|length| *length == 1);
    let level = field.candidates.iter().find(is_level).map(|found| read(found)).transpose()?;
    let time = field.dates(sample_axes);
    let times = field.times(sample_axes, &mut warnings).map_err(|fault| fault.at(""))?;
    let time_variable = time.and_then(|time| header.variables.iter().position(|other| other.name == time.name));
    let units = excerpt(text(variable, "units"));
    let level = level.map(|found| found.values[0]);
    let contents = Contents { samples, members, variable: name, units, times, level, warnings, ..Contents::default() };
    let role = |at: usize| match space.iter().position(|spatial| *spatial == at) {
        Some(axis) => Role::Space(axis),
        None if sample_axes.time == Some(at) => Role::Time,
        None if sample_axes.member == Some(at) => Role::Member,
        None if is_versions(field.dimension(at)) => Role::Version,
        None => Role::Unit,
    };
    let roles = variable.dimensions.iter().map(|at| (role(*at), field.length(*at))).collect();
    Ok(Source {
        grid,
        contents,
        decoding,
        variable: index,
        axes: sample_axes,
        roles,
        time_variable,
        annotations: Annotations::default(),
    })
}

/// Whether this is the `expver` dimension of an ERA5 reanalysis file, which separates final data from preliminary
/// (ERA5T) data. Each time step has values in only one of the two.
fn is_versions(dimension: &Dimension) -> bool {
    dimension.name == "expver" && dimension.length == 2
}

fn has_repeats(dimensions: &[usize]) -> bool {
    dimensions.iter().collect::<BTreeSet<_>>().len() < dimensions.len()
}

/// Converts a coordinate to degrees if it is in radians, and labels it with `units`.
fn in_degrees(mut coordinate: Coordinate, units: &str) -> Coordinate {
    if coordinate.units.starts_with("rad") {
        for angle in coordinate.values.iter_mut() {
            *angle = angle.to_degrees();
        }
    }
    Coordinate { units: units.into(), ..coordinate }
}

/// Returns a problem if the first and last longitude are the same meridian. Such a repeated column is often added for
/// plotting, and would count twice in the analysis.
fn repeated_meridian(grid: &Grid) -> Option<Problem> {
    // Only a rectilinear grid has a first and a last column to compare.
    grid.rectilinear_axes()?;
    let longitudes = &grid.longitude.as_ref()?.values;
    let span = (longitudes.last()? - longitudes.first()?).abs();
    // Test whether the span is a full turn, give or take rounding.
    if span > 180.0 && wrap(span + ROUNDING_DEGREES) < 2.0 * ROUNDING_DEGREES {
        let text = "the first and last longitude are the same meridian, which counts twice; remove one of them";
        Some(Problem::doubt(FailureCode::RepeatedMeridian, text))
    } else {
        None
    }
}

fn listed<'a>(variables: impl Iterator<Item = &'a Variable>) -> String {
    variables.take(NAMES_MAX).map(|variable| excerpt(&variable.name)).collect::<Vec<_>>().join(", ")
}

/// Returns the index of the variable `name`, or a fault that suggests another.
fn named_field(header: &Header, name: &str) -> Result<usize, SpecFault> {
    let path = name.trim_start_matches('/');
    if let Some(index) = header.variables.iter().position(|variable| variable.name == path) {
        return Ok(index);
    }
    let names: Vec<&str> = header.variables.iter().map(|variable| &*variable.name).collect();
    // Prefer an exact match in a group over a similar name.
    let in_group = header.variables.iter().find(|variable| base_name(variable) == path);
    let fix = match in_group.map(|variable| &*variable.name).or_else(|| nearest(path, &names)) {
        Some(near) => format!("did you mean `var={}`?", excerpt(near)),
        None => format!("available variables: {}", listed(header.variables.iter())),
    };
    let detail = format!("there is no variable `{}`", excerpt(name));
    Err(field_fault("/spec/var", FailureCode::UnknownVariable, detail, fix))
}

/// Chooses the field to analyse: the one data variable that has the most dimensions. Returns its index, and the other
/// fields, which have fewer dimensions.
fn main_field(header: &Header) -> Result<(usize, Vec<&Variable>), SpecFault> {
    const REFERENCES: [&str; 5] = ["coordinates", "bounds", "climatology", "cell_measures", "ancillary_variables"];
    let references = header.variables.iter().flat_map(|variable| REFERENCES.map(|name| text(variable, name)));
    let auxiliary: BTreeSet<&str> = references.flat_map(str::split_whitespace).collect();
    // Text, bounds and coordinates get rank 0, which rules them out, since a field has at least two dimensions.
    let rank = |variable: &Variable| {
        let name = base_name(variable);
        let is_auxiliary = auxiliary.contains(name) || LATITUDE.matches(variable) || LONGITUDE.matches(variable);
        if variable.kind.is_none() || is_bounds(name) || is_auxiliary { 0 } else { variable.dimensions.len() }
    };
    let highest = header.variables.iter().map(rank).max().unwrap_or(0).max(2);
    let fields: Vec<usize> = (0..header.variables.len()).filter(|at| rank(&header.variables[*at]) == highest).collect();
    let (detail, fix) = match fields[..] {
        [only] => {
            return Ok((only, header.variables.iter().filter(|other| (2..highest).contains(&rank(other))).collect()));
        }
        [] => (
            "there is no numeric field (a variable with at least two dimensions)".into(),
            "use a file with a variable over time and space".into(),
        ),
        [first, ..] => (
            format!("there are several fields: {}", listed(fields.iter().map(|at| &header.variables[*at]))),
            format!("choose one, as in `var={}`", excerpt(&header.variables[first].name)),
        ),
    };
    Err(field_fault("/spec/var", FailureCode::UnknownVariable, detail, fix))
}
