//! Writes the result as a NetCDF file with CF coordinates, in the 64-bit offset format, which every reader supports.
//!
//! Source: NetCDF Users Guide, "NetCDF Classic Format Specification".

use super::anomalies::bits_of;
use super::catalog::Catalog;
use super::netcdf::{TAG_ATTRIBUTE, TAG_DIMENSION, TAG_VARIABLE};
use super::result::ClimatePcaResult;
use crate::results::Float;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;

const NC_CHAR: u32 = 2;
const NC_INT: u32 = 4;
const NC_DOUBLE: u32 = 6;
/// The indices of the dimensions. Those of the grid follow.
const MODE: usize = 0;
const SAMPLE: usize = 1;
const GRID: usize = 2;
const OWN_NAMES: [&str; 10] =
    ["mode", "time", "sample", "member", "eigenvalue", "variance_fraction", "north_error", "weight", "pc", "eof"];

struct Variable {
    name: String,
    dimensions: Vec<usize>,
    nc_type: u32,
    attributes: Vec<(&'static str, String)>,
    values: Vec<f64>,
}

impl Variable {
    fn new(name: &str, dimensions: &[usize], long_name: &str, values: Vec<f64>) -> Variable {
        let name = name.into();
        let dimensions = dimensions.into();
        Variable { name, dimensions, nc_type: NC_DOUBLE, attributes: Vec::new(), values }.with("long_name", long_name)
    }

    /// Adds a text attribute unless it is empty.
    fn with(mut self, name: &'static str, text: &str) -> Variable {
        self.attributes.extend((!text.is_empty()).then(|| (name, text.into())));
        self
    }
}

/// Stores the file. `pcs` is samples × modes, and `eofs` yields each mode in output order.
///
/// # Errors
/// If an EOF cannot be read or the file cannot be stored.
pub fn store(
    catalog: &Catalog,
    result: &ClimatePcaResult,
    pcs: Vec<f64>,
    eofs: impl Iterator<Item = Result<Vec<f64>, Fault>>,
    blobs: &dyn Blobs,
) -> Result<(Digest, u64), Fault> {
    let grid = &catalog.grid;
    let modes = result.eigenvalues.len() as u64;
    // A coordinate variable must be strictly monotonic, which the times of an ensemble are not.
    let is_series = catalog.times.as_ref().is_some_and(|times| times.seconds.is_sorted_by(|a, b| a < b));
    let mut dimensions = vec![("mode".into(), modes), (if is_series { "time" } else { "sample" }.into(), result.n)];
    let mut taken: Vec<String> = OWN_NAMES.map(String::from).into();
    dimensions.extend(grid.axes.iter().map(|(name, length)| (unique(name, &mut taken), *length)));

    let numbers = Variable::new("mode", &[MODE], "mode number", (1..=modes).map(|mode| mode as f64).collect());
    let mut variables = vec![Variable { nc_type: NC_INT, ..numbers }];
    let mut of_samples = Vec::new();
    let mut of_points = Vec::new();
    if let Some(times) = &catalog.times {
        let year = times.calendar.date(times.seconds[0]).0.max(1);
        let seconds = times.seconds.iter().map(|time| (time - times.calendar.start_of(year, 1, 1)) as f64);
        let time = Variable::new("time", &[SAMPLE], "time", seconds.collect());
        let units = format!("seconds since {year:04}-01-01 00:00:00");
        variables.push(time.with("units", &units).with("calendar", times.calendar.name()));
        of_samples.extend((!is_series).then_some("time"));
    }
    if !is_series {
        let members = (0..result.n).map(|sample| catalog.member_of(sample) as f64).collect();
        variables.push(Variable { nc_type: NC_INT, ..Variable::new("member", &[SAMPLE], "input file", members) });
        of_samples.push("member");
    }
    for coordinate in grid.coordinates() {
        let own = coordinate.axis().filter(|axis| grid.axes[*axis].0 == coordinate.name);
        let own = own.map(|axis| dimensions[GRID + axis].0.clone());
        let name = own.filter(|own| variables.iter().all(|other| other.name != *own)).unwrap_or_else(|| {
            of_points.push(unique(&coordinate.name, &mut taken));
            of_points[of_points.len() - 1].clone()
        });
        let axes: Vec<usize> = coordinate.axes.iter().map(|axis| GRID + axis).collect();
        variables.push(Variable::new(&name, &axes, "", coordinate.values.clone()).with("units", &coordinate.units));
    }

    let per_mode = |name, long_name, values: &[Float]| {
        Variable::new(name, &[MODE], long_name, values.iter().map(|value| value.0).collect())
    };
    let squared = if catalog.units.is_empty() { String::new() } else { format!("({})^2", catalog.units) };
    let space: Vec<usize> = (GRID..dimensions.len()).collect();
    let of_points = of_points.join(" ");
    let weights = catalog.in_output_order(catalog.weights.iter().copied());
    let pc = Variable::new("pc", &[SAMPLE, MODE], "principal component", pcs).with("units", &catalog.units);
    let eof = Variable::new("eof", &[&[MODE], &space[..]].concat(), "empirical orthogonal function", Vec::new());
    variables.extend([
        per_mode("eigenvalue", "variance of the mode", &result.eigenvalues).with("units", &squared),
        per_mode("variance_fraction", "fraction of the total variance", &result.variance_fraction),
        per_mode("north_error", "sampling error of the eigenvalue", &result.north_error).with("units", &squared),
        Variable::new("weight", &space, "weight of the anomalies", weights).with("coordinates", &of_points),
        pc.with("coordinates", &of_samples.join(" ")),
        // Last, because its values are streamed.
        eof.with("coordinates", &of_points),
    ]);
    let head = header(&dimensions, &variables, header(&dimensions, &variables, 0).len() as u64);
    let values = variables.iter().map(|variable| Ok(encode(variable.nc_type, &variable.values)));
    blobs.put(&mut core::iter::once(Ok(head)).chain(values).chain(eofs.map(|eof| Ok(encode(NC_DOUBLE, &eof?)))))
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

fn encode(nc_type: u32, values: &[f64]) -> Vec<u8> {
    match nc_type {
        NC_INT => values.iter().flat_map(|value| (*value as i32).to_be_bytes()).collect(),
        _ => values.iter().map(|value| bits_of(*value).to_be_bytes()).collect::<Vec<_>>().into_flattened(),
    }
}

/// Returns the header of a file whose values start at the offset `begin`.
fn header(dimensions: &[(String, u64)], variables: &[Variable], mut begin: u64) -> Vec<u8> {
    let mut out = Vec::from(*b"CDF\x02");
    words(&mut out, &[0, TAG_DIMENSION, dimensions.len() as u32]);
    for (name, length) in dimensions {
        text(&mut out, name);
        words(&mut out, &[*length as u32]);
    }
    attributes(&mut out, &[("Conventions", "CF-1.8".into())]);
    words(&mut out, &[TAG_VARIABLE, variables.len() as u32]);
    for variable in variables {
        text(&mut out, &variable.name);
        words(&mut out, &[variable.dimensions.len() as u32]);
        variable.dimensions.iter().for_each(|dimension| words(&mut out, &[*dimension as u32]));
        attributes(&mut out, &variable.attributes);
        let count: u64 = variable.dimensions.iter().map(|dimension| dimensions[*dimension].1).product();
        // The limit on the solver's memory keeps every variable below 4 GiB.
        let bytes = count * if variable.nc_type == NC_INT { 4 } else { 8 };
        words(&mut out, &[variable.nc_type, bytes as u32]);
        out.extend(begin.to_be_bytes());
        begin += bytes;
    }
    out
}

fn words(out: &mut Vec<u8>, words: &[u32]) {
    out.extend(words.iter().flat_map(|word| word.to_be_bytes()));
}

fn text(out: &mut Vec<u8>, text: &str) {
    words(out, &[text.len() as u32]);
    out.extend(text.as_bytes());
    out.resize(out.len().next_multiple_of(4), 0);
}

fn attributes(out: &mut Vec<u8>, all: &[(&str, String)]) {
    words(out, &[if all.is_empty() { 0 } else { TAG_ATTRIBUTE }, all.len() as u32]);
    for (name, value) in all {
        text(out, name);
        words(out, &[NC_CHAR]);
        text(out, value);
    }
}
