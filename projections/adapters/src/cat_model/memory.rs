//! Upper bounds on the memory for parsing the inputs, computing a shard, and reducing a job.

use super::builder::{RECORD_BYTES, STORM_BYTES, rows_max};
use super::classes::labels_bytes_max;
use super::elt::ROW_BYTES;
use super::exposure::{Location, counts_max};
use super::formats::{EVENT_BYTES, ExposureBlob, Files, Parsed, Stage, TrackBlob, YEAR_BYTES};
use super::inputs::HUB_BYTES_MAX;
use super::spec::Spec;
use super::terms::Step;
use super::tracks::{ID_BYTES, TRACKS_MAX};
use forge_contract::adapter::{Blobs, Fault, MemoryCause};

const FILES: MemoryCause = MemoryCause { pointer: "/spec/tracks", fix: "split the tracks across several jobs" };
const EVENTS: MemoryCause = MemoryCause { pointer: "/spec/members", fix: "use fewer members or tracks" };
const YEARS: MemoryCause = MemoryCause { pointer: "/spec/years_simulated", fix: "simulate fewer years" };
const GROUPS: MemoryCause = MemoryCause { pointer: "/spec/group_by", fix: "use columns with fewer distinct values" };

/// Memory for the 1° grids with which `Screening` estimates the work and checks the input files.
const TABLES_BYTES: u64 = 4 << 20;
/// Memory that an agent needs per insured location: its position, value, peak wind, vulnerability curve, group and
/// index of policy terms, and its share of the k-d tree.
const POINT_BYTES: u64 = 48;
/// Memory per group of locations. It covers whichever is needed at the time: the group's entry in the parser's index,
/// its loss sums on an agent, or its line of the result.
const GROUP_BYTES: u64 = 136;

/// Returns the largest blobs that files of these sizes can be parsed into.
pub fn parsed_max([track_file_bytes, exposure_file_bytes]: [u64; 2]) -> (TrackBlob, ExposureBlob) {
    // A track takes at least two bytes of the file. One without usable rows still gets a node.
    let count = (track_file_bytes / 2 + 1).min(TRACKS_MAX as u64);
    let (points, steps) = counts_max(exposure_file_bytes);
    (
        TrackBlob { count: count as u32, nodes: (rows_max(track_file_bytes) + count) as u32, ..TrackBlob::default() },
        ExposureBlob { points: points as u32, steps: steps as u32, ..ExposureBlob::default() },
    )
}

/// Returns the memory for parsing files of these sizes, one after the other.
fn parse_bytes(files: &Files, file_bytes: [u64; 2]) -> u64 {
    let (tracks, exposure) = parsed_max(file_bytes);
    // The extra 12 bytes per location are for the list of line numbers of repeated locations: 4 bytes each, times 3
    // because the list grows by doubling.
    let location_bytes = (size_of::<Location>() as u64 + 12) * u64::from(exposure.points);
    let step_bytes = size_of::<Step>() as u64 * u64::from(exposure.steps);
    let groups = if files.group_by.is_empty() { 0 } else { u64::from(exposure.points) };
    let group_bytes = GROUP_BYTES * groups + labels_bytes_max(files, file_bytes[1]);
    // The storm IDs are one string, which takes up to 3 times its length while it grows by doubling. That length is at
    // most 2 times the file's size, because a Latin-1 byte can become two in UTF-8.
    let id_bytes = 3 * (2 * file_bytes[0]).min((ID_BYTES as u64 + 1) * u64::from(tracks.count));
    let track_bytes = id_bytes + RECORD_BYTES * rows_max(file_bytes[0]) + STORM_BYTES * u64::from(tracks.count);
    TABLES_BYTES + track_bytes.max(location_bytes + step_bytes + group_bytes)
}

/// Reserves the memory that the hub needs to parse the start of the track file and of the exposure file.
///
/// # Errors
/// If the hub cannot provide that much memory now.
pub fn reserve_inputs(spec: &Spec, blobs: &dyn Blobs) -> Result<(), Fault> {
    // An unreadable file counts as empty here. The parser reports the error later, at the file's spec field.
    let file_bytes = [spec.tracks, spec.exposure].map(|digest| blobs.bytes(&digest).unwrap_or(0).min(HUB_BYTES_MAX));
    blobs.reserve(parse_bytes(&Files::of(spec), file_bytes) + rates_bytes(spec), FILES)
}

/// Returns the memory for three copies of the rates: the file, the decoded values and a copy of the spec.
fn rates_bytes(spec: &Spec) -> u64 {
    spec.rates.as_ref().map_or(0, |rates| 3 * 8 * rates.count())
}

/// Reserves the memory for the result document.
///
/// The losses of all events and years are kept in memory, both gross and, if there are policy terms, ground-up. For one
/// of these two sets at a time, the events are sorted with their rates, the events of one track are copied, and the
/// years are summed and copied into batches.
///
/// # Errors
/// If the hub cannot provide that much memory now.
pub fn reserve_document(spec: &Spec, events: u64, parsed: &Parsed, blobs: &dyn Blobs) -> Result<(), Fault> {
    let perspectives = if parsed.exposure.steps > 0 { 2 } else { 1 };
    let event_bytes = (8 * perspectives + 16) * events + 8 * spec.cells_per_track();
    let year_bytes = (8 * perspectives + 16) * spec.years_simulated.unwrap_or(0);
    let group_bytes = parsed.labels.map_or(0, |labels| GROUP_BYTES * u64::from(labels.count) + labels.bytes);
    // The groups are added up once the losses of the events and years have been dropped.
    if group_bytes > event_bytes + year_bytes {
        return blobs.reserve(group_bytes + rates_bytes(spec), GROUPS);
    }
    let cause = if event_bytes >= year_bytes { EVENTS } else { YEARS };
    blobs.reserve(event_bytes + year_bytes + rates_bytes(spec), cause)
}

/// Reserves the memory that the hub needs to check the blob of group labels (the values of the `group_by` columns) from
/// an agent.
///
/// # Errors
/// If the hub cannot provide that much memory now.
pub fn reserve_labels(parsed: &Parsed, blobs: &dyn Blobs) -> Result<(), Fault> {
    parsed.labels.map_or(Ok(()), |labels| blobs.reserve(labels.bytes, GROUPS))
}

/// Returns the memory that an agent needs to compute a shard. The shard's output counts twice, because it is copied for
/// each upload.
pub fn kernel_bytes(stage: &Stage) -> u64 {
    match stage {
        Stage::Parse { files, file_bytes } => parse_bytes(files, *file_bytes),
        Stage::Events(stage) => {
            let exposure = &stage.parsed.exposure;
            let tables =
                POINT_BYTES * u64::from(exposure.points) + size_of::<Step>() as u64 * u64::from(exposure.steps);
            let group_bytes = stage.grouping.map_or(0, |grouping| GROUP_BYTES * u64::from(grouping.groups));
            tables + group_bytes + 2 * ROW_BYTES as u64 * stage.shards.cells_per_shard
        }
        Stage::Years(stage) => {
            EVENT_BYTES as u64 * stage.event_count + 2 * YEAR_BYTES as u64 * stage.shards.cells_per_shard
        }
        Stage::Part { of, .. } => kernel_bytes(of),
    }
}
