//! Estimates the time, memory, disk space and uploads that the shards of each stage need.
//!
//! These are meant as upper bounds: a shard that exceeds its memory or disk space has to start again with more, and
//! the hub refuses uploads beyond the limit. Blobs that a shard reads are not counted: they stay in the agent's cache.

use super::codec::{AudioCodec, Filter, VideoCodec, Word};
use super::options::Setting;
use super::outline::{AudioEncoding, FRAMES_MAX, FrameFormat, OUTLINE_BYTES_MAX, Outline, Role};
use super::rate_control::TRIAL_CRF_PERCENTS;
use super::source_size::SourceSize;
use super::spec::{Deinterlace, Video};
use super::stages::{CLIP_BYTES_MAX, INDEX_BYTES_MAX, OUTPUT_BYTES_MAX, Segment, SegmentFile, Stage, Summary, group};
use alloc::vec::Vec;
use forge_contract::adapter::{LaterStage, ShardCosts, UploadLimit};
use forge_event::{Resources, ShardIndex};

const MIB: u64 = 1 << 20;
/// Memory for an ffmpeg process without any frames, plus the agent's buffers.
const BASE_MEMORY_BYTES: u64 = 128 * MIB;
/// Disk space for logs, progress reports and container headers.
const BASE_FILE_BYTES: u64 = 64 * MIB;
/// The number of frames that a decoder holds. H.264 and HEVC allow 16 reference frames; another 16 cover motion
/// vectors, queues and rotation.
const DECODER_FRAMES: u64 = 32;
/// The number of frames that an encoder holds during the trial encode of the first few frames, if it allocates frames
/// only as it needs them.
const TRIAL_FRAMES: u64 = 32;
/// Size of a packet's entry in the sample table of a demuxer or a muxer.
const PACKET_BYTES: u64 = 64;
/// Memory per video frame for its entries in the source's packet index, and in the lists that are derived from that
/// index.
const FRAME_ENTRY_BYTES: u64 = 128;
/// Size of a frame's headers, which for a keyframe may include the encoder's settings.
const FRAME_HEADER_BYTES: u64 = 4096;
/// Memory for the packets that ffmpeg buffers when it opens a file, and one audio encoder.
const INPUT_BYTES: u64 = 16 * MIB;
/// Pixels added to a frame's width and height, because codecs pad frames to whole blocks and add a border.
const PADDING: u64 = 64;
/// For estimating memory, a source whose header does not declare its frame size is assumed to be 1080p if the file has
/// at most this size, and 4K if it is larger.
const SMALL_SOURCE_BYTES: u64 = 16 * MIB;
/// The pixel format that memory estimates assume until an agent has inspected the source.
const ASSUMED_FORMAT: &str = "yuv420p10le";

/// Time to start ffmpeg or ffprobe.
const PROCESS_NS: u64 = 200_000_000;
/// Time for the first stage, in which an agent inspects the source and encodes a few frames as a trial, apart from the
/// time per byte of the source. It is also the most that encoding a [clip](super::stages::Clip) may take.
const PROBE_NS: u64 = 2_000_000_000;
/// Time for a shard that does nothing.
const FINISH_NS: u64 = 10_000_000;
/// Time to transfer a byte, and to demux or mux it.
const BYTE_NS: u64 = 8;
/// Fixed time to demux, mux or list a packet, however small.
const PACKET_NS: u64 = 10_000;
/// Fixed time to pass a frame through decoder, filters and encoder, however small.
const FRAME_NS: u64 = 100_000;
/// Time to set up an encoder and encode a keyframe, as a multiple of the time per frame. Measured at 720p: up to 2 for
/// x264 and VP9, 3 for x265 and 6 for SVT-AV1.
const START_FRAMES: u64 = 4;
const DECODE_PIXEL_NS: u64 = 4;
const DEINTERLACE_PIXEL_NS: u64 = 3;
/// Time for SVT-AV1 to model the source's grain, at any preset.
const FILM_GRAIN_PIXEL_NS: u64 = 150;
/// Time for ffmpeg to open the file of one encoded segment while joining the segments. Opening a file decodes its first
/// frame.
const OPEN_NS: u64 = 20_000_000;
/// Time to decode and encode one audio sample of one channel.
const LOSSY_SAMPLE_NS: u64 = 200;
const LOSSLESS_SAMPLE_NS: u64 = 15;

// What an estimate assumes before an agent has inspected the source: 1080p at 30 frames and 8 Mbit per second, with
// stereo sound at 48 kHz.
const TYPICAL_PIXELS_PER_BYTE: u64 = 62;
const TYPICAL_SAMPLES_PER_FRAME: u64 = 3200;

/// Unless the job sets the segment length, each segment of a video is long enough to take at least this many
/// nanoseconds to encode. That keeps the overhead of starting ffmpeg below 10%.
const SEGMENT_NS_MIN: u64 = 4_000_000_000;
/// A video that would have fewer segments than this gets shorter ones. More would gain little, because probing and
/// joining take about as long as encoding a twentieth of the video.
const SEGMENTS_WANTED: u64 = 20;
/// Maximum number of segments that one run of ffmpeg encodes, and the most memory that their encoders may need together.
const BATCH_LEN_MAX: u64 = 3;
const BATCH_MEMORY_BYTES_MAX: u64 = 1024 * MIB;
/// A segment that takes longer than this to encode gains too little from sharing a run of ffmpeg.
const BATCHED_SEGMENT_NS_MAX: u64 = 10_000_000_000;

/// Returns the encoding time per pixel. Rough figures for one CPU; they vary several-fold with the content.
fn pixel_ns(video: &Video) -> u64 {
    let by_preset: &[u64] = match video.codec {
        VideoCodec::X264 => &[5, 10, 15, 28, 42, 55, 85, 170, 360],
        VideoCodec::X265 => &[45, 60, 100, 105, 140, 200, 500, 1900, 3400],
        VideoCodec::SvtAv1 => &[30_000, 14_000, 6000, 3000, 1600, 900, 450, 250, 140, 90, 60, 45, 35, 25],
        VideoCodec::Vp9 => &[1500, 450, 270, 200, 160, 130, 130, 130, 130],
        VideoCodec::Ffv1 => &[15],
    };
    let presets = video.codec.presets().map_or(&[][..], |(_, presets)| presets);
    let preset = video.args.preset.as_ref().and_then(|preset| presets.iter().position(|name| *name == preset.as_str()));
    let has_grain = matches!(video.args.options.get("film_grain"), Some(Setting::Integer(1..)));
    by_preset[preset.unwrap_or(0)] + if has_grain { FILM_GRAIN_PIXEL_NS } else { 0 }
}

/// Estimates the time to decode, filter and encode one source frame.
pub fn frame_ns(video: &Video, source: &FrameFormat, output: &FrameFormat) -> u64 {
    let deinterlacing = if video.deinterlace == Deinterlace::Off { 0 } else { DEINTERLACE_PIXEL_NS };
    let encoding = FRAME_NS + source.pixels() * deinterlacing + output.pixels() * pixel_ns(video);
    source.pixels() * DECODE_PIXEL_NS + u64::from(video.frames_per_frame()) * encoding
}

/// Returns the number of frames per segment that is best for speed, in a video of `frames` frames that each take
/// `frame_ns` to encode. It is a multiple of any `keyint`. Otherwise, it is either a multiple of the codec's
/// [unit](VideoCodec::segment_unit) or shorter than one, in which case the segments add keyframes to the output.
pub fn segment_frames(video: &Video, frame_ns: u64, frames: u64) -> u64 {
    let unit = u64::from(video.codec.segment_unit());
    let length = (frames / SEGMENTS_WANTED).clamp(1, unit).max(SEGMENT_NS_MIN / frame_ns);
    match video.args.keyint() {
        Some(keyint) => length.next_multiple_of(u64::from(keyint)),
        None if length < unit => length,
        None => length.next_multiple_of(unit),
    }
}

/// Returns how many of a shard's segments, which have `frames` frames on average, one run of ffmpeg encodes.
pub fn batch_len(video: &Video, source: &FrameFormat, output: &FrameFormat, frames: u64) -> u64 {
    let is_quick = frame_ns(video, source, output).saturating_mul(frames) <= BATCHED_SEGMENT_NS_MAX;
    // Like a clip, a batch needs one pass and one output frame per source frame, and SVT-AV1 may hang if it fails.
    if !is_quick || video.args.two_pass || video.frames_per_frame() != 1 || video.codec == VideoCodec::SvtAv1 {
        return 1;
    }
    (BATCH_MEMORY_BYTES_MAX / (encoder_frames(video) * bytes_of(output))).clamp(1, BATCH_LEN_MAX)
}

/// Returns the format that the output's frames will roughly have. Cropping, rotation and a change of the pixel format
/// are ignored.
fn expected_output(video: &Video, source: &FrameFormat) -> FrameFormat {
    let scaled = |side: u32, to: u32, from: u32| (u64::from(side) * u64::from(to) / u64::from(from.max(1))) as u32;
    let (width, height) = match (video.width, video.height) {
        (Some(width), Some(height)) => (width, height),
        (Some(to), None) => (to, scaled(source.height, to, source.width)),
        (None, Some(to)) => (scaled(source.width, to, source.height), to),
        (None, None) => video.scaled_sizes().last().unwrap_or((source.width, source.height)),
    };
    FrameFormat { width, height, pix_fmt: source.pix_fmt.clone() }
}

/// Returns whether a source with this many frames counts as a [clip](super::stages::Clip) under these settings.
/// `audio_ns` is the time to encode its audio.
pub fn is_clip(video: &Video, source: &FrameFormat, frames: u64, audio_ns: u64) -> bool {
    let video_ns = frame_ns(video, source, &expected_output(video, source)).saturating_mul(frames);
    let is_one_run = !video.args.two_pass && video.cell_frames.is_none_or(|length| u64::from(length) >= frames);
    // SVT-AV1 hangs if the muxer fails, so its tracks have to be tried first.
    let needs_trial = video.codec == VideoCodec::SvtAv1;
    // If each field becomes a frame, the output's frames cannot be matched one to one with the source's.
    let keeps_frames = video.frames_per_frame() == 1;
    is_one_run && !needs_trial && keeps_frames && video_ns.saturating_add(audio_ns) <= PROBE_NS
}

fn samples(audio: &AudioEncoding) -> u64 {
    (u64::from(audio.seconds) * u64::from(audio.sample_rate)).saturating_mul(audio.channels.into())
}

fn total(terms: impl Iterator<Item = u64>) -> u64 {
    terms.fold(0, u64::saturating_add)
}

/// Estimates the time to encode all audio tracks.
pub fn audio_ns(outline: &Outline) -> u64 {
    total(outline.audio().map(|(_, audio)| match audio.codec {
        AudioCodec::Copy => 0,
        codec if codec.has_bitrate() => samples(audio).saturating_mul(LOSSY_SAMPLE_NS),
        _ => samples(audio).saturating_mul(LOSSLESS_SAMPLE_NS),
    }))
}

/// Returns the size of the output's PCM tracks.
pub fn pcm_bytes(outline: &Outline) -> u64 {
    total(outline.audio().map(|(_, audio)| match audio.codec {
        AudioCodec::PcmS16 => samples(audio).saturating_mul(2),
        AudioCodec::PcmS24 => samples(audio).saturating_mul(3),
        _ => 0,
    }))
}

/// Returns the size of the output's video without compression.
pub fn uncompressed_bytes(video: &Video, outline: &Outline) -> u64 {
    (outline.frame_count() * u64::from(video.frames_per_frame())).saturating_mul(bytes_of(&outline.output))
}

/// Returns an upper bound on the size of everything in the output but the video.
pub fn other_bytes_max(outline: &Outline, source_bytes: u64) -> u64 {
    let encoded_audio_bytes = outline.audio().map(|(_, audio)| match audio.codec {
        AudioCodec::Copy => 0,
        // Lossy encoders stay below 48 kB/s per channel whatever the sample rate, so allow at least that much.
        codec if codec.has_bitrate() => {
            samples(audio).max(48_000 * u64::from(audio.seconds) * u64::from(audio.channels))
        }
        _ => samples(audio).saturating_mul(4),
    });
    let is_copied = |role: &Role| match role {
        Role::Video(_) => false,
        Role::Audio(audio) => audio.codec == AudioCodec::Copy,
        _ => true,
    };
    let copied_bytes = if outline.tracks.iter().any(|track| is_copied(&track.role)) { source_bytes } else { 0 };
    total(encoded_audio_bytes.chain([copied_bytes, PACKET_BYTES * outline.packet_count, BASE_FILE_BYTES]))
        .min(OUTPUT_BYTES_MAX)
}

fn video_bytes(files: &[SegmentFile]) -> u64 {
    total(files.iter().map(|file| file.blob.bytes)).min(OUTPUT_BYTES_MAX)
}

/// Estimates the run time of each shard of a stage.
pub fn costs(video: &Video, stage: &Stage) -> ShardCosts {
    let single_shard_ns = match stage {
        Stage::Probe(source) => PROBE_NS + source.bytes * BYTE_NS,
        Stage::Encode { summary, segments, group_len } | Stage::Analyse { summary, segments, group_len } => {
            let (video, runs) = match stage {
                Stage::Analyse { .. } => (for_analysis(video), TRIAL_CRF_PERCENTS.len() as u64),
                _ => (video.clone(), 1 + u64::from(video.args.two_pass)),
            };
            // The transfer time per frame has a factor of 2 for download and upload, assuming that the output is as
            // large as the source.
            let transfer_ns = 2 * BYTE_NS * summary.source_bytes / summary.frame_count;
            let encode_frame_ns = runs * frame_ns(&video, &summary.source, &summary.output);
            // Each segment starts ffmpeg, and decodes from the previous keyframe.
            let decode_frame_ns = FRAME_NS + summary.source.pixels() * DECODE_PIXEL_NS;
            let preroll_ns = (summary.preroll_frames / summary.segment_count).saturating_mul(decode_frame_ns);
            let startup_ns = preroll_ns.saturating_add(PROCESS_NS + START_FRAMES * encode_frame_ns);
            let segment_ns = |segment: &Segment| {
                (encode_frame_ns + transfer_ns).saturating_mul(segment.frame_count.into()).saturating_add(startup_ns)
            };
            return segments.chunks(*group_len as usize).map(|group| total(group.iter().map(segment_ns))).collect();
        }
        Stage::Mux { summary, .. } => {
            // The segments are downloaded, and uploaded again as the output. Agents could pad them to raise the price,
            // so they are assumed to be as large as the source. Each other track is a pass over the source.
            let bytes = 3 * summary.source_bytes + summary.source_bytes / 8 * summary.track_count;
            let copying = bytes * BYTE_NS + 2 * summary.packet_count * PACKET_NS + summary.segment_count * OPEN_NS;
            summary.audio_ns.saturating_add(copying + 2 * PROCESS_NS)
        }
        Stage::Finish { .. } => FINISH_NS,
    };
    ShardCosts::even(1, 1, single_shard_ns)
}

/// Estimates the stages after the first from what the source's header declares, and from typical values for the rest.
pub fn later_stages(video: &Video, source: SourceSize, frame_count: Option<u64>) -> Vec<LaterStage> {
    let (width, height) = source.frame.unwrap_or((1920, 1080));
    let input = FrameFormat { width, height, pix_fmt: Word::new("yuv420p").expect("a word") };
    let output = expected_output(video, &input);
    let frames = frame_count.unwrap_or(source.bytes * TYPICAL_PIXELS_PER_BYTE / input.pixels());
    let frames = frames.clamp(1, FRAMES_MAX as u64);
    if is_clip(video, &input, frames, frames * TYPICAL_SAMPLES_PER_FRAME * LOSSY_SAMPLE_NS) {
        return Vec::from([LaterStage::single(FINISH_NS)]);
    }
    let default_length = segment_frames(video, frame_ns(video, &input, &output), frames);
    let segments = frames.div_ceil(video.cell_frames.map_or(default_length, u64::from));
    let encoding = |video: &Video, runs: u64| {
        let frames_ns = (runs * frame_ns(video, &input, &output)).saturating_mul(frames + START_FRAMES * segments);
        let ns = frames_ns.saturating_add(PROCESS_NS * segments + 2 * BYTE_NS * source.bytes);
        LaterStage { ns, shards_max: segments }
    };
    let mut stages = Vec::new();
    if video.args.two_pass {
        stages.push(encoding(&for_analysis(video), TRIAL_CRF_PERCENTS.len() as u64));
    }
    stages.push(encoding(video, 1 + u64::from(video.args.two_pass)));
    let frame_mux_ns = TYPICAL_SAMPLES_PER_FRAME * LOSSY_SAMPLE_NS + 4 * PACKET_NS;
    stages.push(LaterStage::single(
        frames * frame_mux_ns + 3 * source.bytes * BYTE_NS + segments * OPEN_NS + 2 * PROCESS_NS,
    ));
    stages
}

/// Returns the settings of the trial encodes in the first of two passes.
fn for_analysis(video: &Video) -> Video {
    let mut video = video.clone();
    video.args.preset = Word::new(video.codec.analysis_preset());
    video
}

/// Returns the size of a decoded frame.
fn frame_bytes((width, height): (u32, u32), format: &str) -> u64 {
    let samples_per_two_pixels = if format.starts_with("yuva") {
        8
    } else if ["420", "gray", "nv12", "p010"].iter().any(|name| format.contains(name)) {
        3
    } else if format.contains("422") {
        4
    } else if format.starts_with("yuv444") {
        6
    } else {
        8
    };
    // Formats with more than 8 bits per sample have a byte order in their name.
    let bytes_per_sample = if format.ends_with("le") || format.ends_with("be") { 2 } else { 1 };
    (u64::from(width) + PADDING) * (u64::from(height) + PADDING) * samples_per_two_pixels * bytes_per_sample / 2
}

fn bytes_of(format: &FrameFormat) -> u64 {
    frame_bytes((format.width, format.height), format.pix_fmt.as_str())
}

/// Returns an encoder's memory as a multiple of the frame size. Each figure is at least 1.4 times the most that ffmpeg
/// 5.1 was measured to use. The measurements were 135 frames for x264 and x265 at `medium`, 246 at `veryslow`, 118 for
/// SVT-AV1 and 100 for VP9.
fn encoder_frames(video: &Video) -> u64 {
    let is_slow = video.args.preset.as_ref().is_some_and(|preset| preset.as_str().contains("slow"));
    let may_hold_more = ["refs", "bframes"].iter().any(|name| video.args.options.contains_key(*name));
    match video.codec {
        VideoCodec::X264 | VideoCodec::X265 if is_slow || may_hold_more => 360,
        VideoCodec::X264 | VideoCodec::X265 | VideoCodec::Vp9 => 200,
        // SVT-AV1 was measured only on short, small videos, hence the wider margin.
        VideoCodec::SvtAv1 => 300,
        // FFV1 sets aside 148 bytes per pixel for a packet.
        VideoCodec::Ffv1 => 140,
    }
}

/// Returns the memory for the frames between filters, each of which may be in the largest format that a spec can name.
fn filter_bytes(video: &Video, mut size: (u32, u32)) -> u64 {
    let steps = video.filters.iter().map(|filter| {
        if let Filter::Scale(width, height) | Filter::Crop(width, height, ..) = *filter {
            size = (width, height);
        }
        4 * frame_bytes(size, "yuv444p10le")
    });
    total(steps)
}

/// Returns an upper bound on the size of a segment's file.
fn segment_bytes(video: &Video, summary: &Summary, frames: u32) -> u64 {
    // Allow twice the uncompressed size, because encoding can make a noisy frame larger.
    let frame = u64::from(video.frames_per_frame()) * (2 * bytes_of(&summary.output) + FRAME_HEADER_BYTES);
    frame.saturating_mul(frames.into()).saturating_add(BASE_FILE_BYTES).min(OUTPUT_BYTES_MAX)
}

/// Returns an upper bound on the size of the copy that the first stage makes of a source with discontinuous timestamps.
/// It is 0 for MP4 and Matroska files, which are never copied.
fn remuxed_bytes(source: &SourceSize) -> u64 {
    if source.frame.is_some() { 0 } else { source.bytes + source.bytes / 4 + MIB }
}

fn output_bytes(summary: &Summary, files: &[SegmentFile]) -> u64 {
    (video_bytes(files) + summary.other_bytes_max).min(OUTPUT_BYTES_MAX)
}

/// Returns an upper bound on what any shard of a stage needs. A file is on disk twice while it is uploaded.
pub fn resources(video: &Video, stage: &Stage) -> Resources {
    let (memory, scratch) = match stage {
        Stage::Probe(source) => {
            let assumed = if source.bytes <= SMALL_SOURCE_BYTES { (1920, 1080) } else { (3840, 2160) };
            let size = source.frame.unwrap_or(assumed);
            // Allow at least 4 MiB per frame, because the header states only the display size, and the frames that are
            // decoded may be larger.
            let decoded_frame_bytes = frame_bytes(size, ASSUMED_FORMAT).max(4 * MIB);
            // With one side given, allow for an aspect ratio of 2:1.
            let width = video.width.or(video.height.map(|h| 2 * h));
            let height = video.height.or(video.width.map(|w| 2 * w));
            let sizes: Vec<_> = video.scaled_sizes().chain(width.zip(height)).collect();
            let output_frame_bytes = frame_bytes(sizes.last().copied().unwrap_or(size), ASSUMED_FORMAT);
            let buffered_frames = encoder_frames(video);
            let buffered_frames = if matches!(video.codec, VideoCodec::SvtAv1 | VideoCodec::Ffv1) {
                buffered_frames
            } else {
                buffered_frames.min(TRIAL_FRAMES)
            };
            let frame_memory =
                DECODER_FRAMES * decoded_frame_bytes + filter_bytes(video, size) + buffered_frames * output_frame_bytes;
            // ffmpeg's index of the source, our list of its packets and its attachments all grow with the file. Allow
            // 16 times the file's size for them, with one cap for memory and another for disk space.
            let table_bytes = 16 * source.bytes;
            (
                frame_memory + table_bytes.min(768 * MIB),
                table_bytes.min(2048 * MIB) + 16 * output_frame_bytes + 2 * remuxed_bytes(source),
            )
        }
        Stage::Encode { summary, segments, group_len } | Stage::Analyse { summary, segments, group_len } => {
            let encoder_count = summary.batch_len(video).min(u64::from(*group_len));
            let encoder_memory = filter_bytes(video, (summary.source.width, summary.source.height))
                + encoder_frames(video) * bytes_of(&summary.output);
            let frame_memory = DECODER_FRAMES * bytes_of(&summary.source) + encoder_count * encoder_memory;
            let table_bytes = PACKET_BYTES * summary.packet_count + FRAME_ENTRY_BYTES * summary.frame_count;
            let longest = segments.iter().map(|segment| segment.frame_count).max().unwrap_or(0);
            (frame_memory + table_bytes, (encoder_count + 1) * segment_bytes(video, summary, longest))
        }
        Stage::Mux { summary, files } => {
            let inputs = (summary.track_count + 1) * (INPUT_BYTES + PACKET_BYTES * summary.packet_count);
            let frame_memory = DECODER_FRAMES * bytes_of(&summary.source).max(bytes_of(&summary.output));
            let output = output_bytes(summary, files);
            // The muxer buffers up to 10 s of all tracks while it waits for a sparse one, such as subtitles. Allow for
            // 20 s of output at the average bitrate, plus 256 MiB for attachments.
            let queued = output.min(output / (summary.duration_us / 20_000_000).max(1) + 256 * MIB).min(2048 * MIB);
            (inputs + frame_memory + queued, 2 * output + FRAME_ENTRY_BYTES * summary.frame_count)
        }
        Stage::Finish { .. } => (0, 0),
    };
    Resources { disk_bytes: BASE_FILE_BYTES + scratch, ..Resources::one_cpu(BASE_MEMORY_BYTES + memory) }
}

/// Returns an upper bound on what a shard uploads.
pub fn uploads(video: &Video, stage: &Stage, shard: ShardIndex) -> UploadLimit {
    match stage {
        Stage::Probe(source) => UploadLimit {
            bytes: OUTLINE_BYTES_MAX + INDEX_BYTES_MAX + CLIP_BYTES_MAX + remuxed_bytes(source),
            blobs: 4,
        },
        Stage::Encode { summary, segments, group_len } => {
            let shard_segments = group(segments, *group_len, shard);
            let bytes = total(shard_segments.iter().map(|segment| segment_bytes(video, summary, segment.frame_count)));
            UploadLimit { bytes, blobs: shard_segments.len() as u64 }
        }
        Stage::Analyse { .. } | Stage::Finish { .. } => UploadLimit::default(),
        Stage::Mux { summary, files } => UploadLimit::one_blob(output_bytes(summary, files)),
    }
}
