//! The average annual loss (AAL) of each group of locations.
//!
//! A shard of events appends [`Record`]s to its rows of the event loss table, one for each group that its events
//! damage. The records hold integers, so their sums do not depend on how the events are split into shards.
//!
//! The variance is estimated from the differences between successive events of a track. Unlike deviations from the
//! track's mean, these differences need only one event from outside the shard.
//!
//! Source: J. von Neumann et al., "The mean square successive difference", Ann. Math. Stat. 12 (1941) 153.

use super::classes::SEPARATOR;
use super::elt::pieces_from;
use super::exports::group_losses_end;
use super::formats::{ShardResult, decode};
use super::result::{CatModelResult, Group};
use super::spec::Spec;
use super::texts::{END, Texts};
use crate::exact_sum::total;
use crate::shard_results::ShardResults;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use forge_spec::csv;
use forge_spec::json::write;
use forge_spec::results::Float;
use serde::{Deserialize, Serialize};

/// Size of an encoded [`Record`].
pub const RECORD_BYTES: usize = 68;
/// The most that one event can add to a group's average annual loss, which is summed as an integer number of
/// `Grouping::unit`s. With this limit, the sum over all events of the largest job fits a `u128`.
pub const EVENT_UNITS_MAX: f64 = (1u128 << 105) as f64;
/// Number of groups of locations that the result document lists. It lists those with the largest average annual loss.
const LISTED_MAX: usize = 10;
/// Number of CSV lines, or of track weights, that are written to a blob at a time.
const PIECE_ITEMS: usize = 1024;

/// What shards need to add up losses for each group of locations. They add integers, so that the totals do not depend
/// on how the job is split into shards.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Grouping {
    pub groups: u32,
    /// The annual loss that the integer 1 stands for. It is a power of two, so scaling by it is exact.
    pub unit: f64,
    /// A blob with a little-endian float for each track: the annual rate of each of its events, divided by `unit`.
    /// Multiplying an event's loss by this weight gives its contribution to the average annual loss.
    pub weights: Digest,
}

impl Grouping {
    /// Chooses the unit in which losses are summed as integers, and stores each track's weight (its event rate divided
    /// by that unit) in a blob. `labels` holds the `group_by` column names and then the label of each group.
    ///
    /// # Errors
    /// Fails if the blob cannot be written.
    pub fn new(
        spec: &Spec,
        tracks: u32,
        total_value: f64,
        labels: Texts,
        blobs: &dyn Blobs,
    ) -> Result<Grouping, Fault> {
        let rates: Vec<f64> = (0..tracks as usize).map(|track| spec.cell_rate(track)).collect();
        // The lower limit keeps the weights finite.
        let event_aal_max = rates.iter().fold(1e-100, |max, rate| (rate * total_value).max(max));
        let (_, exponent) = libm::frexp(event_aal_max);
        let unit = libm::scalbn(1.0, exponent) / EVENT_UNITS_MAX;
        let encoded = |rates: &[f64]| Ok(rates.iter().flat_map(|rate| (rate / unit).to_le_bytes()).collect());
        let (weights, _) = blobs.put(&mut rates.chunks(PIECE_ITEMS).map(encoded))?;
        Ok(Grouping { groups: labels.count - 1, unit, weights })
    }

    /// Reads the weights of a range of tracks. A track's weight is the annual rate of each of its events, divided by
    /// `unit`.
    ///
    /// # Errors
    /// Fails if the blob cannot be read.
    pub fn weights(&self, tracks: RangeInclusive<u32>, blobs: &dyn Blobs) -> Result<Vec<f64>, Fault> {
        let mut weights = alloc::vec![[0; 8]; tracks.clone().count()];
        blobs.read(&self.weights, 8 * u64::from(*tracks.start()), weights.as_flattened_mut())?;
        Ok(weights.into_iter().map(f64::from_le_bytes).collect())
    }
}

/// The loss sums of one group of locations over some events. Each pair has the gross figure (after policy terms) and
/// then the ground-up figure (before them).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sums {
    /// The average annual loss, as a multiple of [`Grouping::unit`].
    pub aal: [u128; 2],
    /// The sum of squared differences between the contributions of successive events to `aal`, divided by
    /// [`EVENT_UNITS_MAX`]. The standard error is estimated from this sum.
    pub squares: [u128; 2],
}

impl Sums {
    /// Adds the sums over other events. The addition saturates, although only a dishonest result can be large enough
    /// for that.
    pub fn add(&mut self, other: &Sums) {
        for perspective in 0..2 {
            self.aal[perspective] = self.aal[perspective].saturating_add(other.aal[perspective]);
            self.squares[perspective] = self.squares[perspective].saturating_add(other.squares[perspective]);
        }
    }
}

/// The loss sums of one group of locations over the events of one shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record {
    pub group: u32,
    pub sums: Sums,
}

impl Record {
    /// Encodes the sums and then the group, little-endian.
    pub fn encode(&self) -> impl Iterator<Item = u8> + use<> {
        let sums = self.sums.aal.into_iter().chain(self.sums.squares);
        sums.flat_map(u128::to_le_bytes).chain(self.group.to_le_bytes())
    }

    /// Decodes the fixed-size binary form.
    pub fn decode(bytes: &[u8; RECORD_BYTES]) -> Record {
        let sum = |index: usize| u128::from_le_bytes(bytes.as_chunks().0[index]);
        let group = u32::from_le_bytes([bytes[64], bytes[65], bytes[66], bytes[67]]);
        Record { group, sums: Sums { aal: [sum(0), sum(1)], squares: [sum(2), sum(3)] } }
    }
}

/// Calls `on_record` with each group's loss sums in a shard's result. In the result's blob, these records follow the
/// rows of the event loss table and any exported rows.
///
/// # Errors
/// Fails if the blob cannot be read.
pub fn each_record(
    spec: &Spec,
    part: ShardResult,
    blobs: &dyn Blobs,
    mut on_record: impl FnMut(Record),
) -> Result<(), Fault> {
    let (_, start) = group_losses_end(spec, part, blobs)?;
    let count = blobs.bytes(&part.blob)?.saturating_sub(start) / RECORD_BYTES as u64;
    for piece in pieces_from(blobs, part.blob, start, count) {
        piece?.iter().map(Record::decode).for_each(&mut on_record);
    }
    Ok(())
}

/// Stores a CSV file with the average annual loss of every group of locations. Adds that file, and the groups with the
/// largest losses, to the job's result.
///
/// # Errors
/// Fails if a blob cannot be read or written.
pub fn add_to_result(
    result: &mut CatModelResult,
    spec: &Spec,
    grouping: &Grouping,
    labels: Texts,
    events: &ShardResults,
    blobs: &dyn Blobs,
) -> Result<(), Fault> {
    let mut sums = alloc::vec![Sums::default(); grouping.groups as usize];
    for part in events.parts() {
        let part = decode(part).expect("folded results have been checked");
        each_record(spec, part, blobs, |record| sums[record.group as usize].add(&record.sums))?;
    }
    let totals = [&result.gross, result.ground_up.as_ref().unwrap_or(&result.gross)].map(|losses| losses.aal.0);
    let aals = [0, 1].map(|perspective| {
        let mut aals: Vec<f64> = sums.iter().map(|sums| sums.aal[perspective] as f64 * grouping.unit).collect();
        reconcile(&mut aals, totals[perspective]);
        aals
    });
    let estimate = |group: usize, perspective: usize| {
        [aals[perspective][group], standard_error(spec, sums[group].squares[perspective]) * grouping.unit]
    };

    let labels = labels.read(blobs)?;
    let labels: Vec<&str> = labels.split_terminator(END).collect();
    let (columns, labels) = labels.split_first().expect("the labels start with the column names");
    let mut header = String::new();
    write_label(columns, &mut header);
    header.push_str("aal,aal_stderr,ground_up_aal,ground_up_aal_stderr\n");
    let lines = labels.chunks(PIECE_ITEMS).enumerate().map(|(piece, labels)| {
        let mut text = String::new();
        for (label, group) in labels.iter().zip(piece * PIECE_ITEMS..) {
            let [aal, stderr] = estimate(group, 0);
            let [ground_up, ground_up_stderr] = estimate(group, 1);
            write_label(label, &mut text);
            write(&mut text, format_args!("{aal:?},{stderr:?},{ground_up:?},{ground_up_stderr:?}\n"));
        }
        Ok(text.into_bytes())
    });
    result.groups = Some(blobs.put(&mut core::iter::once(Ok(header.into_bytes())).chain(lines))?.into());
    result.group_count = Some(grouping.groups.into());
    let listed = largest(&aals[0], LISTED_MAX).into_iter().map(|group| {
        let [aal, aal_stderr] = estimate(group, 0).map(Float);
        Group { label: labels[group].split(SEPARATOR).map(String::from).collect(), aal, aal_stderr }
    });
    result.largest_groups = Some(listed.collect());
    Ok(())
}

/// Appends each value of a label as a CSV field with its comma.
pub(super) fn write_label(label: &str, out: &mut String) {
    for value in label.split(SEPARATOR) {
        out.push_str(&csv::cell(value));
        out.push(',');
    }
}

/// Returns the standard error of a group's average annual loss as a multiple of [`Grouping::unit`], or NaN if the job
/// has no perturbed tracks.
fn standard_error(spec: &Spec, squares: u128) -> f64 {
    if spec.members == 0 {
        return f64::NAN;
    }
    // A track's n events have n − 1 differences, each with twice an event's variance. A single event is compared with 0.
    let n = spec.cells_per_track() as f64;
    let factor = if n > 1.0 { n / (2.0 * (n - 1.0)) } else { 1.0 };
    libm::sqrt(factor * squares as f64 * EVENT_UNITS_MAX)
}

/// Returns the positions of the `count` largest values, starting with the largest.
fn largest(values: &[f64], count: usize) -> Vec<usize> {
    let mut positions: Vec<usize> = Vec::new();
    for (position, value) in values.iter().enumerate() {
        positions.insert(positions.partition_point(|other| values[*other] >= *value), position);
        positions.truncate(count);
    }
    positions
}

/// Makes the correctly rounded sum of `parts` equal `whole`, from which it differs by rounding errors.
///
/// The largest part is adjusted to absorb the difference. If that leaves the sum halfway between two floats, the second
/// largest part is adjusted too, because a smaller float can change in finer steps.
fn reconcile(parts: &mut [f64], whole: f64) {
    for position in largest(parts, 2) {
        if total(parts.iter().copied()) == whole {
            return;
        }
        parts[position] = 0.0;
        parts[position] = total(parts.iter().map(|part| -part).chain([whole])).max(0.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_add_up_even_if_the_largest_cannot_absorb_the_difference() {
        const ULP: f64 = f64::EPSILON;
        for (mut parts, whole) in [([0.1, 0.2], 0.3), ([1.25, 0.25 + ULP / 2.0], 1.5 + ULP), ([0.0, 0.0], 0.0)] {
            let given = parts;
            reconcile(&mut parts, whole);
            assert_eq!(total(parts.into_iter()), whole, "{parts:?}");
            assert!(parts.iter().zip(given).all(|(part, given)| (part - given).abs() <= ULP), "{parts:?}");
        }
    }
}
