//! Checks that results are well-formed and within physical bounds.
//!
//! The bounds never reject an honest result. The hub does not recompute events, so a wrong loss within the bounds can
//! only be caught by a spot check.

use super::elt::{ROW_BYTES, Row, rows};
use super::formats::{Events, ShardResult, Stage, YEAR_BYTES, Years, decode};
use super::plan::stage;
use super::spec::Spec;
use forge_event::ShardIndex;
use forge_projections::adapter::{Blobs, Fault};

/// Bit flags for failed checks.
pub const FORM: u32 = 1;
pub const COUNT: u32 = 1 << 1;
pub const LENGTH: u32 = 1 << 2;
pub const CELLS: u32 = 1 << 3;
pub const LOSS: u32 = 1 << 4;
pub const WIND: u32 = 1 << 5;
pub const HITS: u32 = 1 << 6;
pub const DAMAGE: u32 = 1 << 7;
pub const YEAR: u32 = 1 << 8;

/// Runs the checks that do not need the result's blob.
pub fn check(plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
    let Some(part) = decode::<ShardResult>(result) else { return FORM };
    match stage(plan).range(shard) {
        Some((_, count)) if count == part.cells => 0,
        _ => COUNT,
    }
}

/// Checks the blob of a result.
///
/// # Errors
/// Fails if the blob cannot be read.
pub fn check_blob(spec: &Spec, plan: &[u8], shard: ShardIndex, result: &[u8], blobs: &dyn Blobs) -> Result<u32, Fault> {
    let Some(part) = decode::<ShardResult>(result) else { return Ok(FORM) };
    let stage = stage(plan);
    let Some((first, count)) = stage.range(shard) else { return Ok(COUNT) };
    let whole = stage.whole();
    let bytes = match whole {
        Stage::Years(_) => count * YEAR_BYTES as u64,
        _ => count * ROW_BYTES as u64,
    };
    if blobs.bytes(&part.blob)? != bytes {
        return Ok(LENGTH);
    }
    super::memory::reserve_shard(count, blobs)?;
    let bytes = blobs.whole(&part.blob, bytes)?;
    Ok(match whole {
        Stage::Events(stage) => {
            let rows = rows(&bytes).into_iter().zip(first..);
            rows.fold(0, |bits, (row, cell)| bits | row_bits(spec, stage, cell, &row))
        }
        Stage::Years(stage) => {
            let years = bytes.as_chunks::<YEAR_BYTES>().0.iter().map(|year| f64::from_le_bytes(*year));
            years.fold(0, |bits, year| bits | year_bits(stage, year))
        }
        Stage::Part { .. } => panic!("partial plans do not nest"),
    })
}

fn row_bits(spec: &Spec, stage: &Events, cell: u64, row: &Row) -> u32 {
    let mut bits = 0;
    let mut hold = |bit: u32, holds: bool| bits |= if holds { 0 } else { bit };
    hold(CELLS, stage.grid.cell(cell) == (row.track, row.member));
    hold(LOSS, is_non_negative(row.loss) && row.loss <= stage.total_value);
    hold(WIND, is_non_negative(row.max_wind) && row.max_wind <= stage.wind_max);
    let hit = row.points_hit > 0;
    hold(HITS, row.points_hit <= stage.point_count);
    hold(HITS, hit == (row.max_wind > 0.0) && (!hit || row.max_wind >= spec.wind_threshold));
    hold(HITS, hit || row.loss == 0.0);
    if is_non_negative(row.max_wind) {
        // No point's damage ratio can exceed that of the peak wind. The margin covers rounding and underflow.
        let most = spec.vulnerability.ratio_max(row.max_wind) * stage.total_value;
        hold(DAMAGE, row.loss <= most * (1.0 + 1e-12) + f64::MIN_POSITIVE);
    }
    bits
}

fn year_bits(stage: &Years, year: f64) -> u32 {
    let some = stage.loss_min > 0.0 && year >= stage.loss_min;
    if is_non_negative(year) && (year == 0.0 || some) { 0 } else { YEAR }
}

/// Whether `value` is finite and has a positive sign, which excludes -0.
fn is_non_negative(value: f64) -> bool {
    value.is_finite() && !value.is_sign_negative()
}
