//! Splits a source into segments and groups the segments into shards.
//!
//! Segment boundaries depend only on the spec and the source, so the output is the same for any pool of agents.

use super::source_index::SourceIndex;
use alloc::vec::Vec;

/// Maximum number of video shards per job. The encode and mux plans have an entry for each.
pub const VIDEO_SHARDS_MAX: u64 = 1_000;
/// Target shard duration according to the cost model.
const SHARD_NS: u64 = 5_000_000_000;
/// Target number of shards per slot.
const SHARDS_PER_SLOT: u64 = 4;
/// Bounds on the default segment duration, in seconds.
const SEGMENT_S: u64 = 2;
const SEGMENT_S_MAX: u64 = 10;

/// Returns the frame count of each segment, in order.
///
/// With `cell_frames`, every segment but the last has that length. Otherwise each cut snaps to a source keyframe
/// if there is one within 10% of the target length.
pub fn segments(index: &SourceIndex, cell_frames: Option<u32>) -> Vec<u32> {
    let count = index.frame_count();
    if let Some(frames) = cell_frames {
        return (0..count).step_by(frames as usize).map(|first| frames.min(count - first)).collect();
    }
    let length = default_length(index);
    let mut segments = Vec::new();
    let mut first = 0;
    while first < count {
        let target = u64::from(first) + u64::from(length);
        let near = |key: &u32| u64::from(*key).abs_diff(target);
        // Only the keyframes on either side of the target can be the nearest.
        let after = index.keyframes.partition_point(|key| u64::from(*key) < target);
        let key = index.keyframes[after.saturating_sub(1)..]
            .iter()
            .take(2)
            .filter(|k| near(k) <= u64::from(length) / 10)
            .min_by_key(|k| near(k));
        let next = key.map_or(target, |k| u64::from(*k)).min(u64::from(count)) as u32;
        segments.push(next - first);
        first = next;
    }
    segments
}

fn default_length(index: &SourceIndex) -> u32 {
    let (num, den) = index.time_base;
    let frames_in = |seconds: u64| {
        let ticks = u128::from(seconds) * u128::from(den) / u128::from(num);
        (ticks * u128::from(index.frame_count()) / u128::from(index.duration())).clamp(1, u128::from(u32::MAX)) as u32
    };
    let ends = index.keyframes.iter().skip(1).copied().chain([index.frame_count()]);
    let longest_gop = index.keyframes.iter().zip(ends).map(|(from, to)| to - from).max().unwrap_or(1);
    longest_gop.clamp(frames_in(SEGMENT_S), frames_in(SEGMENT_S_MAX).max(frames_in(SEGMENT_S)))
}

/// Chooses the number of segments per shard.
pub fn segments_per_shard(segments: &[u32], frame_cost_ns: u64, shard_cells: Option<u64>, slots: u32) -> u32 {
    let count = segments.len() as u64;
    let frames: u64 = segments.iter().map(|c| u64::from(*c)).sum();
    let shards = frames
        .saturating_mul(frame_cost_ns)
        .div_ceil(SHARD_NS)
        .max(u64::from(slots.max(1)) * SHARDS_PER_SLOT)
        .min(count);
    let requested = shard_cells.unwrap_or(count.div_ceil(shards.max(1)));
    requested.clamp(count.div_ceil(VIDEO_SHARDS_MAX), count) as u32
}
