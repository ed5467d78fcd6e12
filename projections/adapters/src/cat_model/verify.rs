//! Checks that results are well-formed and within physical bounds.
//!
//! The bounds never reject an honest result. The hub does not recompute events, so a wrong loss within the bounds can
//! only be caught by a spot check.

use super::classes::labels_bytes_max;
use super::elt::{ROW_BYTES, Row, floats, pieces};
use super::exports::{self, Export, OCCURRENCE_BYTES};
use super::formats::{Events, Files, Parsed, ShardResult, Stage, YEAR_BYTES, Years, decode};
use super::groups::{EVENT_UNITS_MAX, Grouping, RECORD_BYTES, Record, Sums, each_record};
use super::inputs::WARNINGS_BYTES_MAX;
use super::memory::{parsed_max, reserve_labels};
use super::plan::stage;
use super::spec::Spec;
use super::terms::VALUE_MAX;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::ShardIndex;

/// Failed check: the result is malformed. Each check has one bit, so that failures can be combined.
pub const FORM: u32 = 1;
/// Failed check: the number of events or years differs from the plan, or the totals from parsing the input files are
/// implausible.
pub const COUNT: u32 = 1 << 1;
/// Failed check: a blob has the wrong size, or does not hold the warnings or group labels that the result describes.
pub const LENGTH: u32 = 1 << 2;
/// Failed check: a row of the event loss table names the wrong storm track, or the wrong perturbed copy of it.
pub const CELLS: u32 = 1 << 3;
/// Failed check: a loss is negative, not finite, or inconsistent with the exposure or the ground-up loss.
pub const LOSS: u32 = 1 << 4;
/// Failed check: a peak wind is negative, not finite, or above the bound for the tracks.
pub const WIND: u32 = 1 << 5;
/// Failed check: the number of locations that a storm hit is inconsistent with the exposure, the peak wind or the loss.
pub const HITS: u32 = 1 << 6;
/// Failed check: a ground-up loss exceeds the damage that the peak wind can cause.
pub const DAMAGE: u32 = 1 << 7;
/// Failed check: the gross or ground-up loss of a simulated year is impossible, or its events are.
pub const YEAR: u32 = 1 << 8;
/// Failed check: the loss sums of the groups of locations are malformed, or do not add up to the losses of the events.
pub const GROUPS: u32 = 1 << 9;

/// Maximum size of the result of the shard that parses the input files. That result only describes blobs, so its size
/// does not grow with the files.
pub const PARSED_BYTES_MAX: usize = 512;

/// Runs the checks that do not need the result's blobs, and returns a bit mask of those that failed.
pub fn check(plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
    let stage = stage(plan);
    if let Stage::Parse { files, file_bytes } = stage {
        let Some(parsed) = decode::<Parsed>(result) else { return FORM };
        return if is_plausible(&parsed, &files, file_bytes) { 0 } else { COUNT };
    }
    let Some(part) = decode::<ShardResult>(result) else { return FORM };
    match stage.range(shard) {
        Some((_, count)) if count == part.cells => 0,
        _ => COUNT,
    }
}

/// Whether parsing files of these sizes could have produced `parsed`. Later shards check the blobs against `parsed`
/// when they read them.
fn is_plausible(parsed: &Parsed, files: &Files, file_bytes: [u64; 2]) -> bool {
    let Parsed { tracks, exposure, work, .. } = parsed;
    let (tracks_max, exposure_max) = parsed_max(file_bytes);
    // The first label holds the names of the columns.
    let are_labels_plausible = parsed.labels.map_or(files.group_by.is_empty(), |labels| {
        (2..=exposure_max.points + 1).contains(&labels.count)
            && (1..=labels_bytes_max(files, file_bytes[1])).contains(&labels.bytes)
    });
    are_labels_plausible
        && (1..=tracks_max.count).contains(&tracks.count)
        && (tracks.count..=tracks_max.nodes).contains(&tracks.nodes)
        && (1..=exposure_max.points).contains(&exposure.points)
        && exposure.steps <= exposure_max.steps
        && is_non_negative(tracks.wind_max)
        && is_non_negative(exposure.total_value)
        && exposure.total_value <= VALUE_MAX
        && parsed.warnings.is_none_or(|warnings| warnings.bytes <= WARNINGS_BYTES_MAX)
        && parsed.years.is_none_or(|(first, last)| first <= last)
        && work.nodes <= parsed.track_nodes_max.saturating_mul(tracks.count.into())
}

/// Checks the blob of a result, and returns a bit mask of the failed checks.
///
/// # Errors
/// Fails if the blob cannot be read.
pub fn check_blob(spec: &Spec, plan: &[u8], shard: ShardIndex, result: &[u8], blobs: &dyn Blobs) -> Result<u32, Fault> {
    let stage = stage(plan);
    if let Stage::Parse { .. } = stage {
        let Some(parsed) = decode::<Parsed>(result) else { return Ok(FORM) };
        reserve_labels(&parsed, blobs)?;
        for texts in parsed.texts() {
            if !texts.is_intact(blobs)? {
                return Ok(LENGTH);
            }
        }
        let Parsed { tracks, exposure, .. } = parsed;
        let sizes = [blobs.bytes(&tracks.blob)?, blobs.bytes(&exposure.blob)?];
        return Ok(if sizes == [tracks.bytes(), exposure.bytes()] { 0 } else { LENGTH });
    }
    let Some(part) = decode::<ShardResult>(result) else { return Ok(FORM) };
    let Some((first, count)) = stage.range(shard) else { return Ok(COUNT) };
    let part = ShardResult { cells: count, ..part };
    let is_events = matches!(stage.whole(), Stage::Events(_));
    let (group_loss_count, rows_end) =
        if is_events { exports::group_losses_end(spec, part, blobs)? } else { (0, count * stage.cell_bytes()) };
    // The rest of the blob has the records of groups, or the occurrences of events.
    let groups = stage.grouping().map_or(0, |grouping| grouping.groups);
    let (item_bytes, rest_bytes_max) = if is_events {
        (RECORD_BYTES as u64, u64::from(groups) * RECORD_BYTES as u64)
    } else {
        (OCCURRENCE_BYTES as u64, exports::bytes_max(spec, &stage, count))
    };
    let rest_bytes = blobs.bytes(&part.blob)?.checked_sub(rows_end);
    if !rest_bytes.is_some_and(|bytes| bytes.is_multiple_of(item_bytes) && bytes <= rest_bytes_max) {
        return Ok(LENGTH);
    }
    let mut failed_checks = 0;
    match stage.whole() {
        Stage::Events(stage) => {
            let mut cell = first;
            for piece in pieces::<ROW_BYTES>(blobs, part.blob, count) {
                for row in piece? {
                    failed_checks |= row_bits(spec, stage, cell, &Row::decode(&row));
                    cell += 1;
                }
            }
            if let Some(grouping) = &stage.grouping
                && failed_checks == 0
            {
                failed_checks = group_bits(spec, grouping, part, blobs)?;
                if spec.export.contains(&Export::GroupElt)
                    && !exports::are_group_losses_valid(part, first, group_loss_count, groups, blobs)?
                {
                    failed_checks |= GROUPS;
                }
            }
        }
        Stage::Years(stage) => {
            for piece in pieces::<YEAR_BYTES>(blobs, part.blob, count) {
                failed_checks = piece?.iter().fold(failed_checks, |bits, year| bits | year_bits(stage, floats(year)));
            }
            if spec.export.contains(&Export::Ylt) && !exports::are_occurrences_valid(stage, part, first, blobs)? {
                failed_checks |= YEAR;
            }
        }
        Stage::Parse { .. } | Stage::Part { .. } => panic!("only events and years have partial plans"),
    }
    Ok(failed_checks)
}

/// Checks the row of one event, and returns a bit mask of the failed checks.
fn row_bits(spec: &Spec, stage: &Events, cell: u64, row: &Row) -> u32 {
    let Parsed { tracks, exposure, .. } = &stage.parsed;
    let mut failed_checks = 0;
    let mut require = |bit: u32, holds: bool| failed_checks |= if holds { 0 } else { bit };
    require(CELLS, stage.grid.cell(cell) == (row.track, row.member));
    require(LOSS, is_non_negative(row.ground_up) && row.ground_up <= exposure.total_value);
    require(LOSS, is_non_negative(row.loss) && row.loss <= row.ground_up);
    // Without policy terms, the gross loss equals the ground-up loss.
    require(LOSS, exposure.steps > 0 || row.loss == row.ground_up);
    require(WIND, is_non_negative(row.max_wind) && row.max_wind <= tracks.wind_max);
    let has_hits = row.points_hit > 0;
    require(HITS, row.points_hit <= exposure.points);
    require(HITS, has_hits == (row.max_wind > 0.0) && (!has_hits || row.max_wind >= spec.wind_threshold));
    require(HITS, has_hits || row.ground_up == 0.0);
    if is_non_negative(row.max_wind) && row.ground_up != 0.0 {
        // No point's damage ratio can exceed that of the peak wind. The margin covers rounding and underflow.
        let loss_max = spec.ratio_max(row.max_wind) * exposure.total_value;
        require(DAMAGE, row.ground_up <= loss_max * (1.0 + 1e-12) + f64::MIN_POSITIVE);
    }
    failed_checks
}

/// Returns [`GROUPS`] if a result's per-group loss sums are malformed or do not add up to the losses in its rows, and
/// otherwise 0. The rows must have passed their own checks.
fn group_bits(spec: &Spec, grouping: &Grouping, part: ShardResult, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let mut of_rows = Sums::default();
    let mut truncations = 0;
    for piece in pieces::<ROW_BYTES>(blobs, part.blob, part.cells) {
        let piece = piece?;
        let [first, last] = [0, piece.len() - 1].map(|at| Row::decode(&piece[at]).track);
        let weights = grouping.weights(first..=last, blobs)?;
        for row in piece.iter().map(Row::decode) {
            let weight = weights[(row.track - first) as usize];
            of_rows.add(&Sums { aal: [row.loss, row.ground_up].map(|loss| (weight * loss) as u128), squares: [0; 2] });
            truncations += u128::from(row.points_hit);
        }
    }
    let squares_max = 2 * EVENT_UNITS_MAX as u128 * u128::from(part.cells);
    let mut of_groups = Sums::default();
    let mut previous = None;
    let mut is_valid = true;
    each_record(spec, part, blobs, |Record { group, sums }| {
        let [gross, ground_up] = sums.aal;
        is_valid &= previous < Some(group) && group < grouping.groups;
        is_valid &= gross <= ground_up && sums.squares.iter().all(|squares| *squares <= squares_max);
        previous = Some(group);
        of_groups.add(&sums);
    })?;
    // The two sums differ by a few roundings of each event's loss, and by less than a unit for each point that it hits.
    let agree = |(rows, groups): (u128, u128)| rows.abs_diff(groups) <= (rows >> 48) + truncations;
    Ok(if is_valid && of_rows.aal.into_iter().zip(of_groups.aal).all(agree) { 0 } else { GROUPS })
}

/// Returns [`YEAR`] if a simulated year cannot have these losses, and otherwise 0.
fn year_bits(stage: &Years, [gross, ground_up]: [f64; 2]) -> u32 {
    let is_possible = ground_up == 0.0 || (stage.loss_min > 0.0 && ground_up >= stage.loss_min);
    if is_non_negative(gross) && is_non_negative(ground_up) && gross <= ground_up && is_possible { 0 } else { YEAR }
}

/// Whether `value` is finite and has a positive sign, which excludes -0.
fn is_non_negative(value: f64) -> bool {
    value.is_finite() && !value.is_sign_negative()
}
