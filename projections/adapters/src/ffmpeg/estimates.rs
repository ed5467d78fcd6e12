//! Estimates the memory, scratch space and time that the shards of each stage need.
//!
//! An agent kills a shard that exceeds its memory or scratch space, so those are upper bounds. The source is not
//! counted: it stays in the agent's cache.

use super::codec::{Container, Filter, Video, VideoCodec};
use super::segment_table::SegmentTable;
use super::source_size::SourceSize;
use super::spec::Spec;
use super::stages::{AudioTrack, OUTPUT_BYTES_MAX, SourceSummary, Stage};
use forge_event::Resources;

const MIB: u64 = 1 << 20;
/// An ffmpeg process without any frames, plus the agent's buffers.
const BASE_MEMORY_BYTES: u64 = 128 * MIB;
/// Logs and progress reports.
const BASE_SCRATCH_BYTES: u64 = 64 * MIB;
/// H.264 and HEVC allow 16 reference frames. As many again cover motion vectors, queues and rotation.
const DECODER_FRAMES: u64 = 32;
/// Memory for a frame's entries in the index and the sample tables, and disk space for its line in frame lists.
const FRAME_ENTRY_BYTES: u64 = 512;
/// Codecs pad frames to whole blocks and add a border.
const PADDING: u64 = 64;
/// A source that does not declare its frame size is taken to be 1080p up to this size, and 4K above.
const SMALL_SOURCE_BYTES: u64 = 16 * MIB;
/// The pixel format assumed before the probe.
const ASSUMED_FORMAT: &str = "yuv420p10le";

/// Every stage that reads a whole video costs at least this much.
const STAGE_NS_MIN: u64 = 5_000_000_000;
/// Decoding and hashing, per compressed byte and per pixel.
const DECODE_BYTE_NS: u64 = 150;
const DECODE_PIXEL_NS: u64 = 5;
/// Encoding a frame, however small, including its share of starting ffmpeg.
const FRAME_NS_MIN: u64 = 20_000_000;
/// Demuxing or muxing, including the transfer.
const COPY_BYTE_NS: u64 = 10;
/// Encoding one second of audio.
const AUDIO_SECOND_NS: u64 = 20_000_000;
const TRACK_NS_MIN: u64 = 1_000_000_000;

/// Returns the size of a decoded frame.
fn frame_bytes((width, height): (u32, u32), format: &str) -> u64 {
    let half_bytes = match () {
        () if ["420", "gray", "nv12", "p010"].iter().any(|name| format.contains(name)) => 3,
        () if format.contains("422") => 4,
        () if format.starts_with("yuv444") => 6,
        () => 8,
    };
    let depth = if format.ends_with("le") || format.ends_with("be") { 2 } else { 1 };
    (u64::from(width) + PADDING) * (u64::from(height) + PADDING) * half_bytes * depth / 2
}

/// The frames of a job after its filters.
pub struct Filtered {
    pixels: u64,
    pub frame_bytes: u64,
    /// The size of one frame at each step of the filter chain, in total.
    chain_bytes: u64,
}

impl Filtered {
    pub fn of(video: &Video, source: &SourceSummary) -> Filtered {
        let (mut size, mut format, mut chain_bytes) = ((source.width, source.height), source.pix_fmt.as_str(), 0);
        for filter in &video.filters {
            match *filter {
                Filter::Scale(width, height) | Filter::Crop(width, height, ..) => size = (width, height),
                Filter::Format(target) => format = target.name(),
                Filter::Eq { .. } => {}
            }
            chain_bytes += frame_bytes(size, format);
        }
        let format = video.pix_fmt.map_or(format, |position| video.codec.pixel_formats()[usize::from(position)]);
        Filtered { pixels: u64::from(size.0) * u64::from(size.1), frame_bytes: frame_bytes(size, format), chain_bytes }
    }
}

/// Returns an encoder's memory as a multiple of the frame size: at least 1.4 times the most that ffmpeg 5.1 was
/// measured to use, which was 135 for x264 and x265 at `medium`, 246 at `veryslow`, 118 for SVT-AV1 and 100 for VP9.
fn encoder_frames(video: &Video) -> u64 {
    let is_slow = video.preset.is_some_and(|position| video.codec.presets()[usize::from(position)].contains("slow"));
    match video.codec {
        VideoCodec::X264 | VideoCodec::X265 if is_slow => 360,
        VideoCodec::X264 | VideoCodec::X265 | VideoCodec::Vp9 => 200,
        // It was measured only on short, small videos, hence the wider margin.
        VideoCodec::SvtAv1 => 300,
        VideoCodec::Ffv1 => 16,
    }
}

/// Returns what ffmpeg and the agent need for a file of this size, apart from its frames. Memory holds its sample
/// tables, and scratch space the lists of its packets.
fn container(file_bytes: u64) -> Resources {
    let scratch_bytes = BASE_SCRATCH_BYTES + file_bytes.saturating_mul(16).min(1024 * MIB);
    Resources { scratch_bytes, ..Resources::one_core(BASE_MEMORY_BYTES + (file_bytes / 8).min(1024 * MIB)) }
}

fn needs(memory_bytes: u64, scratch_bytes: u64) -> Resources {
    Resources { memory_bytes, scratch_bytes, ..Resources::NONE }
}

/// Returns the size of a remuxed copy of a source.
fn remuxed_bytes(source_bytes: u64) -> u64 {
    source_bytes.saturating_add(source_bytes / 4)
}

/// Returns an upper bound on the size of an encoded audio track. It may be longer than the video.
fn audio_bytes(track: &AudioTrack, source: &SourceSummary, source_bytes: u64) -> u64 {
    // Lossless: up to eight channels of 24 bits at 192 kHz.
    let (per_second, expansion) = if track.audio.codec.lossless() { (5 * MIB, 128) } else { (MIB / 4, 32) };
    (source.seconds() as u64 + 1).saturating_mul(per_second).max(source_bytes.saturating_mul(expansion))
}

/// Returns the number of frames in the longest video shard.
fn shard_frames(segments: &SegmentTable) -> u64 {
    segments.group_frames.iter().copied().max().unwrap_or(0).into()
}

/// Returns an upper bound on what any shard of a stage needs.
pub fn resources(spec: &Spec, stage: &Stage) -> Resources {
    match stage {
        Stage::Probe(SourceSize { bytes, frame }) => {
            let assumed = if *bytes <= SMALL_SOURCE_BYTES { (1920, 1080) } else { (3840, 2160) };
            // MP4 and Matroska files are never remuxed.
            let copy = if frame.is_some() { 0 } else { remuxed_bytes(*bytes) };
            // The header states the display size, which may be less than the coded size.
            let frame = frame_bytes(frame.unwrap_or(assumed), ASSUMED_FORMAT).max(4 * MIB);
            container(*bytes).plus(needs(DECODER_FRAMES * frame, copy))
        }
        Stage::Encode { audio_tracks, segments, summary, source_bytes, .. } => {
            let video = spec.video();
            let output = Filtered::of(&video, summary);
            let entries = FRAME_ENTRY_BYTES * u64::from(segments.frame_count());
            let memory = DECODER_FRAMES * frame_bytes((summary.width, summary.height), &summary.pix_fmt)
                + 4 * output.chain_bytes
                + encoder_frames(&video) * output.frame_bytes;
            // Noise can make a frame larger than it was before encoding.
            let encoded = shard_frames(segments).saturating_mul(2 * output.frame_bytes);
            let part =
                audio_tracks.iter().map(|track| audio_bytes(track, summary, *source_bytes)).fold(encoded, u64::max);
            let copy = if summary.is_remuxed { remuxed_bytes(*source_bytes) } else { 0 };
            // A part is on disk twice while it is uploaded.
            let scratch = (2 * part.min(OUTPUT_BYTES_MAX) + entries).saturating_add(copy);
            container(*source_bytes).plus(needs(memory + entries, scratch))
        }
        Stage::Mux { index, subtitle_parts, frame_bytes, .. } => {
            let bytes = part_bytes(stage).min(OUTPUT_BYTES_MAX);
            // The index has at least 16 bytes per frame.
            let entries = index.bytes / 16 * FRAME_ENTRY_BYTES;
            let is_matroska = spec.container == Container::Mkv;
            // ffmpeg buffers up to 10 s of the other streams while it waits for the next subtitle.
            let queued = if is_matroska && !subtitle_parts.is_empty() { bytes } else { bytes / 8 };
            let scratch = BASE_SCRATCH_BYTES + entries + if is_matroska { 9 * bytes / 4 } else { bytes };
            let decoder = if is_matroska { 8 * frame_bytes } else { 0 };
            Resources::one_core(BASE_MEMORY_BYTES).plus(needs(entries + bytes / 8 + queued + decoder, scratch))
        }
        Stage::Check { output, expected, frame_bytes } => {
            let entries = FRAME_ENTRY_BYTES * u64::from(expected.frame_count);
            container(output.bytes).plus(needs(DECODER_FRAMES * frame_bytes + entries, entries))
        }
    }
}

/// Returns the total size of the parts that a mux stage joins.
fn part_bytes(stage: &Stage) -> u64 {
    let Stage::Mux { video_parts, audio_parts, subtitle_parts, .. } = stage else { return 0 };
    let others = audio_parts.iter().map(|audio| audio.part).chain(subtitle_parts.iter().map(|text| text.part));
    video_parts.iter().copied().chain(others).map(|part| part.bytes).fold(0, u64::saturating_add)
}

/// Estimates the run time of an audio or subtitle shard, which reads the whole source.
pub fn track_cost_ns(source: &SourceSummary, source_bytes: u64) -> u64 {
    let encoding = (source.seconds() as u64).saturating_mul(AUDIO_SECOND_NS);
    encoding.saturating_add(source_bytes.saturating_mul(COPY_BYTE_NS)).max(TRACK_NS_MIN)
}

/// Estimates the run time of the longest shard of a stage.
pub fn cost_ns(spec: &Spec, stage: &Stage) -> u64 {
    let whole_video = match stage {
        Stage::Probe(source) => source.bytes.saturating_mul(DECODE_BYTE_NS),
        Stage::Encode { audio_tracks, subtitle_tracks, segments, summary, source_bytes, .. } => {
            let decoding = u64::from(summary.width) * u64::from(summary.height) * DECODE_PIXEL_NS;
            let encoding = Filtered::of(&spec.video(), summary).pixels * spec.codec().pixel_cost_ns();
            let frame = (decoding + encoding).max(FRAME_NS_MIN);
            let reads_source = summary.is_remuxed || !audio_tracks.is_empty() || !subtitle_tracks.is_empty();
            let track = if reads_source { track_cost_ns(summary, *source_bytes) } else { 0 };
            return shard_frames(segments).saturating_mul(frame).max(track);
        }
        Stage::Mux { .. } => part_bytes(stage).saturating_mul(COPY_BYTE_NS),
        Stage::Check { expected, frame_bytes, .. } => {
            // Hashing dominates, so a byte of a frame counts like a pixel.
            u64::from(expected.frame_count).saturating_mul(frame_bytes * DECODE_PIXEL_NS)
        }
    };
    whole_video.max(STAGE_NS_MIN)
}
