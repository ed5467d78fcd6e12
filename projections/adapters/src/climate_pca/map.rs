//! Resamples a grid to an equirectangular map, with north up and west on the left.
//!
//! Input files may order their axes and coordinates either way, space them unevenly, and split a region at 0° or 180°.

use super::grid::{Coordinate, Grid, wrap};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_spec::results::report::Raster;
use serde::{Deserialize, Serialize};

/// Maximum pixels per side. An uneven grid needs more pixels than it has cells.
const PIXELS_MAX: usize = 2 * Raster::SIDE_MAX;
/// A grid is regional if its widest gap between longitudes exceeds the second widest by this factor.
const GAP_RATIO: f64 = 1.5;

/// Maximum number of coordinates stored per axis, which is enough for any map.
pub const CELLS_MAX: usize = 360;

/// What is needed to draw a grid as a map: its shape and, if they are known, a subsample of its latitudes and
/// longitudes.
///
/// It is stored in the plan of the solve stage, because maps are drawn after the job's intermediate blobs are deleted.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Outline {
    pub shape: Vec<u64>,
    pub latitudes: Option<Coordinates>,
    pub longitudes: Option<Coordinates>,
}

/// Grid cell centers along one axis.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Coordinates {
    pub axis: usize,
    /// Subsampling stride: `degrees` covers cells 0, `step`, 2 × `step`, and so on.
    pub step: usize,
    /// Degrees north or east.
    pub degrees: Vec<f32>,
}

impl Coordinates {
    /// Subsamples an axis, or returns `None` if a coordinate is not finite.
    pub fn new(axis: usize, all: &[f64]) -> Option<Coordinates> {
        let step = all.len().div_ceil(CELLS_MAX).max(1);
        let degrees: Vec<f32> = all.iter().step_by(step).map(|degrees| *degrees as f32).collect();
        if degrees.iter().all(|degrees| degrees.is_finite()) { Some(Coordinates { axis, step, degrees }) } else { None }
    }
}

impl Outline {
    /// Extracts the shape and the subsampled coordinates of a grid.
    pub fn of(grid: &Grid) -> Outline {
        let along = |found: &Option<Coordinate>| Coordinates::new(found.as_ref()?.axis()?, &found.as_ref()?.values);
        Outline { shape: grid.shape(), latitudes: along(&grid.latitude), longitudes: along(&grid.longitude) }
    }
}

/// Returns the pixel layout for drawing a mode's spatial pattern (EOF) on `grid`. Also returns notes to show with the
/// picture, for example if the grid has no latitudes or several levels.
pub fn raster(grid: &Outline) -> (Raster, Vec<String>) {
    let shape: Vec<usize> = grid.shape.iter().map(|length| *length as usize).collect();
    // A one-dimensional list of points, such as stations, is not a map.
    let is_usable = |found: &&Coordinates| shape.len() > 1 && found.axis < shape.len() && found.step > 0;
    let latitudes = grid.latitudes.as_ref().filter(is_usable);
    let row_axis = latitudes.map(|found| found.axis);
    let longitudes = grid.longitudes.as_ref().filter(is_usable).filter(|found| Some(found.axis) != row_axis);
    let last_axis_except = |taken: Option<usize>| (0..shape.len()).rev().find(|axis| Some(*axis) != taken);
    let column_axis = longitudes.map(|found| found.axis).or(last_axis_except(row_axis));
    let row_axis = row_axis.or(last_axis_except(column_axis));

    let length = |axis: Option<usize>| axis.map_or(1, |axis| shape[axis]);
    // Returns the offsets of the pixels along one side, and its edges in degrees if it has coordinates.
    let side = |axis: Option<usize>, cells: Option<Vec<(f64, usize)>>| {
        let stride = axis.map_or(0, |axis| shape[axis + 1..].iter().product());
        match cells.and_then(|cells| resample(&cells, stride)) {
            Some((offsets, edges)) => (offsets, Some(edges)),
            None => (Raster::axis(length(axis), stride), None),
        }
    };
    let (mut rows, latitude_edges) = side(row_axis, latitudes.map(|found| ascending(found, |degrees| degrees)));
    let (columns, longitude_edges) = side(column_axis, longitudes.map(west_to_east));
    // Images are drawn from the top, so north comes first.
    rows.reverse();
    // The coordinates are untrusted, so only plausible bounds are kept. They may exceed ±90°, because a cell that is
    // centred on a pole extends beyond it by half its height.
    let mut bounds = None;
    if let (Some([west, east]), Some([south, north])) = (longitude_edges, latitude_edges)
        && (-180.0..90.0).contains(&south)
        && north > -90.0
        && north <= 180.0
    {
        bounds = Some([west, south, east, north]);
    }

    let slice_len: usize = shape.iter().product();
    let mut notes = Vec::new();
    if latitude_edges.is_none() {
        notes
            .push(if rows.len() == 1 { "Points in file order" } else { "No latitudes: row 0 is at the bottom" }.into());
    }
    let levels = slice_len / (length(row_axis) * length(column_axis)).max(1);
    if levels > 1 {
        notes.push(format!("First of {levels} levels"));
    }
    (Raster { slice_len, rows, columns, bounds }, notes)
}

/// Resamples `cells` to evenly spaced pixels, each of which shows the nearest cell. A cell is its position in degrees
/// and its index, and the positions must ascend. Returns each pixel's offset and the outer edges in degrees, or `None`
/// for fewer than two cells.
fn resample(cells: &[(f64, usize)], stride: usize) -> Option<(Vec<usize>, [f64; 2])> {
    let gaps: Vec<f64> = cells.windows(2).map(|pair| pair[1].0 - pair[0].0).collect();
    let start = cells.first()?.0 - gaps.first()? / 2.0;
    let end = cells.last()?.0 + gaps.last()? / 2.0;
    let narrowest = gaps.iter().copied().fold(f64::INFINITY, f64::min);
    let pixel_count = (((end - start) / narrowest + 0.5) as usize).clamp(1, PIXELS_MAX);
    let borders: Vec<f64> = cells.windows(2).map(|pair| pair[0].0.midpoint(pair[1].0)).collect();
    let centres = (0..pixel_count).map(|pixel| start + (pixel as f64 + 0.5) / pixel_count as f64 * (end - start));
    let offsets = centres.map(|centre| cells[borders.partition_point(|border| *border < centre)].1 * stride);
    Some((offsets.collect(), [start, end]))
}

/// Returns the position and index of each cell, sorted by position and without duplicate positions.
fn ascending(coordinates: &Coordinates, position: impl Fn(f64) -> f64) -> Vec<(f64, usize)> {
    let positions = coordinates.degrees.iter().map(|degrees| position(f64::from(*degrees)));
    let mut cells: Vec<(f64, usize)> = positions.zip((0..).step_by(coordinates.step)).collect();
    cells.sort_by(|a, b| a.0.total_cmp(&b.0));
    cells.dedup_by(|a, b| a.0 == b.0);
    cells
}

/// Orders longitudes eastwards. A region starts east of its widest gap, a global grid at its lowest longitude.
fn west_to_east(longitudes: &Coordinates) -> Vec<(f64, usize)> {
    let around_globe = ascending(longitudes, wrap);
    let western_neighbours = around_globe.last().into_iter().chain(&around_globe);
    let mut gaps: Vec<_> =
        western_neighbours.zip(&around_globe).map(|((west, _), (east, cell))| (wrap(east - west), *cell)).collect();
    gaps.sort_by(|a, b| a.0.total_cmp(&b.0));
    // Use the file's exact value: if rounding raised it, the westernmost cell would wrap around to the east.
    let west = f64::from(match gaps[..] {
        [.., (second_widest, _), (widest, cell)] if widest > GAP_RATIO * second_widest => {
            longitudes.degrees[cell / longitudes.step]
        }
        _ => longitudes.degrees.iter().copied().fold(f32::INFINITY, f32::min),
    });
    let start = wrap(west + 180.0) - 180.0;
    ascending(longitudes, |degrees| start + wrap(degrees - west))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    fn grid(shape: &[u64], latitudes: (usize, &[f64]), longitudes: (usize, &[f64])) -> Outline {
        let latitudes = Coordinates::new(latitudes.0, latitudes.1);
        let longitudes = Coordinates::new(longitudes.0, longitudes.1);
        Outline { shape: shape.into(), latitudes, longitudes }
    }

    fn map(shape: &[u64], latitudes: (usize, &[f64]), longitudes: (usize, &[f64])) -> Raster {
        raster(&grid(shape, latitudes, longitudes)).0
    }

    /// The index of the point that each pixel shows.
    fn shown(map: &Raster) -> Vec<usize> {
        map.rows.iter().flat_map(|row| map.columns.iter().map(move |column| row + column)).collect()
    }

    #[test]
    fn north_is_up_and_west_is_left_for_any_file_order() {
        let up = [10.0, 20.0];
        let down = [20.0, 10.0];
        let east = [0.0, 10.0, 20.0];
        let west = [20.0, 10.0, 0.0];
        assert_eq!(shown(&map(&[2, 3], (0, &up), (1, &east))), [3, 4, 5, 0, 1, 2]);
        assert_eq!(shown(&map(&[2, 3], (0, &down), (1, &west))), [2, 1, 0, 5, 4, 3]);
        let transposed = map(&[3, 2], (1, &up), (0, &east));
        assert_eq!((shown(&transposed), transposed.bounds), (vec![1, 3, 5, 0, 2, 4], Some([-5.0, 5.0, 25.0, 25.0])));
    }

    #[test]
    fn a_split_region_is_joined() {
        for (longitudes, pixels, west) in [
            ([170.0, 180.0, -170.0, -160.0], [0, 1, 2, 3], 165.0),
            ([-170.0, -160.0, 170.0, 180.0], [2, 3, 0, 1], 165.0),
            ([0.0, 10.0, 340.0, 350.0], [2, 3, 0, 1], -25.0),
            ([-135.0, -45.0, 45.0, 135.0], [0, 1, 2, 3], -180.0),
            ([-1e-20, 10.0, 20.0, 30.0], [0, 1, 2, 3], -5.0),
            ([0.0, 90.0, 180.0, 270.0], [0, 1, 2, 3], -45.0),
        ] {
            let map = map(&[2, 4], (0, &[10.0, 0.0]), (1, &longitudes));
            assert_eq!((&shown(&map)[..4], map.bounds.map(|edges| edges[0])), (&pixels[..], Some(west)));
        }
    }

    #[test]
    fn uneven_cells_lie_at_their_coordinates() {
        let map = map(&[3, 2], (0, &[0.0, 10.0, 40.0]), (1, &[0.0, 10.0]));
        let rows: Vec<usize> = shown(&map).into_iter().step_by(2).map(|index| index / 2).collect();
        assert_eq!((rows, map.bounds), (vec![2, 2, 2, 1, 1, 0], Some([-5.0, -5.0, 15.0, 55.0])));
    }

    #[test]
    fn a_mode_with_levels_shows_its_first_level() {
        let (map, notes) = raster(&grid(&[3, 2, 2], (1, &[10.0, 0.0]), (2, &[0.0, 10.0])));
        assert_eq!((shown(&map), map.slice_len, notes), (vec![0, 1, 2, 3], 12, vec!["First of 3 levels".into()]));
    }

    #[test]
    fn non_geographic_grids_have_no_bounds() {
        let stations = map(&[3], (0, &[5.0, 1.0, 9.0]), (0, &[7.0, 8.0, 2.0]));
        assert_eq!((shown(&stations), stations.rows.len(), stations.bounds), (vec![0, 1, 2], 1, None));
        for wrong in [[0.0, 5e15], [120.0, 140.0], [0.0, f64::NAN], [3.0, 3.0]] {
            assert_eq!(map(&[2, 2], (0, &wrong), (1, &[0.0, 10.0])).bounds, None, "{wrong:?}");
        }
    }
}
