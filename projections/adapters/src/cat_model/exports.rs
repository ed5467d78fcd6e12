//! The optional tables from which other tools apply treaty terms: the events of each simulated year, and each event's
//! loss in each group of locations.
//!
//! A shard appends these rows to its blob, after those of its events or years. Rows of groups are preceded by their
//! number as a little-endian `u64`, because the [records of the groups](super::groups) follow them.

use super::elt::{ROW_BYTES, Row, floats, pieces, pieces_from};
use super::formats::{Events, ShardResult, Stage, YEAR_BYTES, Years, decode};
use super::groups::write_label;
use super::plan::records;
use super::spec::Spec;
use super::texts::{END, Texts};
use crate::shard_results::ShardResults;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::{Blobs, Fault};
use forge_event::FailureCode;
use forge_spec::json::write;
use forge_spec::results::File;
use serde::{Deserialize, Serialize};

/// Maximum number of rows of each table. For the year loss table, it applies to the expected number.
pub const ROWS_MAX: u64 = 10_000_000;
/// Size of an encoded [`Occurrence`].
pub const OCCURRENCE_BYTES: usize = 8;
/// Size of an encoded [`GroupLoss`].
pub const GROUP_LOSS_BYTES: usize = 24;
const COUNT_BYTES: u64 = 8;

/// A table that a job can export.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Export {
    /// The year loss table.
    Ylt,
    /// The event loss table by group.
    GroupElt,
}

/// An event that occurs in a simulated year.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Occurrence {
    /// The year's number within the job, from 0.
    pub year: u32,
    /// The event's position among those that cause a loss.
    pub event: u32,
}

impl Occurrence {
    /// Encodes the fields in order, little-endian.
    pub fn encode(self) -> [u8; OCCURRENCE_BYTES] {
        (u64::from(self.event) << 32 | u64::from(self.year)).to_le_bytes()
    }

    fn decode(bytes: &[u8; OCCURRENCE_BYTES]) -> Occurrence {
        let both = u64::from_le_bytes(*bytes);
        Occurrence { year: both as u32, event: (both >> 32) as u32 }
    }
}

/// The loss that an event causes in one group of locations.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct GroupLoss {
    /// The event's number within the job.
    pub cell: u32,
    pub group: u32,
    /// The gross and the ground-up loss, each correctly rounded.
    pub losses: [f64; 2],
}

impl GroupLoss {
    /// Encodes the fields in order, little-endian.
    pub fn encode(self) -> impl Iterator<Item = u8> {
        let numbers = [self.cell, self.group].into_iter().flat_map(u32::to_le_bytes);
        numbers.chain(self.losses.into_iter().flat_map(f64::to_le_bytes))
    }

    fn decode(bytes: &[u8; GROUP_LOSS_BYTES]) -> GroupLoss {
        let [cell, group] = [0, 1].map(|at| u32::from_le_bytes(bytes.as_chunks().0[at]));
        GroupLoss { cell, group, losses: floats(&bytes[8..]) }
    }
}

/// Returns the error for a job whose events damage too many groups.
pub fn too_many_group_losses() -> Fault {
    Fault::new(FailureCode::TooLarge, format!("the event loss table by group exceeds the limit of {ROWS_MAX} rows"))
}

/// Checks that the year loss table stays within its limit, given the annual `rate` of the events that cause a loss.
///
/// # Errors
/// `too_large`, with the number of years that would fit.
pub(super) fn check_years(spec: &Spec, years: u64, rate: f64) -> Result<(), Fault> {
    if !spec.export.contains(&Export::Ylt) || years as f64 * rate <= ROWS_MAX as f64 {
        return Ok(());
    }
    let years_max = (ROWS_MAX as f64 / rate) as u64;
    let detail = format!(
        "with {rate:.1} damaging events per year, the year loss table exceeds the limit of {ROWS_MAX} rows; at most \
         {years_max} years fit"
    );
    Err(Fault::new(FailureCode::TooLarge, detail))
}

/// Returns an upper bound on the bytes that the exports add to a shard with this many events or years.
pub(super) fn bytes_max(spec: &Spec, stage: &Stage, cells: u64) -> u64 {
    match stage.whole() {
        Stage::Events(Events { grouping: Some(grouping), .. }) if spec.export.contains(&Export::GroupElt) => {
            COUNT_BYTES + (cells * u64::from(grouping.groups)).min(ROWS_MAX) * GROUP_LOSS_BYTES as u64
        }
        // The number of events has a Poisson distribution, which never exceeds twice its mean by that much.
        Stage::Years(stage) if spec.export.contains(&Export::Ylt) => {
            (2 * (cells as f64 * stage.rate) as u64 + 1000) * OCCURRENCE_BYTES as u64
        }
        _ => 0,
    }
}

/// Returns the number of rows of groups in a result of events, and the offset at which they end.
///
/// # Errors
/// If the blob cannot be read.
pub(super) fn group_losses_end(spec: &Spec, part: ShardResult, blobs: &dyn Blobs) -> Result<(u64, u64), Fault> {
    let start = part.cells * ROW_BYTES as u64;
    if !spec.export.contains(&Export::GroupElt) {
        return Ok((0, start));
    }
    // A blob that is too short for the number is also shorter than the end that this returns.
    let mut count = [0; COUNT_BYTES as usize];
    if blobs.bytes(&part.blob)? >= start + COUNT_BYTES {
        blobs.read(&part.blob, start, &mut count)?;
    }
    let count = u64::from_le_bytes(count);
    Ok((count, count.saturating_mul(GROUP_LOSS_BYTES as u64).saturating_add(start + COUNT_BYTES)))
}

fn group_losses(
    part: ShardResult,
    count: u64,
    blobs: &dyn Blobs,
) -> impl Iterator<Item = Result<Vec<GroupLoss>, Fault>> {
    let pieces = pieces_from(blobs, part.blob, part.cells * ROW_BYTES as u64 + COUNT_BYTES, count);
    pieces.map(|piece| Ok(piece?.iter().map(GroupLoss::decode).collect()))
}

fn occurrences(
    part: ShardResult,
    bytes: u64,
    blobs: &dyn Blobs,
) -> impl Iterator<Item = Result<Vec<Occurrence>, Fault>> {
    let start = part.cells * YEAR_BYTES as u64;
    let pieces = pieces_from(blobs, part.blob, start, (bytes - start) / OCCURRENCE_BYTES as u64);
    pieces.map(|piece| Ok(piece?.iter().map(Occurrence::decode).collect()))
}

/// Returns whether the `count` rows of groups in a result are in order, and add up to the losses of its events, which
/// start at the cell `first`.
///
/// # Errors
/// If the blob cannot be read.
pub(super) fn are_group_losses_valid(
    part: ShardResult,
    first: u64,
    count: u64,
    groups: u32,
    blobs: &dyn Blobs,
) -> Result<bool, Fault> {
    let mut sums = vec![[0.0; 2]; part.cells as usize];
    let mut previous = None;
    for piece in group_losses(part, count, blobs) {
        for GroupLoss { cell, group, losses: [gross, ground_up] } in piece? {
            let sum = u64::from(cell).checked_sub(first).and_then(|at| sums.get_mut(at as usize));
            let is_valid = previous < Some((cell, group)) && group < groups && (0.0..=ground_up).contains(&gross);
            let Some(sum) = sum.filter(|_| is_valid && ground_up > 0.0) else { return Ok(false) };
            *sum = [sum[0] + gross, sum[1] + ground_up];
            previous = Some((cell, group));
        }
    }
    // The margin covers one rounding for each of two million groups.
    let agree = |sum: f64, loss: f64| (sum - loss).abs() <= 1e-9 * loss;
    let mut sums = sums.into_iter();
    for piece in pieces::<ROW_BYTES>(blobs, part.blob, part.cells) {
        let mut events = piece?.into_iter().map(|row| Row::decode(&row)).zip(sums.by_ref());
        if !events.all(|(row, [gross, ground_up])| agree(gross, row.loss) && agree(ground_up, row.ground_up)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether the occurrences in a result of years, which start at the year `first`, are in order, name events
/// that exist, and fall into exactly the years that have a loss.
///
/// # Errors
/// If the blob cannot be read.
pub(super) fn are_occurrences_valid(
    stage: &Years,
    part: ShardResult,
    first: u64,
    blobs: &dyn Blobs,
) -> Result<bool, Fault> {
    let mut has_events = vec![false; part.cells as usize];
    let mut previous = 0;
    for piece in occurrences(part, blobs.bytes(&part.blob)?, blobs) {
        for Occurrence { year, event } in piece? {
            let mark = u64::from(year).checked_sub(first).and_then(|at| has_events.get_mut(at as usize));
            let Some(mark) = mark.filter(|_| previous <= year && u64::from(event) < stage.event_count) else {
                return Ok(false);
            };
            *mark = true;
            previous = year;
        }
    }
    let mut has_events = has_events.into_iter();
    for piece in pieces::<YEAR_BYTES>(blobs, part.blob, part.cells) {
        let has_loss = piece?.into_iter().map(|year| floats::<2>(&year)[1] > 0.0);
        if has_loss.zip(has_events.by_ref()).any(|(has_loss, has_events)| has_loss != has_events) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn parts(results: &ShardResults) -> impl Iterator<Item = ShardResult> {
    results.parts().map(|part| decode(part).expect("folded results have been checked"))
}

fn store(header: String, lines: impl Iterator<Item = Result<String, Fault>>, blobs: &dyn Blobs) -> Result<File, Fault> {
    let mut pieces = core::iter::once(Ok(header)).chain(lines).map(|text| text.map(String::into_bytes));
    Ok(blobs.put(&mut pieces)?.into())
}

/// Stores the year loss table as CSV, with a row for each event of each year. The job has `cells` events.
///
/// # Errors
/// If a blob cannot be read or written.
pub(super) fn year_table(
    events: &ShardResults,
    years: &ShardResults,
    cells: u64,
    blobs: &dyn Blobs,
) -> Result<File, Fault> {
    // This is no more memory than the exceedance curves have needed.
    let mut damaging = Vec::with_capacity(cells as usize);
    for piece in records::<ROW_BYTES>(events, blobs) {
        let rows = piece?.into_iter().map(|row| Row::decode(&row)).filter(|row| row.ground_up != 0.0);
        damaging.extend(rows.map(|row| (row.track, row.member, row.loss, row.ground_up)));
    }
    let sized = parts(years).map(|part| Ok((part, blobs.bytes(&part.blob)?))).collect::<Result<Vec<_>, Fault>>()?;
    let lines = sized.into_iter().flat_map(|(part, bytes)| occurrences(part, bytes, blobs)).map(|piece| {
        let mut text = String::new();
        for Occurrence { year, event } in piece? {
            let (track, member, loss, ground_up) = damaging[event as usize];
            write(&mut text, format_args!("{},{track},{member},{loss:?},{ground_up:?}\n", year + 1));
        }
        Ok(text)
    });
    store("year,track,member,loss,ground_up_loss\n".into(), lines, blobs)
}

/// Stores the event loss table by group as CSV, with a row for each group that an event damages.
///
/// # Errors
/// If the table is too large, or a blob cannot be read or written.
pub(super) fn group_table(
    spec: &Spec,
    stage: &Events,
    labels: Texts,
    events: &ShardResults,
    blobs: &dyn Blobs,
) -> Result<File, Fault> {
    let counted = parts(events).map(|part| Ok((part, group_losses_end(spec, part, blobs)?.0)));
    let counted = counted.collect::<Result<Vec<_>, Fault>>()?;
    if counted.iter().map(|(_, count)| count).sum::<u64>() > ROWS_MAX {
        return Err(too_many_group_losses());
    }
    let labels = labels.read(blobs)?;
    let labels: Vec<&str> = labels.split_terminator(END).collect();
    let (columns, labels) = labels.split_first().expect("the labels start with the column names");
    let lines = counted.into_iter().flat_map(|(part, count)| group_losses(part, count, blobs)).map(|piece| {
        let mut text = String::new();
        for GroupLoss { cell, group, losses: [loss, ground_up] } in piece? {
            let (track, member) = stage.grid.cell(cell.into());
            let rate = spec.cell_rate(track as usize);
            write_label(labels[group as usize], &mut text);
            write(&mut text, format_args!("{track},{member},{rate:?},{loss:?},{ground_up:?}\n"));
        }
        Ok(text)
    });
    let mut header = String::new();
    write_label(columns, &mut header);
    store(header + "track,member,rate,loss,ground_up_loss\n", lines, blobs)
}
