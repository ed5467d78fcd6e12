//! Combines the descriptions of all input files into the *catalog*, which holds what the hub needs besides the
//! data values: the grid, weights, times and unit conversions.

use super::blocks::Blocks;
use super::calendar::Times;
use super::grid::{Coordinate, Grid, ROUNDING_DEGREES};
use super::members::{Members, field_fault};
use super::problem::{self, Problem};
use super::source::{Contents, SAMPLES_MAX};
use super::spec::{Center, Latitude, MEMBERS_MAX, MODES_DEFAULT, Output, Spec, Weights};
use super::stage::Size;
use super::{area, cf, memory, timeline, units};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::{Blobs, SpecFault};
use forge_event::{Digest, FailureCode};
use forge_spec::faults::FileFault;
use serde::{Deserialize, Serialize};

/// Maximum total number of means and trend slopes that a job may compute: the number of grid points times the number of
/// means and trends at each point.
pub const MEANS_MAX: u64 = 1 << 29;
/// Maximum number of values in all input files together.
const VALUES_MAX: u64 = 1 << 35;
/// Maximum number of different problems of individual files, besides the first with each code.
const FILE_WARNINGS_MAX: usize = 16;

/// The range of samples that belongs to one member (an input file, or one ensemble member within a file). `scale` and
/// `offset` convert its values to the units of the first file.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Span {
    /// The index of the input file.
    pub file: usize,
    pub first: u64,
    pub samples: u64,
    pub scale: f64,
    pub offset: f64,
}

/// Everything that the hub needs to know about the input files besides their values, such as the grid, weights,
/// times and units.
#[derive(Clone, PartialEq, Debug)]
pub struct Catalog {
    pub size: Size,
    /// The first input file's grid, which the outputs use.
    pub grid: Grid,
    /// For each grid point, in canonical order, the point's index in the outputs.
    /// `weights` has each point's weight in the same order, or NaN if it is unknown.
    pub order: Vec<u32>,
    pub weights: Vec<f64>,
    pub spans: Vec<Span>,
    /// For each sample, the index of the group of samples whose mean is subtracted from it, such as all Januaries.
    pub groups: Vec<u32>,
    /// If trends are removed, the time of each sample minus the mean time of its group.
    pub trend_times: Vec<f64>,
    pub times: Option<Times>,
    /// The number that sums of squares are divided by to get covariances: the number of samples, less the degrees of
    /// freedom that `ddof` removes.
    pub divisor: u64,
    pub units: String,
    /// The largest spacing between representable values in any input file (see [`Contents::resolution`]), in the first
    /// file's units. A mode whose variance could be due to this rounding gets a warning.
    pub resolution: f64,
    /// An upper bound on the magnitude of any value, in the same units.
    pub magnitude: f64,
    pub warnings: Vec<String>,
}

impl Catalog {
    /// Builds the catalog from the first file's grid, the contents of each file, and any cell areas.
    ///
    /// # Errors
    /// If the members do not suit the spec or exceed a limit, or have a problem that the spec does not tolerate.
    pub fn new(
        spec: &Spec,
        members: &Members,
        mut grid: Grid,
        files: &[Contents],
        areas: Option<Vec<f64>>,
        blobs: &dyn Blobs,
    ) -> Result<Catalog, SpecFault> {
        let samples = files.iter().map(|file| file.samples).sum::<u64>();
        let points = grid.points();
        if !(2..=SAMPLES_MAX).contains(&samples) {
            let (code, fix) = if samples < 2 {
                (FailureCode::TooFewSamples, "add files")
            } else {
                (FailureCode::TooLarge, "use fewer samples")
            };
            let detail = format!("2 to {SAMPLES_MAX} samples are required, got {samples}");
            return Err(field_fault(members.pointer(), code, detail, fix));
        }
        if samples * points > VALUES_MAX {
            let detail = format!("{samples} samples of {points} grid points exceed the limit of {VALUES_MAX} values");
            return Err(field_fault(
                members.pointer(),
                FailureCode::TooLarge,
                detail,
                "use a coarser grid or fewer samples",
            ));
        }
        cf::check_members(files.iter().map(|file| file.members).sum())?;
        let held_bytes: u64 = files.iter().map(Contents::memory_bytes).sum();
        memory::reserve(blobs, held_bytes + memory::members_bytes(members) + memory::catalog_bytes(samples, points))
            .map_err(|fault| FileFault::from(fault).at(members.pointer()))?;
        let (spans, mut warnings) = spans(members, files);
        let times = timeline::join(spec, members, files, &mut warnings);
        let (groups, group_count) = timeline::groups(spec, members, files, &mut warnings)?;
        let size = size(spec, members, &spans, points, group_count)?;
        let trend_times = timeline::trend_times(spec, size, members, files, &spans, &groups, &mut warnings)?;
        // If each member is centred on its own mean, each loses `ddof` degrees of freedom.
        let lost_degrees = spec.ddof * if spec.center == Center::Member { spans.len() as u64 } else { 1 };
        if lost_degrees >= samples {
            let detail = format!("{samples} samples leave no degrees of freedom with `ddof` {}", spec.ddof);
            return Err(field_fault("/spec/ddof", FailureCode::OutOfRange, detail, "set `ddof=1`, or add samples"));
        }
        let given_latitudes = match &spec.lat {
            Some(Latitude::Blob(blob)) => Some(latitudes_of(blob, &grid, blobs).map_err(|f| f.at("/spec/lat"))?),
            _ => None,
        };
        if areas.is_none() && given_latitudes.is_none() && spec.weights != Some(Weights::None) {
            check_fixed_latitudes(members, files)?;
        }
        let is_netcdf = !files[0].variable.is_empty();
        let weights = match areas {
            Some(areas) => area::weights(areas),
            None => {
                weights(spec, &grid, given_latitudes.as_ref().or(grid.latitude.as_ref()), is_netcdf, &mut warnings)?
            }
        };
        let order = grid.order();
        grid.latitude = given_latitudes.or(grid.latitude);
        let warnings = problem::judge(spec, members, warnings)?;
        let resolution = spans.iter().map(|span| files[span.file].resolution * span.scale).fold(0.0, f64::max);
        let magnitude = |span: &Span| files[span.file].magnitude * span.scale + span.offset.abs();
        let magnitude = spans.iter().map(magnitude).fold(0.0, f64::max);
        let divisor = samples - lost_degrees;
        let units = files[0].units.clone();
        Ok(Catalog {
            size,
            grid,
            order,
            weights,
            spans,
            groups,
            trend_times,
            times,
            divisor,
            units,
            resolution,
            magnitude,
            warnings,
        })
    }

    /// Reorders one value per grid point from the internal (canonical) order into the order of the outputs, which is
    /// that of the first input file.
    pub fn in_output_order(&self, values: impl Iterator<Item = f64>) -> Vec<f64> {
        arranged(&self.order, values)
    }
}

/// Puts each of `values` at its index in `order`.
#[inline]
pub fn arranged(order: &[u32], values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut arranged = vec![0.0; order.len()];
    for (index, value) in order.iter().zip(values) {
        arranged[*index as usize] = value;
    }
    arranged
}

/// Checks that the files' latitudes can give each grid point one weight.
fn check_fixed_latitudes(members: &Members, files: &[Contents]) -> Result<(), SpecFault> {
    let Some(index) = files.iter().position(|file| file.has_moving_latitudes) else { return Ok(()) };
    let detail = "the file's latitudes differ between samples, but a grid point can have only one weight";
    let fix = "regrid the samples to a fixed grid, or set `weights=none`";
    Err(members.blame(index, field_fault("/spec/weights", FailureCode::LatDiffers, detail, fix)))
}

/// Compares each input file with the first. Returns the range of samples and the unit conversion of each member (a
/// file, or one ensemble member within a file), and the problems of individual files.
fn spans(members: &Members, files: &[Contents]) -> (Vec<Span>, Vec<Problem>) {
    let reference = &files[0];
    let mut seen_blobs = BTreeSet::new();
    // Each warning, the first file that it applies to, and the number of further ones.
    let mut distinct_warnings: Vec<(Problem, usize, u64)> = Vec::new();
    let mut spans = Vec::with_capacity(files.len());
    let mut first = 0;
    for (index, file) in files.iter().enumerate() {
        let mut warnings = file.warnings.clone();
        let from = &file.units;
        let to = &reference.units;
        let conversion = units::conversion(from, to);
        match conversion {
            // A scale of 1 and an offset of 0 mean that the units are the same.
            Some((1.0, 0.0)) => {}
            Some(_) => warnings.push(Problem::warning(format!("converted from the units `{from}` to `{to}`"))),
            None => {
                let text = format!("the units `{from}` differ from the first file's `{to}`, and were not converted");
                warnings.push(Problem::doubt(FailureCode::UnitsDiffer, text));
            }
        }
        if file.variable != reference.variable {
            let text = format!("the variable is `{}`, not `{}`", file.variable, reference.variable);
            warnings.push(Problem::doubt(FailureCode::VariableDiffers, text));
        }
        if let (Some(level), Some(expected)) = (file.level, reference.level)
            && (level - expected).abs() > 1e-6 * expected.abs()
        {
            let text = format!("the level is {level:?}, not {expected:?} as in the first file");
            warnings.push(Problem::doubt(FailureCode::LevelDiffers, text));
        }
        if !seen_blobs.insert(members.files[index].0) {
            let text = "an identical file is listed earlier, so its samples count again";
            warnings.push(Problem::doubt(FailureCode::RepeatedSamples, text));
        }
        for warning in warnings {
            if let Some((.., more)) = distinct_warnings.iter_mut().find(|(known, ..)| *known == warning) {
                *more += 1;
            } else if distinct_warnings.len() < FILE_WARNINGS_MAX
                || distinct_warnings.iter().all(|(known, ..)| known.code != warning.code)
            {
                distinct_warnings.push((warning, index, 0));
            }
        }
        let (scale, offset) = conversion.unwrap_or((1.0, 0.0));
        for _ in 0..file.members {
            spans.push(Span { file: index, first, samples: file.steps(), scale, offset });
            first += file.steps();
        }
    }
    let warnings = distinct_warnings.into_iter().map(|(Problem { code, text }, index, more)| match more {
        0 => Problem { code, text: format!("{}: {text}", members.name(index)) },
        _ => Problem { code, text: format!("{} and {more} more: {text}", members.name(index)) },
    });
    (spans, warnings.collect())
}

/// Chooses the number of modes, and checks the limits that depend on the size of the problem.
fn size(spec: &Spec, members: &Members, spans: &[Span], points: u64, groups: u64) -> Result<Size, SpecFault> {
    let samples: u64 = spans.iter().map(|span| span.samples).sum();
    if samples == groups {
        let detail =
            "every sample would be its own mean, so all anomalies would be zero; each mean needs at least two samples";
        let fix = "add samples, or set `center=grand` and `deseasonalize=none`";
        return Err(field_fault(members.pointer(), FailureCode::TooFewSamples, detail, fix));
    }
    // Detrending fits one trend per member if each has its own mean, and otherwise one in all.
    let trends = u64::from(spec.detrend) * if spec.center == Center::Member { spans.len() as u64 } else { 1 };
    let coefficients = groups + trends;
    if samples <= coefficients {
        let detail = format!("{samples} samples leave no anomalies once the means and trends are removed");
        return Err(field_fault(
            "/spec/detrend",
            FailureCode::TooFewSamples,
            detail,
            "add samples, or set `detrend=false`",
        ));
    }
    let modes_max = (samples - coefficients).min(points);
    let size = Size { samples, points, groups, trends, modes: spec.modes.unwrap_or(MODES_DEFAULT.min(modes_max)) };
    if size.modes > modes_max {
        let detail =
            format!("{samples} samples and {points} grid points allow at most {modes_max} modes after centering");
        return Err(field_fault("/spec/modes", FailureCode::OutOfRange, detail, format!("set `modes={modes_max}`")));
    }
    if coefficients * points > MEANS_MAX {
        let detail = format!(
            "{coefficients} means and trends at each of {points} grid points exceed the limit of {MEANS_MAX} in total"
        );
        let fix = "use a coarser grid, `center=grand` or `deseasonalize=monthly`";
        return Err(field_fault(members.pointer(), FailureCode::TooLarge, detail, fix));
    }
    let needed_mib = memory::solver_bytes(size, Blocks::along_longer_side(size)) >> 20;
    let limit_mib = memory::SOLVER_BYTES_MAX >> 20;
    if needed_mib > limit_mib {
        let detail =
            format!("{} modes of this field need {needed_mib} MiB of memory; the limit is {limit_mib} MiB", size.modes);
        return Err(field_fault(
            "/spec/modes",
            FailureCode::TooLarge,
            detail,
            "request fewer modes, or use a coarser grid",
        ));
    }
    if spec.wants(Output::Reconstruction) && spans.len() > MEMBERS_MAX {
        let detail = format!("`reconstruction` writes one file per member, and is limited to {MEMBERS_MAX} members");
        return Err(field_fault(
            "/spec/outputs",
            FailureCode::TooLarge,
            detail,
            "set `outputs=eigenvalues,eofs,pcs,netcdf`",
        ));
    }
    Ok(size)
}

/// Reads the latitudes of each grid row or grid point from a `.npy` file.
fn latitudes_of(blob: &Digest, grid: &Grid, blobs: &dyn Blobs) -> Result<Coordinate, FileFault> {
    let (axes, values) = area::array_on(grid, blob, ("latitude", FailureCode::LatLength), blobs)?;
    Ok(Coordinate { name: "lat".into(), units: "degrees_north".into(), axes, values })
}

/// Returns the weight by which each grid point's anomalies are multiplied, which depends on its latitude. The points
/// are in canonical order (latitude and longitude last, and every coordinate ascending).
fn weights(
    spec: &Spec,
    grid: &Grid,
    latitude: Option<&Coordinate>,
    is_netcdf: bool,
    warnings: &mut Vec<Problem>,
) -> Result<Vec<f64>, SpecFault> {
    if spec.weights == Some(Weights::None) {
        return Ok(vec![1.0; grid.points() as usize]);
    }
    let Some(latitude) = latitude else {
        let fix = "provide them as in `lat=@lat.npy`, or set `weights=none`";
        if spec.weights.is_some() || spec.lat.is_some() {
            return Err(field_fault("/spec/lat", FailureCode::NoLatitude, "the files have no latitudes", fix));
        }
        if is_netcdf {
            warnings.push(Problem::warning(format!("no area weighting without latitudes; {fix}")));
        }
        return Ok(vec![1.0; grid.points() as usize]);
    };
    // NaN is allowed in two-dimensional latitudes, because ocean models leave those of land points undefined.
    let is_invalid =
        |degrees: &&f64| degrees.abs() > 90.0 + ROUNDING_DEGREES || (degrees.is_nan() && latitude.axes.len() < 2);
    if let Some(invalid) = latitude.values.iter().find(is_invalid) {
        let detail = format!("`{}` contains {invalid:?}; a latitude must be between -90 and 90", latitude.name);
        return Err(field_fault(
            "/spec/lat",
            FailureCode::LatOutOfRange,
            detail,
            "provide degrees north, as in `lat=@lat.npy`",
        ));
    }
    if !grid.is_regular() {
        let fix = "provide them as in `area=@areacello.nc`";
        let text = format!("the grid is irregular, so the cosine of latitude may not reflect its cell areas; {fix}");
        if spec.weights.is_some() {
            warnings.push(Problem::warning(text));
        } else {
            warnings.push(Problem::doubt(FailureCode::IrregularGrid, format!("{text}, or choose `weights`")));
        }
    }
    let weight = |degrees: &f64| {
        let cos = core_math::cos(degrees.to_radians()).clamp(0.0, 1.0);
        if spec.weights == Some(Weights::CosLat) { cos } else { libm::sqrt(cos) }
    };
    let weights: Vec<f64> = latitude.values.iter().map(weight).collect();
    Ok(grid.indices(&latitude.axes).into_iter().map(|index| weights[index as usize]).collect())
}
