//! A coarse pass over all tracks that estimates the work, and finds tracks and exposure that do not fit the model or
//! each other. It uses a grid of 1° cells.

use super::builder::Track;
use super::exposure::Location;
use super::formats::{Files, Work};
use super::gaps::wind_from_pressure;
use super::geo::{DEGREE_KM, wrapped};
use super::tracks::{Node, resampled_count};
use super::wind::{self, REACH_KM};
use crate::warnings::Warnings;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_event::FailureCode;
use forge_spec::results::format::{counted, percent};

const CELLS: usize = 180 * 360;
/// A track whose eye moves faster than this, in km/h, produces a warning, because no real storm does.
const SPEED_KMH_MAX: f64 = 200.0;
/// A time step is too long if the eye moves farther than this many radii of maximum wind.
const STEP_RADII_MAX: f64 = 2.0;
/// To detect a wrong unit, reported winds are compared with those that the pressures imply. Only track points whose
/// central pressure is at least this many hPa below the environmental pressure are compared.
const DEFICIT_MIN: f64 = 20.0;
/// The range of ratios between reported and typical winds that is plausible if the winds are in knots. For m/s the
/// ratio is 0.51, for km/h 1.85.
const WIND_RATIOS: core::ops::Range<f64> = 0.65..1.55;

/// The insured locations in one cell of the 1° grid: their number, their total value, and the first line of the file
/// that has one.
#[derive(Clone, Copy, Debug)]
struct Cell {
    points: u32,
    value: f64,
    first_line: u32,
}

impl Cell {
    fn join(self, other: Cell) -> Cell {
        Cell {
            points: self.points + other.points,
            value: self.value + other.value,
            first_line: self.first_line.min(other.first_line),
        }
    }
}

/// Estimates the work for a set of tracks, and collects warnings about implausible tracks and exposure.
#[derive(Debug)]
pub struct Screening<'a> {
    files: &'a Files,
    exposure: BTreeMap<usize, Cell>,
    /// For each cell of the 1° grid, roughly how many insured locations a storm in that cell can affect.
    reached: Vec<u32>,
    is_visited: Vec<bool>,
    /// The sum of the reported maximum winds, and the sum of the winds that the central pressures imply. Their ratio
    /// reveals a wrong unit.
    winds: (f64, f64),
    pub work: Work,
    /// The largest number of points in any track after resampling.
    pub track_nodes_max: u64,
    pub wind_max: f64,
    warnings: Warnings,
}

/// Returns the index of the 1° cell that contains a position. Rows run from south to north.
fn cell(lat: f64, lon: f64) -> usize {
    ((lat + 90.0) as usize).min(179) * 360 + ((wrapped(lon) + 180.0) as usize).min(359)
}

/// Returns the cells that a position in the cell `at` would be in if a coordinate had the other sign, or if the two
/// were swapped.
fn mistaken(at: usize) -> impl Iterator<Item = usize> {
    let lat = (at / 360) as f64 - 89.5;
    let lon = (at % 360) as f64 - 179.5;
    let positions = [(-lat, lon), (lat, -lon), (lon, lat)];
    positions.into_iter().filter(|(lat, _)| lat.abs() < 90.0).map(|(lat, lon)| cell(lat, lon))
}

/// Returns the cells of the 1° grid (180 rows of 360 columns) that are within `degrees` of arc from `cell`, rounded to
/// whole cells.
fn around(cell: usize, degrees: f64) -> impl Iterator<Item = usize> {
    let row = cell / 360;
    let column = cell % 360;
    let row_reach = (degrees + 0.5) as usize;
    (row.saturating_sub(row_reach)..(row + row_reach + 1).min(180)).flat_map(move |row| {
        // Cells narrow toward the poles, so the same distance spans more of them.
        let column_reach = ((degrees / core_math::sinpi((row as f64 + 0.5) / 180.0) + 0.5) as usize).min(179);
        // Columns wrap around the globe. Adding 360 keeps the subtraction from underflowing.
        (column + 360 - column_reach..=column + 360 + column_reach).map(move |column| row * 360 + column % 360)
    })
}

impl<'a> Screening<'a> {
    /// Starts the screening by placing the exposure on a 1° grid.
    pub fn new(files: &'a Files, locations: &[Location]) -> Screening<'a> {
        let mut exposure = BTreeMap::new();
        for Location { point, line, .. } in locations {
            let empty = Cell { points: 0, value: 0.0, first_line: *line };
            let cell = exposure.entry(cell(point.lat, point.lon)).or_insert(empty);
            *cell = Cell {
                points: cell.points + 1,
                value: cell.value + point.value,
                first_line: cell.first_line.min(*line),
            };
        }
        // For each cell, the number of exposure points that a storm in that cell can reach.
        let mut reached = vec![0; CELLS];
        for (cell_index, cell) in &exposure {
            // Count these points for every cell within 3.2°: the 2.7° that a wind field reaches, plus half a cell
            // because the storm can be anywhere in its cell. A smaller radius would leave some work unpriced.
            for near in around(*cell_index, 3.2) {
                reached[near] += cell.points;
            }
        }
        Screening {
            files,
            exposure,
            reached,
            is_visited: vec![false; CELLS],
            winds: (0.0, 0.0),
            work: Work::default(),
            track_nodes_max: 0,
            wind_max: 0.0,
            warnings: Warnings::default(),
        }
    }

    /// Adds a track to the work estimate and the plausibility checks.
    pub fn add(&mut self, track: &Track) {
        let nodes = resampled_count(&track.nodes, self.files.dt_h) as u64;
        self.work.nodes = self.work.nodes.saturating_add(nodes);
        self.track_nodes_max = self.track_nodes_max.max(nodes);
        self.wind_max = self.wind_max.max(wind::bound(self.files.wind, &track.nodes));
        if let [only] = track.nodes.as_slice()
            && track.is_usable
        {
            self.is_visited[cell(only.lat, only.lon)] = true;
        }
        for pair in track.nodes.windows(2) {
            self.add_segment(track.line, &pair[0], &pair[1]);
        }
        if !self.files.wind.needs_vmax() {
            return;
        }
        // Sum the reported winds and those that the pressures imply. Their ratio later reveals a wrong unit.
        let (reported, from_pressure) = &mut self.winds;
        for node in &track.nodes {
            if node.penv - node.pcen >= DEFICIT_MIN && node.vmax_kn > 0.0 {
                *reported += node.vmax_kn;
                *from_pressure += wind_from_pressure(node.pcen, node.penv);
            }
        }
    }

    /// Adds the track segment between two points to the work estimate, by sampling it about once per 1° cell. Warns if
    /// the storm moves implausibly fast, or if the time step is too long.
    fn add_segment(&mut self, line: u64, from: &Node, to: &Node) {
        // The distance that the eye moves, in kilometres and in radii of maximum wind.
        let (km, radii) = wind::travelled(from, to);
        // The number of time steps after resampling. Without `dt_h` they are adaptive, and 0 turns resampling off.
        let steps = match self.files.dt_h {
            None => libm::ceil(to.dt_h) * wind::steps_in_hour(radii / libm::ceil(to.dt_h)),
            Some(0.0) => 1.0,
            Some(dt_h) => to.dt_h / dt_h,
        };
        let north = to.lat - from.lat;
        let east = wrapped(to.lon - from.lon);
        let samples = north.abs().max(east.abs()) as u32 + 1;
        let mut points_reached = 0.0;
        let mut near_samples = 0.0;
        for sample in 0..samples {
            let fraction = (f64::from(sample) + 0.5) / f64::from(samples);
            let cell_index = cell(from.lat + fraction * north, from.lon + fraction * east);
            self.is_visited[cell_index] = true;
            points_reached += f64::from(self.reached[cell_index]);
            near_samples += f64::from(self.reached[cell_index] > 0);
        }
        let scale_to_steps = |sum: f64| (sum * steps / f64::from(samples) + 0.5) as u64;
        self.work.near_steps = self.work.near_steps.saturating_add(scale_to_steps(near_samples));
        self.work.pairs = self.work.pairs.saturating_add(scale_to_steps(points_reached));
        let mut warn = |code, what| {
            self.warnings.count(code, ("track segment", what), format_args!("in the track on line {line}"));
        };
        if km > SPEED_KMH_MAX * to.dt_h {
            warn(FailureCode::TooFast, "faster than 200 km/h; check the positions, times and storm IDs");
        } else if self.files.dt_h.is_some() && near_samples > 0.0 && radii > STEP_RADII_MAX * steps {
            let what = "with time steps longer than the eyewall is wide, which underestimates winds; omit `dt_h`";
            warn(FailureCode::LongStep, what);
        }
    }

    /// Returns the warnings about the tracks, and those about the exposure.
    pub fn warnings(mut self, total_value: f64) -> [Warnings; 2] {
        let (reported, from_pressure) = self.winds;
        let ratio = reported / from_pressure;
        if from_pressure > 0.0 && !WIND_RATIOS.contains(&ratio) {
            let text = format!(
                "the maximum winds are {ratio:.2} times those typical of the central pressures; if they are not in \
                 knots, name their column `vmax_ms` or `vmax_kmh`"
            );
            self.warnings.add(FailureCode::UnknownUnit, text);
        }
        // Find the exposure that no storm comes near. Tracks were marked only on the 1° grid, so the wind field's reach
        // gets a margin of 1.2° to avoid a false warning.
        let reach = REACH_KM / DEGREE_KM + 1.2;
        let is_reached = |at: usize| around(at, reach).any(|near| self.is_visited[near]);
        let insured = self.exposure.iter().filter(|(_, cell)| cell.value > 0.0);
        let is_any_reached = insured.clone().any(|(at, _)| is_reached(*at));
        // A location may well lie far inland, where no loss is the right answer. It is a doubt only if the storms miss
        // the whole portfolio, or would hit the location but for a typical mistake in its coordinates.
        let mut misplaced: Option<Cell> = None;
        let mut remote: Option<Cell> = None;
        for (at, cell) in insured.filter(|(at, _)| !is_reached(**at)) {
            let is_misplaced = !is_any_reached || mistaken(*at).any(is_reached);
            let sum = if is_misplaced { &mut misplaced } else { &mut remote };
            *sum = Some(sum.map_or(*cell, |sum| sum.join(*cell)));
        }
        let mut exposure_warnings = Warnings::default();
        for (missed, code) in [(misplaced, FailureCode::MisplacedExposure), (remote, FailureCode::OutOfReach)] {
            let Some(Cell { points, value, first_line }) = missed else { continue };
            let text = format!(
                "no track in the file comes within {REACH_KM} km of {} with {} of the value (the first on line \
                 {first_line}); check the basin, and the order and signs of `lat` and `lon`",
                counted(points.into(), "location"),
                percent(value / total_value)
            );
            exposure_warnings.add(code, text);
        }
        [self.warnings, exposure_warnings]
    }
}
