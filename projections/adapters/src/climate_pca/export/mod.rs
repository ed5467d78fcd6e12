//! Writes the result as a NetCDF file, with the coordinates and the metadata of the input files.

mod classic;

use super::annotations::{Annotations, Axis, Companion, Role, extent};
use super::catalog::Catalog;
use super::netcdf::AttributeValue;
use super::result::ClimatePcaResult;
use crate::number::Number;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use classic::Variable;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use forge_spec::results::Float;

/// The indices of the output file's dimensions. The grid's dimensions start at `GRID`.
const MODE: usize = 0;
const SAMPLE: usize = 1;
const GRID: usize = 2;
const OWN_NAMES: [&str; 9] = [
    "mode",
    "sample",
    "eigenvalue",
    "variance_fraction",
    "variance_fraction_error",
    "north_error",
    "weight",
    "pc",
    "eof",
];

/// Writes the NetCDF output to a blob, and returns its digest and size. `pcs` holds the principal components as samples
/// × modes, and `eofs` yields each mode's spatial pattern in the grid order of the output.
///
/// # Errors
/// If an EOF cannot be read or the file cannot be stored.
pub fn store(
    catalog: &Catalog,
    annotations: &Annotations,
    result: &ClimatePcaResult,
    pcs: Vec<f64>,
    eofs: impl Iterator<Item = Result<Vec<f64>, Fault>>,
    blobs: &dyn Blobs,
) -> Result<(Digest, u64), Fault> {
    let mut file = Builder::new(catalog, annotations, result.eigenvalues.len() as u64);
    file.add_samples();
    file.add_grid();
    for companion in &annotations.companions {
        file.add_companion(companion);
    }
    file.remove_dangling_bounds();
    file.add_results(result, pcs);

    let global = global_attributes(annotations);
    let header = |begin| classic::header(&file.dimensions, &global, &file.variables, begin);
    // The header holds the offsets of the values that follow it, so it is encoded once just to learn its length.
    let head = header(header(0).len() as u64);
    let values = file.variables.iter().map(|variable| Ok(variable.encode()));
    let eofs = eofs.map(|eof| Ok(classic::numbers(Number::BigF64, &eof?)));
    blobs.put(&mut core::iter::once(Ok(head)).chain(values).chain(eofs))
}

/// Returns the output's global attributes: the input's global attributes, plus those of the input field with a prefix,
/// since no output variable corresponds to that field.
fn global_attributes(annotations: &Annotations) -> Vec<(String, AttributeValue)> {
    let mut attributes = vec![("Conventions".into(), AttributeValue::Text("CF-1.8".into()))];
    attributes.extend(annotations.global.0.iter().cloned());
    let mut used_names: Vec<String> = attributes.iter().map(|(name, _)| String::clone(name)).collect();
    for (name, value) in &annotations.field.0 {
        attributes.push((unique(&format!("input_{name}"), &mut used_names), value.clone()));
    }
    attributes
}

struct Builder<'a> {
    catalog: &'a Catalog,
    annotations: &'a Annotations,
    dimensions: Vec<(String, u64)>,
    variables: Vec<Variable>,
    /// The names of all dimensions and variables.
    taken: Vec<String>,
    /// The names of the coordinates that label the samples. They become the `coordinates` attribute of the principal
    /// components.
    of_samples: Vec<String>,
    /// The names of the coordinates that label the grid points. They become the `coordinates` attribute of the spatial
    /// patterns (EOFs).
    of_points: Vec<String>,
    /// The time from which the output counts seconds, if it has times.
    epoch: Option<i64>,
}

impl<'a> Builder<'a> {
    /// Starts a file that has only the `mode` dimension and its coordinate.
    fn new(catalog: &'a Catalog, annotations: &'a Annotations, modes: u64) -> Builder<'a> {
        let numbers = Variable::new("mode", &[MODE], Number::BigI32, (1..=modes).map(|mode| mode as f64).collect());
        Builder {
            catalog,
            annotations,
            dimensions: vec![("mode".into(), modes)],
            variables: vec![numbers.with("long_name", "mode number")],
            taken: OWN_NAMES.map(String::from).into(),
            of_samples: Vec::new(),
            of_points: Vec::new(),
            epoch: None,
        }
    }

    /// Adds the dimension of the samples, and their dates if known.
    fn add_samples(&mut self) {
        let catalog = self.catalog;
        // Name the dimension `time` only if the times strictly increase, as the CF conventions require of a dimension's
        // own coordinate. An ensemble repeats its times, so its dimension is named `sample`.
        let is_series = catalog.times.as_ref().is_some_and(|times| times.seconds.is_sorted_by(|a, b| a < b));
        self.dimensions.push((if is_series { "time" } else { "sample" }.into(), catalog.size.samples));
        if let Some(times) = &catalog.times {
            // Times count from the start of the first sample's year, but from year 1 at the earliest.
            let year = times.calendar.date(times.seconds[0]).0.max(1);
            let epoch = times.calendar.start_of(year, 1, 1);
            self.epoch = Some(epoch);
            self.taken.push("time".into());
            if !is_series {
                self.of_samples.push("time".into());
            }
            let seconds = times.seconds.iter().map(|time| (time - epoch) as f64).collect();
            let time = Variable::new("time", &[SAMPLE], Number::BigF64, seconds)
                .with("units", &format!("seconds since {year:04}-01-01 00:00:00"))
                .with("calendar", times.calendar.name());
            self.add_described(time, |companion| companion.role == Role::Time);
        }
    }

    /// Adds the dimensions and the coordinates of the grid.
    fn add_grid(&mut self) {
        let grid = &self.catalog.grid;
        for (name, length) in &grid.axes {
            self.dimensions.push((unique(name, &mut self.taken), *length));
        }
        for coordinate in grid.coordinates() {
            let axes: Vec<usize> = coordinate.axes.iter().map(|axis| GRID + axis).collect();
            let name = self.coordinate_name(&coordinate.name, &axes);
            let variable = Variable::new(&name, &axes, Number::BigF64, coordinate.values.clone());
            self.add_described(variable.with("units", &coordinate.units), |companion| {
                companion.name == coordinate.name
            });
        }
    }

    /// Adds a coordinate of the analysis, with the attributes that it has in the input.
    fn add_described(&mut self, mut variable: Variable, is_source: impl Fn(&Companion) -> bool) {
        let mut companions = self.annotations.companions.iter();
        if let Some(source) = companions.find(|companion| companion.values.is_none() && is_source(companion)) {
            variable.attributes.extend(source.attributes.0.iter().cloned());
        }
        self.variables.push(variable);
    }

    /// Returns the name of a coordinate in the output. Unless the coordinate is named after its only dimension, it is
    /// also recorded for the `coordinates` attributes of the results.
    fn coordinate_name(&mut self, name: &str, dimensions: &[usize]) -> String {
        // A coordinate is a dimension's own if it spans only that dimension and had the same name in the input. It then
        // takes the dimension's name in the output, which may differ.
        if let [dimension] = *dimensions {
            let dimension_name = &self.dimensions[dimension].0;
            let axis = dimension.checked_sub(GRID).and_then(|axis| self.catalog.grid.axes.get(axis));
            if axis.map_or(dimension_name, |(original, _)| original) == name && !self.has_variable(dimension_name) {
                return dimension_name.clone();
            }
        }
        let name = unique(name, &mut self.taken);
        // These two lists become the `coordinates` attributes of the results. A scalar coordinate is in both.
        if dimensions.iter().all(|dimension| *dimension == SAMPLE) {
            self.of_samples.push(name.clone());
        }
        if dimensions.iter().all(|dimension| (GRID..GRID + self.catalog.grid.axes.len()).contains(dimension)) {
            self.of_points.push(name.clone());
        }
        name
    }

    fn has_variable(&self, name: &str) -> bool {
        self.variables.iter().any(|variable| variable.name == name)
    }

    /// Returns the index of a dimension, which is added if it is new.
    fn dimension(&mut self, axis: &Axis) -> usize {
        match axis {
            Axis::Sample => SAMPLE,
            Axis::Grid(axis) => GRID + axis,
            Axis::Other(name, length) => {
                let known = self.dimensions.iter().position(|(its_name, size)| its_name == name && size == length);
                known.unwrap_or_else(|| {
                    self.dimensions.push((unique(name, &mut self.taken), *length));
                    self.dimensions.len() - 1
                })
            }
        }
    }

    /// Copies a variable that describes the input data, such as labels or cell bounds, to the output. The time and grid
    /// coordinates are skipped, because they are added separately.
    fn add_companion(&mut self, companion: &Companion) {
        let Some(mut values) = companion.values.clone() else { return };
        if let (Role::TimeBounds, AttributeValue::Numbers(_, seconds)) = (companion.role, &mut values) {
            // Without an epoch, the output has no times, so their bounds are dropped too. That happens if the files'
            // times could not be joined, which has already produced a warning.
            let Some(epoch) = self.epoch else { return };
            for second in seconds.iter_mut() {
                *second -= epoch as f64;
            }
        }
        let mut dimensions: Vec<usize> = companion.axes.iter().map(|axis| self.dimension(axis)).collect();
        let name = match companion.role {
            Role::Coordinate => self.coordinate_name(&companion.name, &dimensions),
            _ => unique(&companion.name, &mut self.taken),
        };
        let mut attributes = companion.attributes.0.clone();
        if matches!(values, AttributeValue::Text(_)) {
            let (_, width) = extent(&values);
            dimensions.push(self.dimension(&Axis::Other(format!("string{width}"), width)));
            attributes.push(("_Encoding".into(), AttributeValue::Text("utf-8".into())));
        }
        self.variables.push(Variable { name, dimensions, attributes, values });
    }

    /// Removes the attributes that refer to bounds that the output lacks.
    fn remove_dangling_bounds(&mut self) {
        for variable in &mut self.variables {
            variable.attributes.retain(|(name, value)| match (name.as_str(), value) {
                ("bounds" | "climatology", AttributeValue::Text(target)) => self.taken.contains(target),
                _ => true,
            });
        }
    }

    /// Adds the variables of the analysis itself.
    fn add_results(&mut self, result: &ClimatePcaResult, pcs: Vec<f64>) {
        let catalog = self.catalog;
        let doubles = |name: &str, dimensions: &[usize], long_name: &str, values: Vec<f64>| {
            Variable::new(name, dimensions, Number::BigF64, values).with("long_name", long_name)
        };
        let per_mode = |name, long_name, values: &[Float]| {
            doubles(name, &[MODE], long_name, values.iter().map(|value| value.0).collect())
        };
        let mapping = match self.annotations.field.get("grid_mapping") {
            Some(AttributeValue::Text(name)) if self.has_variable(name) => name.as_str(),
            _ => "",
        };
        let of_points = self.of_points.join(" ");
        let on_grid = |variable: Variable| variable.with("coordinates", &of_points).with("grid_mapping", mapping);
        let squared_units = if catalog.units.is_empty() { String::new() } else { format!("({})^2", catalog.units) };
        let space: Vec<usize> = (GRID..GRID + catalog.grid.axes.len()).collect();
        let weights = catalog.in_output_order(catalog.weights.iter().copied());
        let fraction_errors = result.variance_fraction_error.as_ref().expect("a new result has its errors");
        let pc = doubles("pc", &[SAMPLE, MODE], "principal component", pcs).with("units", &catalog.units);
        self.variables.extend([
            per_mode("eigenvalue", "variance of the mode", &result.eigenvalues).with("units", &squared_units),
            per_mode("variance_fraction", "fraction of the total variance", &result.variance_fraction),
            per_mode("variance_fraction_error", "sampling error of the fraction", fraction_errors),
            per_mode("north_error", "sampling error of the eigenvalue", &result.north_error)
                .with("units", &squared_units),
            on_grid(doubles("weight", &space, "weight of the anomalies", weights)),
            pc.with("coordinates", &self.of_samples.join(" ")),
            // The EOFs come last, because their values are streamed.
            on_grid(doubles("eof", &[&[MODE], &space[..]].concat(), "empirical orthogonal function", Vec::new())),
        ]);
    }
}

/// Returns a valid name like `name` that is not in `taken`, and adds it there.
fn unique(name: &str, taken: &mut Vec<String>) -> String {
    let mut name: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
    while name.is_empty() || taken.contains(&name) {
        name.push('_');
    }
    taken.push(name.clone());
    name
}
