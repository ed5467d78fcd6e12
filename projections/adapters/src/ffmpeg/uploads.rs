//! Upper bounds on what a shard uploads. Encoders give no guarantees, so these assume that nothing compresses.

use super::codec::Filter;
use super::plan::{PartKind, part_kind};
use super::source_index::INDEX_BYTES_MAX;
use super::spec::Spec;
use super::stages::{Stage, with_cues};
use forge_event::ShardIndex;
use forge_projections::adapter::UploadLimit;

/// Four 16-bit components, and half as much again because lossless codecs expand noise.
const PIXEL_BYTES: u64 = 12;
/// A frame's headers, which for a keyframe may include the encoder's settings, and its entry in the part's header.
const FRAME_BYTES: u64 = 8 << 10;
/// Codecs pad frames to whole blocks of at most this many pixels a side.
const BLOCK_PIXELS: u32 = 64;
/// Eight channels of 32-bit samples at 192 kHz.
const AUDIO_BYTES_PER_S: f64 = 8.0 * 4.0 * 192_000.0;
/// An audio track may be longer than the video. This is three hours of uncompressed stereo.
const AUDIO_EXTRA_BYTES: u64 = 2 << 30;
const SUBTITLE_BYTES: u64 = 256 << 20;
/// A container's fixed headers and tags.
const HEADER_BYTES: u64 = 16 << 20;
/// A container spends up to this many times as much on a small sample as the index or its part does.
const TABLE_FACTOR: u64 = 4;

pub fn limit(spec: &Spec, stage: &Stage, shard: ShardIndex) -> UploadLimit {
    UploadLimit::one_blob(match stage {
        Stage::Probe(_) => INDEX_BYTES_MAX,
        Stage::Encode { audio_tracks, subtitle_tracks, segments, summary, .. } => {
            match part_kind(shard, audio_tracks.len(), subtitle_tracks.len()) {
                PartKind::Audio(_) => {
                    ((summary.seconds() * AUDIO_BYTES_PER_S) as u64).saturating_add(AUDIO_EXTRA_BYTES)
                }
                PartKind::Subtitles(_) => SUBTITLE_BYTES,
                PartKind::Video(group) => {
                    let resized = |size, filter: &Filter| match *filter {
                        Filter::Scale(width, height) | Filter::Crop(width, height, ..) => [width, height],
                        Filter::Format(_) | Filter::Eq { .. } => size,
                    };
                    let size = spec.video().filters.iter().fold([summary.width, summary.height], resized);
                    let sides = size.map(|side| u64::from(side) + u64::from(BLOCK_PIXELS));
                    let frame = sides.into_iter().fold(PIXEL_BYTES, u64::saturating_mul).saturating_add(FRAME_BYTES);
                    frame.saturating_mul(segments.group_frames[group].into())
                }
            }
        }
        Stage::Mux { index, video_parts, audio_parts, subtitle_parts, .. } => {
            let others = audio_parts.iter().map(|audio| audio.part).chain(with_cues(subtitle_parts)).chain([*index]);
            let others = others.map(|part| part.bytes.saturating_mul(TABLE_FACTOR));
            video_parts.iter().map(|part| part.bytes).chain(others).fold(HEADER_BYTES, u64::saturating_add)
        }
        Stage::Check { .. } => return UploadLimit::default(),
    })
}
