//! Grid cell areas that the user supplies as weights, and how they are matched to the grid of the analysed variable.
//!
//! The areas may be in a NetCDF file, which the hub never parses. They are therefore read by the shard that describes
//! the first input file.

use super::annotations::Annotations;
use super::grid::{Coordinate, Grid};
use super::means::bits_of;
use super::members::{Members, field_fault};
use super::source::{Format, Source};
use super::spec::{Mask, Selection, Spec};
use super::stage::Input;
use crate::npy;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::{Blobs, SpecFault};
use forge_event::{Digest, FailureCode};
use forge_spec::faults::FileFault;
use serde::{Deserialize, Serialize};

/// The JSON pointer that errors in the spec's `area` refer to.
pub const POINTER: &str = "/spec/area";
/// The largest valid cell area. It exceeds the Earth's surface in cm², so a larger value is an undeclared fill value.
const AREA_MAX: f64 = 1e19;

/// The file that holds the user's grid cell areas, and what to read from it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AreaFile {
    pub input: Input,
    pub selection: Selection,
}

impl AreaFile {
    /// Returns the file that holds the grid cell areas, or `None` if the spec has neither `area` nor `area_var`.
    ///
    /// # Errors
    /// See [`Format::of`].
    pub fn of(spec: &Spec, members: &Members, blobs: &dyn Blobs) -> Result<Option<AreaFile>, FileFault> {
        let blob = match spec.area {
            Some(blob) => blob,
            // Without a file of their own, the areas are a variable of the first member.
            None if spec.area_var.is_some() => members.files[0].0,
            None => return Ok(None),
        };
        let input = Input { blob, bytes: blobs.bytes(&blob)?, format: Format::of(blobs, &blob, None)? };
        Ok(Some(AreaFile {
            input,
            selection: Selection { layout: None, var: spec.area_var.clone(), mask: Mask::Fill },
        }))
    }

    /// Reads the area of each grid point from a `.npy` file. The areas are returned in canonical order (latitude and
    /// longitude last, and every coordinate ascending).
    ///
    /// # Errors
    /// If the file is malformed or does not fit the grid, or its values are not areas.
    pub fn read_array(&self, grid: &Grid, blobs: &dyn Blobs) -> Result<Vec<f64>, SpecFault> {
        if self.selection.var.is_some() {
            return Err(fault("a `.npy` file has no variables", "remove `area_var`, and use `area=@area.npy`"));
        }
        let (axes, values) =
            array_on(grid, &self.input.blob, ("area", FailureCode::BadArea), blobs).map_err(|f| f.at(POINTER))?;
        spread(grid, &axes, &values)
    }
}

fn fault(detail: impl Into<String>, fix: &str) -> SpecFault {
    field_fault(POINTER, FailureCode::BadArea, detail, fix)
}

/// Reads a `.npy` file with one value per grid row or per grid point. Returns the grid axes that the file spans, and
/// its values. `noun` says in error messages what the values are, such as "area".
///
/// # Errors
/// If the file is malformed, or with `code` if it has another shape.
pub fn array_on(
    grid: &Grid,
    blob: &Digest,
    (noun, code): (&str, FailureCode),
    blobs: &dyn Blobs,
) -> Result<(Vec<usize>, Vec<f64>), FileFault> {
    let header = npy::Header::of_blob(blobs, blob)?;
    let shape = grid.shape();
    let row_axis = grid.latitude.as_ref().and_then(Coordinate::axis).unwrap_or(shape.len().saturating_sub(2));
    let mut axes: Vec<usize> = match header.shape[..] {
        [_, _, ..] if shape.ends_with(&header.shape) => (shape.len() - header.shape.len()..shape.len()).collect(),
        [length] if shape.get(row_axis) == Some(&length) => vec![row_axis],
        _ => {
            let detail = format!("got {noun}s of shape {:?} for a grid of shape {shape:?}", header.shape);
            return Err(FileFault::new(code, detail, "provide one value per grid row or per grid point"));
        }
    };
    if header.fortran {
        axes.reverse();
    }
    let mut bytes = vec![0; (header.count() * header.number.bytes()) as usize];
    blobs.read(blob, header.data_start, &mut bytes)?;
    let mut values = vec![0.0; header.count() as usize];
    header.number.decode(&bytes, &mut values);
    Ok((axes, values))
}

/// Returns the area of each point of `grid`, given the first sample of the NetCDF variable that holds the
/// areas. The areas are returned in canonical order (latitude and longitude last, and every coordinate ascending).
///
/// # Errors
/// `bad_area` if the variable is not on the grid, or its values are not areas.
pub fn of_source(grid: &Grid, field: &Annotations, source: &Source, stored: &[f64]) -> Result<Vec<f64>, SpecFault> {
    let name = &source.contents.variable;
    let samples = source.contents.samples;
    if samples > 1 {
        let detail = format!("`{name}` has an axis of length {samples} that is not recognized as spatial");
        return Err(fault(detail, "set `area_var` to a variable without time, whose `standard_name` is \"cell_area\""));
    }
    let fix = "provide the areas on the same grid as the input data";
    let Some(axes) = axes_of(grid, &source.grid) else {
        return Err(fault(
            format!("`{name}` has the axes {:?}, but the field has {:?}", source.grid.axes, grid.axes),
            fix,
        ));
    };
    let [field_grid, area_grid] = shared_coordinates(grid, &source.grid, &axes);
    if field_grid.check_matches(&area_grid).is_err() {
        return Err(fault(format!("the coordinates of `{name}` do not match those of the field"), fix));
    }
    if let Some(labels) = source.annotations.differing_labels(&area_grid, field) {
        let detail = format!("the labels (`{labels}`) of `{name}` do not match those of the field");
        return Err(fault(detail, "give the areas the same labels, in the same order"));
    }
    let mut values = vec![0.0; field_grid.points() as usize];
    // The two files may store the points in different orders. Walk both in canonical order to pair them up.
    for (to, from) in field_grid.order().into_iter().zip(area_grid.order()) {
        values[to as usize] = stored[from as usize];
    }
    spread(grid, &axes, &values)
}

/// For each axis of the cell areas' grid, returns the matching axis of the data's grid (`field`). Axes are matched by
/// name, as latitude or longitude, or else by position. Returns `None` if the grids do not fit.
fn axes_of(field: &Grid, areas: &Grid) -> Option<Vec<usize>> {
    let lat_lon_axes = |grid: &Grid| [&grid.latitude, &grid.longitude].map(|found| found.as_ref()?.axis());
    // Match axes by position only if the coordinates can confirm the match, or if the field has no coordinates.
    let by_position = (field.latitude.is_some() && areas.latitude.is_some()) || field.coordinates().next().is_none();
    let leading_axes = field.axes.len().checked_sub(areas.axes.len())?;
    let mut axes = Vec::new();
    for (area_axis, (name, length)) in areas.axes.iter().enumerate() {
        let same_name = field.axes.iter().position(|(other, _)| other == name);
        let lat_or_lon = lat_lon_axes(areas).iter().position(|axis| *axis == Some(area_axis));
        let axis = match same_name.or_else(|| lat_lon_axes(field)[lat_or_lon?]) {
            Some(axis) => axis,
            None if by_position => leading_axes + area_axis,
            None => return None,
        };
        if field.axes[axis].1 != *length || axes.contains(&axis) {
            return None;
        }
        axes.push(axis);
    }
    Some(axes)
}

/// Prepares the data's grid (`field`) and the cell areas' grid for comparison. Returns them in that order, both reduced
/// to the axes of the areas and to the coordinates that both grids have.
fn shared_coordinates(field: &Grid, areas: &Grid, axes: &[usize]) -> [Grid; 2] {
    // Pairs a coordinate of the field with that of the areas, renumbering its axes to theirs. Gives `None` if either is
    // missing, or the field's coordinate spans an axis that the areas lack.
    let pair = |ours: Option<&Coordinate>, theirs: Option<&Coordinate>| {
        let area_axes = ours?.axes.iter().map(|axis| axes.iter().position(|other| other == axis));
        Some((Coordinate { axes: area_axes.collect::<Option<_>>()?, ..ours?.clone() }, theirs?.clone()))
    };
    let (field_latitude, latitude) = pair(field.latitude.as_ref(), areas.latitude.as_ref()).unzip();
    let (field_longitude, longitude) = pair(field.longitude.as_ref(), areas.longitude.as_ref()).unzip();
    let pair_by_name =
        |theirs: &Coordinate| pair(field.others.iter().find(|ours| ours.name == theirs.name), Some(theirs));
    let (field_others, others) = areas.others.iter().filter_map(pair_by_name).unzip();
    [
        Grid { axes: areas.axes.clone(), latitude: field_latitude, longitude: field_longitude, others: field_others },
        Grid { axes: areas.axes.clone(), latitude, longitude, others },
    ]
}

/// Validates cell areas that span only some axes of the grid, and repeats them along the other axes to give one area
/// per grid point.
fn spread(grid: &Grid, axes: &[usize], values: &[f64]) -> Result<Vec<f64>, SpecFault> {
    check(values)?;
    Ok(grid.indices(axes).into_iter().map(|index| f64::from_bits(bits_of(values[index as usize]))).collect())
}

/// Checks that every value is a plausible cell area, or NaN for a missing one.
///
/// # Errors
/// `bad_area` if a value is out of range, or if no value is positive.
pub fn check(areas: &[f64]) -> Result<(), SpecFault> {
    if let Some(invalid) = areas.iter().find(|area| !area.is_nan() && !(0.0..=AREA_MAX).contains(*area)) {
        let detail = format!("a grid cell area is {invalid:?}; it must be between 0 and {AREA_MAX:e}");
        return Err(fault(detail, "mark missing areas with NaN or a declared `_FillValue`"));
    }
    if !areas.iter().any(|area| *area > 0.0) {
        return Err(fault("all areas are zero or missing", "provide the area of each grid cell"));
    }
    Ok(())
}

/// Converts cell areas to the weights `√(area / largest area)`. Like the cosine of latitude, a weight has no unit and
/// is at most 1.
pub fn weights(mut areas: Vec<f64>) -> Vec<f64> {
    let largest = areas.iter().copied().fold(0.0, f64::max);
    for area in areas.iter_mut().filter(|area| !area.is_nan()) {
        *area = libm::sqrt(*area / largest);
    }
    areas
}
