//! Turns the patterns of a `climate_pca` job into pictures of the earth: north is up, west is left, and all pixels span equal angles.
//!
//! Files order their axes and coordinates in any way, space them unevenly, and cut regions in two at 0° or 180°.

use forge_adapters::climate_pca::grid::{CELLS_MAX, Coordinates, Grid};
use serde_json::Value;

/// Most pixels of a side. Uneven grids get more pixels than they have cells.
const PIXELS_MAX: usize = 2 * CELLS_MAX;
/// A grid is global if its widest gap between longitudes is less than so many times the second widest.
const GAP_RATIO: f64 = 1.5;

/// Which point of a pattern each pixel shows.
#[derive(Clone, Debug)]
pub struct Map {
    /// From south to north.
    rows: Side,
    columns: Side,
    /// Points of a pattern.
    point_count: usize,
    /// Length of a third axis, of which the first entry is shown; else 1.
    level_count: usize,
}

/// The pixels along one side of a picture.
#[derive(Clone, Debug)]
struct Side {
    /// What each pixel adds to the index of its point.
    offsets: Vec<usize>,
    /// The outer edges of the first and the last pixel, if they are known. Units: degrees.
    edges: Option<[f64; 2]>,
}

impl Map {
    /// The map for a job's `metadata.grid`; `None` if that is no grid.
    pub fn of(grid: &Value) -> Option<Map> {
        let grid: Grid = serde_json::from_value(grid.clone()).ok()?;
        let shape: Vec<usize> = grid.shape.iter().map(|length| *length as usize).collect();
        // Points in a single row, such as stations, are no map.
        let fits = |found: &&Coordinates| shape.len() > 1 && found.axis < shape.len() && found.step > 0;
        let latitudes = grid.latitudes.as_ref().filter(fits);
        let row_axis = latitudes.map(|found| found.axis);
        let longitudes = grid.longitudes.as_ref().filter(fits).filter(|found| Some(found.axis) != row_axis);
        let last_axis_except = |taken: Option<usize>| (0..shape.len()).rev().find(|axis| Some(*axis) != taken);
        let column_axis = longitudes.map(|found| found.axis).or(last_axis_except(row_axis));
        let row_axis = row_axis.or(last_axis_except(column_axis));
        let length = |axis: Option<usize>| axis.map_or(1, |axis| shape[axis]);
        let side = |axis: Option<usize>, cells: Option<Vec<(f64, usize)>>| {
            let stride = axis.map_or(0, |axis| shape[axis + 1..].iter().product());
            cells.and_then(|cells| Side::placed(&cells, stride)).unwrap_or_else(|| Side::in_order(length(axis), stride))
        };
        let point_count = shape.iter().product();
        Some(Map {
            rows: side(row_axis, latitudes.map(|found| ascending(found, |degrees| degrees))),
            columns: side(column_axis, longitudes.map(from_the_west)),
            point_count,
            level_count: point_count / (length(row_axis) * length(column_axis)).max(1),
        })
    }

    /// Rows and columns of a picture.
    pub fn shape(&self) -> (usize, usize) {
        (self.rows.offsets.len(), self.columns.offsets.len())
    }

    /// West, south, east and north of a picture; `None` if the file does not say. Units: degrees.
    pub fn edges(&self) -> Option<[f64; 4]> {
        let ([west, east], [south, north]) = (self.columns.edges?, self.rows.edges?);
        // A file may say anything. Cells at the poles reach beyond them by half of their height.
        ((-180.0..90.0).contains(&south) && north > -90.0 && north <= 180.0).then_some([west, south, east, north])
    }

    /// The picture of a mode, row by row from the top. `patterns` are the values of the result's `eofs`. `None` if they have no such mode.
    pub fn pixels(&self, patterns: &[f64], mode: usize) -> Option<Vec<f64>> {
        let pattern = patterns.chunks_exact(self.point_count.max(1)).nth(mode)?;
        let row = |row: usize| self.columns.offsets.iter().map(move |column| pattern.get(row + column).copied());
        self.rows.offsets.iter().rev().copied().flat_map(row).collect()
    }

    /// How to read the pictures, in words.
    pub fn note(&self) -> String {
        let order = match self.rows.edges {
            Some(_) => "north is up",
            None if self.rows.offsets.len() == 1 => "points in the order of the file",
            None => "row 0 is at the bottom; the latitudes are unknown",
        };
        match self.level_count {
            ..=1 => order.into(),
            count => format!("{order}; the first of {count} levels"),
        }
    }
}

impl Side {
    /// Cells without coordinates, in the order of the file.
    fn in_order(length: usize, stride: usize) -> Side {
        let step = length.div_ceil(CELLS_MAX).max(1);
        Side { offsets: (0..length).step_by(step).map(|cell| cell * stride).collect(), edges: None }
    }

    /// Each pixel shows the nearest cell. `cells`: degrees, ascending, and the cell's index. `None` for fewer than two.
    fn placed(cells: &[(f64, usize)], stride: usize) -> Option<Side> {
        let gaps: Vec<f64> = cells.windows(2).map(|pair| pair[1].0 - pair[0].0).collect();
        let (start, end) = (cells.first()?.0 - gaps.first()? / 2.0, cells.last()?.0 + gaps.last()? / 2.0);
        let narrowest = gaps.iter().copied().fold(f64::INFINITY, f64::min);
        let count = (((end - start) / narrowest).round() as usize).clamp(1, PIXELS_MAX);
        let borders: Vec<f64> = cells.windows(2).map(|pair| pair[0].0.midpoint(pair[1].0)).collect();
        let centres = (0..count).map(|pixel| start + (pixel as f64 + 0.5) / count as f64 * (end - start));
        let offsets = centres.map(|centre| cells[borders.partition_point(|border| *border < centre)].1 * stride);
        Some(Side { offsets: offsets.collect(), edges: Some([start, end]) })
    }
}

/// Degrees and indices of cells, sorted by `place` of their degrees. Of cells in one place, only the first.
fn ascending(coordinates: &Coordinates, place: impl Fn(f64) -> f64) -> Vec<(f64, usize)> {
    let places = coordinates.degrees.iter().map(|degrees| place(f64::from(*degrees)));
    let mut cells: Vec<(f64, usize)> = places.enumerate().map(|(at, place)| (place, at * coordinates.step)).collect();
    cells.sort_by(|a, b| a.0.total_cmp(&b.0));
    cells.dedup_by(|a, b| a.0 == b.0);
    cells
}

/// Longitudes from the western end of a region on, which is east of its widest gap. A global grid begins at its lowest number.
fn from_the_west(longitudes: &Coordinates) -> Vec<(f64, usize)> {
    let around = ascending(longitudes, |degrees| degrees.rem_euclid(360.0));
    let before = around.last().into_iter().chain(&around);
    let mut gaps: Vec<(f64, usize)> = before.zip(&around).map(|(a, b)| ((b.0 - a.0).rem_euclid(360.0), b.1)).collect();
    gaps.sort_by(|a, b| a.0.total_cmp(&b.0));
    // Exactly as in the file: if rounding raised it, the westernmost cell would wrap around to the east.
    let west = f64::from(match gaps[..] {
        [.., (second, _), (widest, cell)] if widest > GAP_RATIO * second => longitudes.degrees[cell / longitudes.step],
        _ => longitudes.degrees.iter().copied().fold(f32::INFINITY, f32::min),
    });
    let start = (west + 180.0).rem_euclid(360.0) - 180.0;
    ascending(longitudes, |degrees| start + (degrees - west).rem_euclid(360.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn map(shape: &[u64], latitudes: (usize, &[f64]), longitudes: (usize, &[f64])) -> Map {
        let (latitudes, longitudes) =
            (Coordinates::new(latitudes.0, latitudes.1), Coordinates::new(longitudes.0, longitudes.1));
        Map::of(&json!(Grid { shape: shape.into(), latitudes, longitudes })).expect("it is a grid")
    }

    /// The index of the point that each pixel of a mode shows.
    fn shown(map: &Map, mode: usize) -> Vec<usize> {
        let indices: Vec<f64> = (0..2 * map.point_count).map(|index| index as f64).collect();
        map.pixels(&indices, mode).expect("there are two modes").into_iter().map(|index| index as usize).collect()
    }

    #[test]
    fn north_is_up_and_west_is_left_in_any_order_of_the_file() {
        let (up, down, east, west) = ([10.0, 20.0], [20.0, 10.0], [0.0, 10.0, 20.0], [20.0, 10.0, 0.0]);
        assert_eq!(shown(&map(&[2, 3], (0, &up), (1, &east)), 0), [3, 4, 5, 0, 1, 2]);
        assert_eq!(shown(&map(&[2, 3], (0, &down), (1, &west)), 0), [2, 1, 0, 5, 4, 3]);
        let turned = map(&[3, 2], (1, &up), (0, &east));
        assert_eq!((shown(&turned, 0), turned.edges()), (vec![1, 3, 5, 0, 2, 4], Some([-5.0, 5.0, 25.0, 25.0])));
    }

    #[test]
    fn a_region_that_the_file_cuts_in_two_is_in_one_piece() {
        for (longitudes, pixels, west) in [
            ([170.0, 180.0, -170.0, -160.0], [0, 1, 2, 3], 165.0),
            ([-170.0, -160.0, 170.0, 180.0], [2, 3, 0, 1], 165.0),
            ([0.0, 10.0, 340.0, 350.0], [2, 3, 0, 1], -25.0),
            ([-135.0, -45.0, 45.0, 135.0], [0, 1, 2, 3], -180.0),
            ([-1e-20, 10.0, 20.0, 30.0], [0, 1, 2, 3], -5.0),
            ([0.0, 90.0, 180.0, 270.0], [0, 1, 2, 3], -45.0),
        ] {
            let map = map(&[2, 4], (0, &[10.0, 0.0]), (1, &longitudes));
            assert_eq!((&shown(&map, 0)[..4], map.edges().map(|edges| edges[0])), (&pixels[..], Some(west)));
        }
    }

    #[test]
    fn uneven_cells_lie_at_their_coordinates() {
        let map = map(&[3, 2], (0, &[0.0, 10.0, 40.0]), (1, &[0.0, 10.0]));
        let rows: Vec<usize> = shown(&map, 0).into_iter().step_by(2).map(|index| index / 2).collect();
        assert_eq!((rows, map.edges()), (vec![2, 2, 2, 1, 1, 0], Some([-5.0, -5.0, 15.0, 55.0])));
    }

    #[test]
    fn a_mode_with_levels_shows_its_first_level() {
        let map = map(&[3, 2, 2], (1, &[10.0, 0.0]), (2, &[0.0, 10.0]));
        assert_eq!((shown(&map, 1), &*map.note()), (vec![12, 13, 14, 15], "north is up; the first of 3 levels"));
    }

    #[test]
    fn points_that_are_no_grid_on_earth_get_no_degrees() {
        let stations = map(&[3], (0, &[5.0, 1.0, 9.0]), (0, &[7.0, 8.0, 2.0]));
        assert_eq!((shown(&stations, 1), stations.shape(), stations.edges()), (vec![3, 4, 5], (1, 3), None));
        for wrong in [[0.0, 5e15], [120.0, 140.0], [0.0, f64::NAN], [3.0, 3.0]] {
            assert_eq!(map(&[2, 2], (0, &wrong), (1, &[0.0, 10.0])).edges(), None, "{wrong:?}");
        }
    }
}
