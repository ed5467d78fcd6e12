//! The last step of a `blas` job: judges the final check, and writes the output file and the result document.

use super::factor::Conditioning;
use super::grid::Grid;
use super::output::{self, CheckStage, Subject, WrongRows};
use super::result::BlasResult;
use super::scans::Scans;
use super::shape::Operands;
use super::slices::Slices;
use super::spec::Spec;
use super::stage::{Checker, Stage, Work, output_view};
use super::view::MatrixView;
use super::{assemble, caveats};
use crate::npy::Header;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, FinishedStage};
use forge_event::{Runs, ShardIndex};
use forge_spec::results::Document;

/// Returns the serialized result document of a job whose `stages` are complete.
///
/// # Errors
/// `wrong_output` with the shards that may be at fault, a problem that the spec does not tolerate, or if a blob cannot
/// be read or stored.
pub fn document(
    spec: &Spec,
    operands: &Operands,
    stages: &[FinishedStage<'_>],
    blobs: &dyn Blobs,
) -> Result<Vec<u8>, Fault> {
    let Stage { checker, work } = Stage::decode(stages[0].plan);
    let last = &stages[stages.len() - 1];
    let (computed, check): (_, Option<CheckStage>) = match Stage::decode(last.plan).work {
        Work::Check(check) => (&stages[..stages.len() - 1], Some(check)),
        _ => (stages, None),
    };
    let results = if check.is_some() { assemble::blobs_of(last) } else { Vec::new() };
    let scans = match &check {
        Some(check) => check.scans(&results, (checker != Checker::AgentsAlone).then_some(blobs), blobs)?,
        None => Scans::on_hub(blobs),
    };
    // A mismatch may also be the fault of a checker, whose shards come after all others.
    let wrong_output = |suspects: Vec<u64>| {
        let first_check: u64 = computed.iter().map(|stage| stage.shard_count).sum();
        let suspects = suspects.into_iter().chain(first_check..first_check + results.len() as u64);
        Fault::wrong_output(Runs::ascending(suspects.map(|shard| shard as ShardIndex)))
    };
    let shape = spec.op.shape(operands.product(spec).shape());
    let header = Header::c_order(operands.dtype, &shape);
    let (output, problems) = match &work {
        Work::Tiles(grid) | Work::Slices(Slices { grid, .. }) => {
            let height = grid.tile_shape[1];
            let (output, (findings, wrong)) = match &check {
                Some(stage @ CheckStage { subject: Subject::Product(check), .. }) => {
                    (check.output, stage.compare_product(check, &results, height, blobs)?)
                }
                _ => {
                    let output = output_view(spec.op, grid, work.store_output(spec.op, computed, blobs)?.0);
                    (output, output::check_on_hub(&grid.product, output, height, blobs)?)
                }
            };
            if !wrong.0.is_empty() {
                let is_sliced = matches!(work, Work::Slices(_));
                return Err(wrong_output(if is_sliced {
                    (0..work.shard_count()).collect()
                } else {
                    tiles_of(grid, &wrong)
                }));
            }
            (output.blob, caveats::of_product(&grid.product, &operands.used(spec), output, findings, &scans, blobs)?)
        }
        Work::Factor(_) | Work::Check(_) => {
            if let Some(stage @ CheckStage { subject: Subject::Factor(tiling, tiles), .. }) = &check {
                let wrong = stage.wrong_factor_shards((tiling, tiles), &results, blobs)?;
                if !wrong.is_empty() {
                    return Err(wrong_output(Vec::from_iter(wrong)));
                }
            }
            let (output, _) = work.store_output(spec.op, computed, blobs)?;
            let conditioning = Conditioning::of(MatrixView::new(output, &header), blobs)?;
            (output, caveats::of_factor(operands.a, operands.dtype, conditioning, &scans)?)
        }
    };
    let tolerance = spec.tolerance();
    let warnings = problems.into_iter().map(|problem| tolerance.judge(problem)).collect::<Result<_, _>>()?;
    let output = (output, header.file_bytes()).into();
    Ok(BlasResult { op: spec.op, dtype: operands.dtype, shape, output, warnings }.encode())
}

/// Returns the indices of the tiles that have a part of the `wrong` rows, in ascending order.
fn tiles_of(grid: &Grid, wrong: &WrongRows) -> Vec<u64> {
    let bands = Vec::from_iter(wrong.0.iter().map(|(matrix, row)| grid.band_of(*matrix, *row)));
    let mut tiles = Vec::new();
    let mut start = 0;
    for (band, length) in (0..).zip(grid.band_lengths()) {
        if bands.contains(&band) {
            tiles.extend(start..start + length);
        }
        start += length;
    }
    tiles
}
