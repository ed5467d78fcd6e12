//! The grid of a file, and the *canonical order* of its points.
//!
//! Files on the same grid may order its axes differently, run them in either direction and start at any longitude. In
//! canonical order, latitude and longitude are the last two axes, and every coordinate ascends.

use super::members::file_fault;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::SpecFault;
use forge_event::FailureCode;
use forge_spec::encoding::at_most;
use serde::{Deserialize, Serialize};

/// Maximum number of grid points, including masked ones.
pub const POINTS_MAX: u64 = 1 << 22;
pub const AXES_MAX: usize = 3;
/// Maximum length of a name, a unit or a warning in the description of a file.
pub const TEXT_BYTES_MAX: usize = 512;
/// Tolerance for longitudes just below 0 and latitudes just beyond ±90, because some files store rounded values.
pub const ROUNDING_DEGREES: f64 = 1e-3;
/// A grid counts as evenly spaced if the spacing along each axis varies by at most this factor.
const STRETCH_MAX: f64 = 1.2;

/// The spatial axes and coordinates of a field.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Grid {
    /// The name and length of each axis of a sample, in the file's order.
    #[serde(deserialize_with = "at_most::<_, _, AXES_MAX>")]
    pub axes: Vec<(String, u64)>,
    /// The latitudes in degrees north, if the file has any. `longitude` is in degrees east.
    pub latitude: Option<Coordinate>,
    pub longitude: Option<Coordinate>,
    /// The coordinates of other axes, such as levels.
    #[serde(deserialize_with = "at_most::<_, _, AXES_MAX>")]
    pub others: Vec<Coordinate>,
}

/// A coordinate variable of a grid, such as its latitudes.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Coordinate {
    pub name: String,
    pub units: String,
    /// The grid axes that `values` spans in row-major order: two for a curvilinear grid, none for a constant.
    #[serde(deserialize_with = "at_most::<_, _, AXES_MAX>")]
    pub axes: Vec<usize>,
    pub values: Vec<f64>,
}

impl Coordinate {
    /// Returns the axis of a one-dimensional coordinate.
    pub fn axis(&self) -> Option<usize> {
        if let [axis] = self.axes[..] { Some(axis) } else { None }
    }
}

/// How a file's points are put into canonical order. It lists the grid's axes from the slowest to the fastest, each with
/// its indices in the order in which they are visited.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PointOrder(#[serde(deserialize_with = "at_most::<_, _, AXES_MAX>")] pub Vec<(usize, Vec<u32>)>);

impl PointOrder {
    /// Returns the order that leaves the points of a grid as they are.
    pub fn unchanged(grid: &Grid) -> PointOrder {
        PointOrder(grid.axes.iter().map(|(_, length)| Vec::from_iter(0..*length as u32)).enumerate().collect())
    }

    /// Returns whether an order from an untrusted source has this many points, and refers only to existing ones.
    pub fn is_consistent(&self, points: u64) -> bool {
        let is_in_range = |indices: &[u32]| indices.iter().all(|index| (*index as usize) < indices.len());
        (0..self.0.len()).all(|axis| self.0.iter().any(|(listed, _)| *listed == axis))
            && self.0.iter().all(|(_, indices)| is_in_range(indices))
            && self.0.iter().map(|(_, indices)| indices.len() as u64).fold(1, u64::saturating_mul) == points
    }

    /// Returns the length of each axis, in the file's order.
    pub fn shape(&self) -> Vec<u64> {
        let mut shape = vec![0; self.0.len()];
        self.0.iter().for_each(|(axis, indices)| shape[*axis] = indices.len() as u64);
        shape
    }

    /// Returns each point's index in a row-major array over the axes `spanned`.
    fn indices(&self, spanned: &[usize]) -> Vec<u32> {
        let shape = self.shape();
        let mut offsets = vec![0];
        // Expand the offsets one axis at a time. An axis that the array lacks has stride 0, so its values repeat.
        for (axis, indices) in &self.0 {
            let stride: usize = match spanned.iter().position(|other| other == axis) {
                Some(position) => spanned[position + 1..].iter().map(|inner| shape[*inner] as usize).product(),
                None => 0,
            };
            let mut expanded = Vec::with_capacity(offsets.len() * indices.len());
            for outer in offsets.iter() {
                expanded.extend(indices.iter().map(|index| outer + index * stride as u32));
            }
            offsets = expanded;
        }
        offsets
    }

    /// Returns each point's index in a row-major array over all axes.
    pub fn file_indices(&self) -> Vec<u32> {
        self.indices(&Vec::from_iter(0..self.0.len()))
    }

    /// Returns a point's index along each axis, in the file's order.
    pub fn position(&self, mut point: u64) -> Vec<u64> {
        let mut position = vec![0; self.0.len()];
        for (axis, indices) in self.0.iter().rev() {
            position[*axis] = indices[(point % indices.len() as u64) as usize].into();
            point /= indices.len() as u64;
        }
        position
    }

    /// Returns the memory that this order takes.
    pub fn memory_bytes(&self) -> usize {
        self.0.iter().map(|(_, indices)| 64 + size_of_val(&indices[..])).sum()
    }
}

/// `rem_euclid(360.0)`, which `core` lacks.
pub fn wrap(degrees: f64) -> f64 {
    let rest = degrees % 360.0;
    if rest < 0.0 { rest + 360.0 } else { rest }
}

impl Grid {
    /// Returns the length of each axis, in the file's order.
    pub fn shape(&self) -> Vec<u64> {
        self.axes.iter().map(|(_, length)| *length).collect()
    }

    /// Returns the number of grid points, saturating on overflow.
    pub fn points(&self) -> u64 {
        self.axes.iter().fold(1, |points, (_, length)| points.saturating_mul(*length))
    }

    /// Returns all coordinates, ending with latitude and longitude.
    pub fn coordinates(&self) -> impl Iterator<Item = &Coordinate> {
        self.others.iter().chain(&self.latitude).chain(&self.longitude)
    }

    /// Whether a grid from an untrusted source is within the limits and has coordinates of the right length.
    pub fn is_consistent(&self) -> bool {
        let fits = |coordinate: &Coordinate| {
            let mut lengths = coordinate.axes.iter().map(|axis| Some(self.axes.get(*axis)?.1));
            let count = lengths.try_fold(1, |count: u64, length| count.checked_mul(length?));
            count == Some(coordinate.values.len() as u64) && count <= Some(self.points())
        };
        let texts = self.coordinates().flat_map(|coordinate| [&coordinate.name, &coordinate.units]);
        (1..=POINTS_MAX).contains(&self.points())
            && self.coordinates().all(fits)
            && texts.chain(self.axes.iter().map(|(name, _)| name)).all(|text| text.len() <= TEXT_BYTES_MAX)
    }

    /// Returns the axes of latitude and of longitude, or `None` unless each is one-dimensional and has an axis of its
    /// own.
    pub fn rectilinear_axes(&self) -> Option<[usize; 2]> {
        let axes = [self.latitude.as_ref()?.axis()?, self.longitude.as_ref()?.axis()?];
        Some(axes).filter(|[rows, columns]| rows != columns)
    }

    /// Whether the cosine of latitude is about proportional to the area of a cell, as far as the coordinates tell.
    pub fn is_regular(&self) -> bool {
        let is_evenly_spaced = |coordinate: &Coordinate| {
            let steps = coordinate.values.windows(2).map(|pair| (wrap(pair[1] - pair[0] + 180.0) - 180.0).abs());
            let mut steps: Vec<f64> = steps.collect();
            steps.sort_by(f64::total_cmp);
            // Compare the second largest step with the smallest. The largest is ignored, because a region that wraps
            // around the edge of the grid has one large gap.
            matches!(steps[..], [] | [_]) || steps[steps.len() - 2] <= STRETCH_MAX * steps[0]
        };
        // Latitudes and longitudes over the same axes mean a curvilinear grid or a list of points.
        if let (Some(north), Some(east)) = (&self.latitude, &self.longitude)
            && north.axes == east.axes
        {
            return false;
        }
        self.latitude.iter().chain(&self.longitude).all(|angles| angles.axes.len() <= 1 && is_evenly_spaced(angles))
    }

    /// Returns the canonical order of the grid's points.
    pub fn canonical(&self) -> PointOrder {
        // The axes of a rectilinear latitude and longitude go last, and the others keep their order.
        let lat_lon_axes = self.rectilinear_axes();
        let mut axes: Vec<usize> = (0..self.axes.len()).collect();
        axes.sort_by_key(|axis| {
            lat_lon_axes.and_then(|lat_lon_axes| lat_lon_axes.iter().position(|other| other == axis))
        });
        // Each axis is sorted by its coordinate, if it has one.
        let with_ascending_indices = |axis: usize| {
            let is_along_axis = |coordinate: &&Coordinate| coordinate.axis() == Some(axis);
            let non_longitude_keys =
                self.latitude.iter().chain(&self.others).find(is_along_axis).map(|found| found.values.clone());
            // Longitudes sort eastward from 0°. The margin keeps one that was rounded to just below 0° in first place.
            let eastward = |found: &Coordinate| found.values.iter().map(|east| wrap(east + ROUNDING_DEGREES)).collect();
            let mut indices: Vec<u32> = (0..self.axes[axis].1 as u32).collect();
            if let Some(keys) = non_longitude_keys.or_else(|| self.longitude.iter().find(is_along_axis).map(eastward)) {
                indices.sort_by(|a, b| f64::total_cmp(&keys[*a as usize], &keys[*b as usize]));
            }
            (axis, indices)
        };
        PointOrder(axes.into_iter().map(with_ascending_indices).collect())
    }

    /// Returns each grid point's index in a row-major array over the axes `spanned`. The points are listed in canonical
    /// order (latitude and longitude last, and every coordinate ascending).
    pub fn indices(&self, spanned: &[usize]) -> Vec<u32> {
        self.canonical().indices(spanned)
    }

    /// Returns each grid point's index in a row-major array over all axes. The points are listed in canonical order.
    pub fn order(&self) -> Vec<u32> {
        self.canonical().file_indices()
    }

    /// Checks that another file's grid has the same points, although the file may store them in a different order.
    ///
    /// # Errors
    /// `shape_differs`, `lat_differs`, `lon_differs` or `coordinate_differs`.
    pub fn check_matches(&self, other: &Grid) -> Result<(), SpecFault> {
        if self == other {
            return Ok(());
        }
        let differs = |code, detail: String| Err(file_fault(code, detail, "regrid the files to a common grid"));
        let [(our_names, our_lengths), (their_names, their_lengths)] = [self, other].map(|grid| {
            let axes = grid.canonical().0.into_iter().map(|(axis, _)| grid.axes[axis].clone());
            axes.collect::<(Vec<String>, Vec<u64>)>()
        });
        // Axes may have other names, but a name that both grids use must be in the same position.
        let is_moved = |(index, name): (usize, &String)| our_names.contains(name) && our_names[index] != *name;
        if our_lengths != their_lengths || their_names.iter().enumerate().any(is_moved) {
            let detail =
                format!("the file's grid has the axes {:?}, but earlier files have {:?}", other.axes, self.axes);
            return differs(FailureCode::ShapeDiffers, detail);
        }
        let mut pairs = vec![
            (FailureCode::LatDiffers, "latitudes", self.latitude.as_ref(), other.latitude.as_ref()),
            (FailureCode::LonDiffers, "longitudes", self.longitude.as_ref(), other.longitude.as_ref()),
        ];
        for index in 0..self.others.len().max(other.others.len()) {
            pairs.push((
                FailureCode::CoordinateDiffers,
                "coordinates",
                self.others.get(index),
                other.others.get(index),
            ));
        }
        for (code, what, ours, theirs) in pairs {
            match (ours, theirs) {
                (None, None) => {}
                (Some(ours), Some(theirs)) if self.are_near(ours, other, theirs, code == FailureCode::LonDiffers) => {}
                (Some(named), _) | (_, Some(named)) => {
                    return differs(
                        code,
                        format!("the file's {what} (`{}`) do not match those of earlier files", named.name),
                    );
                }
            }
        }
        Ok(())
    }

    /// Whether two coordinates agree to single precision or to 1% of the grid spacing.
    fn are_near(&self, ours: &Coordinate, their_grid: &Grid, theirs: &Coordinate, is_periodic: bool) -> bool {
        // `min` and `max` ignore NaN, both as the starting value and among the coordinates.
        let low = ours.values.iter().copied().fold(f64::NAN, f64::min);
        let high = ours.values.iter().copied().fold(f64::NAN, f64::max);
        let cells = ours.axes.iter().map(|axis| self.axes[*axis].1).max().unwrap_or(1);
        let precision = f64::from(f32::EPSILON) * 360f64.max(high).max(-low);
        let tolerance = (0.01 * (high - low) / cells as f64).max(precision);
        self.indices(&ours.axes).into_iter().zip(their_grid.indices(&theirs.axes)).all(|(a, b)| {
            let a = ours.values[a as usize];
            let b = theirs.values[b as usize];
            let distance = if is_periodic { wrap(a - b + 180.0) - 180.0 } else { a - b };
            distance.abs() <= tolerance || (a.is_nan() && b.is_nan())
        })
    }
}
