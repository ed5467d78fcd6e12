//! Upper bounds on the memory for parsing the inputs, computing and checking a shard, and reducing a job.

use super::exposure::POINTS_MAX;
use super::formats::Stage;
use super::spec::Spec;
use super::table::line_count;
use super::tracks::{NODES_MAX, TRACKS_MAX};
use crate::shard_size::EqualShards;
use forge_projections::adapter::{Blobs, Fault, MemoryCause};

const TRACKS: MemoryCause = MemoryCause { pointer: "/spec/tracks", fix: "split the tracks across several jobs" };
const EXPOSURE: MemoryCause = MemoryCause { pointer: "/spec/exposure", fix: "merge nearby exposure points" };
const EVENTS: MemoryCause = MemoryCause { pointer: "/spec/members", fix: "use fewer members or tracks" };
const YEARS: MemoryCause = MemoryCause { pointer: "/spec/years_simulated", fix: "simulate fewer years" };
const SHARD: MemoryCause = MemoryCause { pointer: "/shard_cells", fix: "set `shard_cells` to a smaller number" };

/// A parsed node, in a list that grows by doubling and is then sorted and copied.
const NODE_BYTES: u64 = 3 * 80;
/// A track's entry in the index, and the smallest list of nodes.
const TRACK_BYTES: u64 = 512;
/// An exposure point, in a list that grows by doubling and is then sorted.
const POINT_BYTES: u64 = 3 * 24;
/// A row of the ELT, encoded and decoded, and its part of the second stage's input.
const ROW_BYTES: u64 = 28 + 32 + 3 * 16;
/// A row of the ELT, encoded and decoded, and its line of CSV in a buffer that grows by doubling.
const CSV_ROW_BYTES: u64 = 28 + 32 + 3 * 120;
/// An event's loss, and its entry in the exceedance curve, which grows by doubling and is then sorted.
const EVENT_BYTES: u64 = 8 + 3 * 16;
/// A year's loss, once in its batch and once among all years.
const YEAR_BYTES: u64 = 2 * 8;

/// Reserves the memory for parsing both input files, of which each line may start a track or add a point.
pub fn reserve_inputs(spec: &Spec, blobs: &dyn Blobs) -> Result<(), Fault> {
    // The parser reports a file that cannot be read, at its own field.
    let lines = |digest, max: usize| line_count(blobs, digest, max as u64).unwrap_or(0);
    let nodes = lines(&spec.tracks, NODES_MAX);
    let tracks = NODE_BYTES * nodes + TRACK_BYTES * nodes.min(TRACKS_MAX as u64);
    let points = POINT_BYTES * lines(&spec.exposure, POINTS_MAX);
    blobs.reserve(tracks + points, if tracks >= points { TRACKS } else { EXPOSURE })
}

/// Reserves the memory for reading the result of a shard with this many cells.
pub fn reserve_shard(cells: u64, blobs: &dyn Blobs) -> Result<(), Fault> {
    blobs.reserve(ROW_BYTES * cells, SHARD)
}

/// Reserves the memory for the result document.
pub fn reserve_document(events: EqualShards, years: u64, blobs: &dyn Blobs) -> Result<(), Fault> {
    let table = EVENT_BYTES * events.cells + CSV_ROW_BYTES * events.cells_per_shard;
    let years = YEAR_BYTES * years;
    blobs.reserve(table + years, if table >= years { EVENTS } else { YEARS })
}

/// Returns the memory with which an agent computes a shard. It reads its table whole and decodes it, and its output
/// grows by doubling and is copied for each upload.
pub fn kernel_bytes(stage: &Stage) -> u64 {
    match stage {
        Stage::Events(stage) => 2 * 24 * u64::from(stage.point_count) + 4 * 28 * stage.shards.cells_per_shard,
        Stage::Years(stage) => 2 * 16 * stage.event_count + 4 * 8 * stage.shards.cells_per_shard,
        Stage::Part { of, .. } => kernel_bytes(of),
    }
}
