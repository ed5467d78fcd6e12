//! Plans the stages and estimates their cost.
//!
//! A cell is a grid point in the mean stage, and a matrix entry in the Gram stage.

use super::anomalies::{Anomalies, PARTLY_MISSING};
use super::catalog::Span;
use super::map::Outline;
use super::members::{Members, job_fault};
use super::source::Format;
use super::spec::{MODES_DEFAULT, Output, Spec};
use super::stage::{Conversion, Input, Matrix, ORDER_MAX, ShardResult, Size, Stage, Step};
use super::{array, convert, memory, modes};
use crate::blas::grid::lower_entries;
use crate::shard_results::ShardResults;
use crate::shard_size::cells_per_shard;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, FinishedStage, JobProgress, LaterStage, Plan, PlanHints, ShardCosts};
use forge_event::{Digest, FailureCode};
use forge_spec::canonical::parse_checked;
use forge_spec::encoding::encode;
use forge_spec::results::format::counted;

/// Maximum number of shards in the mean stage. Later plans list their results.
pub const MEAN_SHARDS_MAX: u64 = 64;
/// Maximum number of tiles along a side of the Gram matrix. Later plans list their results.
pub const TILES_MAX: u64 = 16;
/// Maximum number of means and trend slopes that one shard computes.
const SHARD_MEANS_MAX: u64 = 1 << 23;
/// Maximum side length of a tile, the square block of the Gram matrix that one shard computes.
const EDGE_MAX: u64 = 512;
/// Minimum number of grid points in a shard that computes means. `EDGE_MIN` is the minimum side of a tile of the Gram
/// matrix. A smaller shard would spend most of its time reading, which its price does not cover.
const MEAN_POINTS_MIN: u64 = 2048;
const EDGE_MIN: u64 = 192;
/// If the anomaly matrix has at most this many entries, reading it takes negligible time, so the client may choose
/// shards below the usual minimum size.
const SMALL_ENTRIES_MAX: u64 = 1 << 16;

/// Conversion time per byte of a file, and per NetCDF file for starting its sandbox.
const PLAIN_BYTE_NS: u64 = 4;
const HDF5_BYTE_NS: u64 = 10;
const SANDBOX_NS: u64 = 10_000_000;
/// The least conversion time per value of a NetCDF-4 file, however well it is compressed.
const HDF5_VALUE_NS: u64 = 20;
/// Time to read one entry of the anomaly matrix.
const READ_NS: u64 = 2;
/// Estimated number of multiply-adds per nanosecond in a matrix product.
const TERMS_PER_NS: u64 = 12;
/// The number of eigensolver iterations that a job is charged for. Data whose eigenvalues are close together needs
/// more, and data whose eigenvalues fall steeply needs fewer.
const ITERATIONS_TYPICAL: u64 = 12;
/// The number of samples that an estimate assumes for large NetCDF files. A value then costs about half of what it does
/// with the largest Gram matrix, and twice what it does with very few samples.
const SAMPLES_TYPICAL: u64 = 1800;

/// Decodes a finished stage's results, in shard order.
pub fn results(done: &FinishedStage<'_>) -> Vec<ShardResult> {
    let decode = |part: &[u8]| ShardResult::decode(part).expect("stored results passed their checks");
    ShardResults::of(done).parts().map(decode).collect()
}

fn result_blobs(done: &FinishedStage<'_>) -> Vec<Digest> {
    results(done).into_iter().map(|result| result.0[0]).collect()
}

/// Plans the next stage.
///
/// # Errors
/// If the inputs or the previous stage's results are unusable.
pub fn plan(past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
    let spec: Spec = parse_checked(past.spec);
    let finished_count = past.stages.len();
    let stage = match past.stages.last().map(|done| (Stage::decode(done.plan), done)) {
        None => Stage::Convert(convert::stage(&spec, 0, blobs)?),
        Some((Stage::Convert(conversion), _)) if finished_count < conversion.stages as usize => {
            Stage::Convert(convert::stage(&spec, finished_count, blobs)?)
        }
        Some((Stage::Convert(_), _)) => Stage::Compute(matrix(&spec, past, hints, blobs)?, Step::Mean),
        Some((Stage::Compute(matrix, step), done)) => next(&spec, matrix, step, result_blobs(done), hints, blobs)?,
    };
    let last = match stage {
        Stage::Compute(_, Step::Solve { .. }) => !spec.wants(Output::Reconstruction),
        _ => matches!(stage, Stage::Compute(_, Step::Reconstruct { .. })),
    };
    Ok(Plan { shard_count: stage.shards(), body: encode(&stage), last })
}

/// Describes the data matrix that the converted files form, and stores their catalog.
fn matrix(spec: &Spec, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Matrix, Fault> {
    let converted: Vec<ShardResult> = past.stages.iter().flat_map(results).collect();
    let convert::Combined { catalog, pieces, .. } = convert::combine(spec, &converted, blobs)?;
    let size = catalog.size;
    // The conversion was priced by file size, because the hub does not parse NetCDF files. Now that the number of
    // values is known, add up the decompression time that went unpaid, for the next stage to charge.
    let runs = past.stages.iter().flat_map(|done| match Stage::decode(done.plan) {
        Stage::Convert(conversion) => conversion.runs,
        Stage::Compute(..) => Vec::new(),
    });
    let files = runs.flat_map(|(_, run)| run).zip(catalog.spans.chunk_by(|one, other| one.file == other.file));
    let unpaid_ns: u64 = files.map(|(input, spans)| unpaid_ns(&input, spans, size.points)).sum();
    let (catalog, _) = blobs.put(&mut core::iter::once(Ok(encode(&catalog))))?;
    // The number of grid points in each shard of the mean stage.
    let mean_points = cells_per_shard(size.points, size.samples * READ_NS, hints)
        .max(shard_size_min(MEAN_POINTS_MIN, size, hints))
        .min(SHARD_MEANS_MAX / size.coefficients())
        .clamp(size.points.div_ceil(MEAN_SHARDS_MAX), size.points);
    Ok(Matrix {
        size,
        catalog,
        pieces,
        means: Vec::new(),
        mean_points,
        decompression_ns: unpaid_ns.div_ceil(size.points),
    })
}

/// Returns the minimum shard size: `usual`, or 1 if the client has chosen a shard size and the problem is small.
fn shard_size_min(usual: u64, size: Size, hints: PlanHints) -> u64 {
    if hints.shard_cells.is_some() && size.samples * size.points <= SMALL_ENTRIES_MAX { 1 } else { usual }
}

/// Plans the stage that follows the step `done`, whose shards stored `results`.
fn next(
    spec: &Spec,
    mut matrix: Matrix,
    done: Step,
    results: Vec<Digest>,
    hints: PlanHints,
    blobs: &dyn Blobs,
) -> Result<Stage, Fault> {
    let size = matrix.size;
    let order = matrix.size.order();
    memory::reserve(blobs, memory::catalog_bytes(size.samples, size.points))?;
    if done == Step::Mean {
        matrix.means.clone_from(&results);
    }
    let anomalies = Anomalies::open(&matrix, blobs)?;
    let solve = |gram| Step::Solve { gram, outline: Outline::of(&anomalies.catalog.grid) };
    let step = match done {
        Step::Mean => {
            check_mask(spec, &anomalies, blobs)?;
            // Split the Gram matrix's lower triangle into square tiles of about one shard's work. If the matrix is too
            // large, its stage is skipped and the solver works without it.
            let cells = cells_per_shard(order * (order + 1) / 2, size.terms().div_ceil(TERMS_PER_NS), hints);
            let edge = cells.isqrt().max(shard_size_min(EDGE_MIN, size, hints)).min(EDGE_MAX);
            let tiles_per_side = order.div_ceil(edge).min(TILES_MAX);
            if order <= ORDER_MAX { Step::Gram { edge: order.div_ceil(tiles_per_side) } } else { solve(None) }
        }
        Step::Gram { edge } => solve(Some((edge, results))),
        Step::Solve { .. } => {
            // Run the final checks now, so that a job that would fail them does not pay for the reconstruction.
            modes::check(spec, &anomalies.catalog, results[0], blobs)?;
            let samples = anomalies.catalog.spans.iter().map(|span| span.samples).collect();
            // The reconstruction does not read the data itself, so its shards need not fetch it.
            matrix.pieces.clear();
            Step::Reconstruct { solution: results[0], samples }
        }
        Step::Reconstruct { .. } => unreachable!("the reconstruction is the last stage"),
    };
    Ok(Stage::Compute(matrix, step))
}

/// Returns a warning if some grid points are excluded because they lack a value in some of the samples, or lack a
/// weight. Points that are missing in every sample get no warning.
///
/// # Errors
/// If all points are masked, or there is a warning and the spec is `strict`.
pub fn check_mask(spec: &Spec, anomalies: &Anomalies<'_>, blobs: &dyn Blobs) -> Result<Option<String>, Fault> {
    let catalog = &anomalies.catalog;
    let size = anomalies.matrix.size;
    let means = anomalies.means(blobs, 0, 0..size.points)?;
    let mut warning = None;
    if let Some(point) = means.iter().position(|mean| *mean == PARTLY_MISSING) {
        let weight = if spec.has_areas() { "area" } else { "latitude" };
        // As an example, find a sample in which this point has no value. If there is none, it lacks its weight.
        let mut value = [0.0];
        let mut bytes = Vec::new();
        let mut place = None;
        for sample in 0..size.samples {
            anomalies.values(blobs, sample, point as u64, &mut bytes, &mut value)?;
            if value[0].is_nan() {
                let file = catalog.spans[catalog.member_of(sample)].file;
                let first = catalog.spans[catalog.spans.partition_point(|span| span.file < file)].first;
                let name = Members::of(spec, blobs).map_err(job_fault)?.name(file);
                place = Some(format!("in sample {} of {name}", sample - first));
                break;
            }
        }
        let count = counted(means.iter().filter(|mean| **mean == PARTLY_MISSING).count() as u64, "grid point");
        let index = catalog.grid.position(catalog.order[point].into());
        warning = Some(match place {
            Some(place) => format!("excluded {count} with missing values in some samples, such as {index:?} {place}"),
            None => format!("excluded {count} with incomplete data, such as {index:?}, which has no {weight}"),
        });
    }
    if !means.iter().any(|mean| mean.is_finite()) {
        let cause = warning.unwrap_or_else(|| "all values are missing".into());
        let detail = format!("no grid point is left: {cause}");
        return Err(Fault::new(FailureCode::AllMasked, detail));
    }
    warning.map(|text| spec.tolerance().judge(Fault::new(FailureCode::MaskDiffers, text))).transpose()
}

/// Estimates the cost of each shard.
pub fn costs(stage: &Stage) -> ShardCosts {
    let (matrix, step) = match stage {
        Stage::Convert(conversion) => {
            return (0..conversion.runs.len()).map(|shard| conversion_ns(conversion.inputs(shard))).collect();
        }
        Stage::Compute(matrix, step) => (matrix, step),
    };
    let size = matrix.size;
    match step {
        Step::Mean => {
            ShardCosts::even(size.points, matrix.mean_points, size.samples * READ_NS + matrix.decompression_ns)
        }
        Step::Gram { edge } => {
            let entry_ns = size.terms().div_ceil(TERMS_PER_NS);
            matrix.tiles(*edge).iter().map(|[rows, columns]| lower_entries(rows, columns) * entry_ns).collect()
        }
        Step::Solve { gram, .. } => ShardCosts::even(1, 1, solver_ns(size, gram.is_some())),
        Step::Reconstruct { samples, .. } => {
            samples.iter().map(|samples| samples * size.points * reconstruction_ns(size)).collect()
        }
    }
}

/// Estimates the stages after the `first`.
///
/// # Errors
/// If a file cannot be read.
pub fn later_stages(spec: &Spec, first: Conversion, blobs: &dyn Blobs) -> Result<Vec<LaterStage>, Fault> {
    let mut stages = Vec::new();
    let conversion_count = first.stages as usize;
    let mut inputs = Vec::from_iter(first.runs.into_iter().flat_map(|(_, run)| run));
    for index in 1..conversion_count {
        let runs = convert::stage(spec, index, blobs)?.runs;
        let ns = conversion_ns(runs.iter().flat_map(|(_, run)| run));
        stages.push(LaterStage { ns, shards_max: runs.len() as u64 });
        inputs.extend(runs.into_iter().flat_map(|(_, run)| run));
    }
    let size = likely_size(spec, &inputs, blobs)?;
    let order = size.order();
    let entries = size.samples * size.points;
    let mean_shards = size.points.div_ceil(MEAN_POINTS_MIN).min(MEAN_SHARDS_MAX);
    stages.push(LaterStage { ns: entries * READ_NS, shards_max: mean_shards });
    if order <= ORDER_MAX {
        let tiles = order.div_ceil(EDGE_MIN).min(TILES_MAX);
        let ns = order * (order + 1) / 2 * size.terms().div_ceil(TERMS_PER_NS);
        stages.push(LaterStage { ns, shards_max: tiles * (tiles + 1) / 2 });
    }
    stages.push(LaterStage::single(solver_ns(size, order <= ORDER_MAX)));
    if spec.wants(Output::Reconstruction) {
        stages.push(LaterStage { ns: entries * reconstruction_ns(size), shards_max: inputs.len() as u64 });
    }
    Ok(stages)
}

/// Returns the likely dimensions of the problem. The hub parses no NetCDF file, so it takes one for an array of `f32`.
fn likely_size(spec: &Spec, inputs: &[Input], blobs: &dyn Blobs) -> Result<Size, Fault> {
    let bytes: u64 = inputs.iter().map(|input| input.bytes).sum();
    let (samples, points) = match inputs.iter().find(|input| input.format == Format::Npy) {
        Some(input) => {
            let (_, source) = array::open(blobs, &input.blob).map_err(job_fault)?;
            (source.contents.samples * bytes / input.bytes, source.grid.points())
        }
        None => {
            let values = (bytes / 4).max(1);
            let samples = values.isqrt().div_ceil(2).min(SAMPLES_TYPICAL);
            (samples, values / samples)
        }
    };
    Ok(Size { samples, points, groups: 1, trends: 0, modes: spec.modes.unwrap_or(MODES_DEFAULT) })
}

/// Estimates the time to reconstruct one entry of the data.
fn reconstruction_ns(size: Size) -> u64 {
    8 * READ_NS + size.modes / 2
}

/// Estimates the time to convert these files, from their sizes alone.
fn conversion_ns<'a>(inputs: impl Iterator<Item = &'a Input>) -> u64 {
    let file_ns = |input: &Input| match input.format {
        Format::Hdf5 => SANDBOX_NS + input.bytes * HDF5_BYTE_NS,
        Format::Classic => SANDBOX_NS + input.bytes * PLAIN_BYTE_NS,
        Format::Npy => input.bytes * PLAIN_BYTE_NS,
    };
    inputs.map(file_ns).sum()
}

/// Returns the part of a file's conversion time that [`conversion_ns`] cannot predict from the file's size:
/// decompressing the values, and restarting the sandbox for each further ensemble member.
fn unpaid_ns(input: &Input, members: &[Span], points: u64) -> u64 {
    // The sandbox is started again for each further member.
    let restarts_ns = (members.len() as u64 - 1) * SANDBOX_NS;
    if input.format != Format::Hdf5 {
        return restarts_ns;
    }
    let values: u64 = members.iter().map(|member| member.samples * points).sum();
    (values * HDF5_VALUE_NS).saturating_sub(input.bytes * HDF5_BYTE_NS) + restarts_ns
}

/// Estimates the run time of the eigensolver, which multiplies either by the Gram matrix or twice by the anomalies.
fn solver_ns(size: Size, has_gram: bool) -> u64 {
    let product_ns = |entries: u64, vectors: u64| entries * (READ_NS + vectors.div_ceil(TERMS_PER_NS));
    let entries = size.samples * size.points;
    let basis = size.basis_max().min(size.order());
    let multiplied = if has_gram { size.order().pow(2) } else { 2 * entries };
    ITERATIONS_TYPICAL * (product_ns(multiplied, size.block()) + basis.pow(3)) + 3 * product_ns(entries, size.modes)
}
