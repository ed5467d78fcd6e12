//! Plans, payloads and results for each stage.

use super::codec::{Audio, Container, Video};
use super::segment_table::{SegmentRows, SegmentTable};
use super::source_index::{AudioStream, SourceIndex};
use super::source_size::SourceSize;
use super::subtitles::{ExpectedSubtitles, SubtitleResult, SubtitleTrack};
use crate::encoding;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// Format version of plans and payloads.
pub const FORMAT: u8 = 1;
/// Maximum size of the output, and of a part of it.
pub const OUTPUT_BYTES_MAX: u64 = 2 << 30;

/// Digest and length of a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlobRef {
    pub digest: Digest,
    pub bytes: u64,
}

/// An audio track to encode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AudioTrack {
    /// Stream index in the source container.
    pub stream: u32,
    pub audio: Audio,
    /// Whether to encode into MOV rather than MP4 before muxing.
    pub as_mov: bool,
}

/// Result of an audio shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AudioResult {
    pub part: BlobRef,
    /// Decoded samples per channel.
    pub sample_count: u64,
    /// MD5 of the decoded samples as `pcm_s32le`, if the codec is lossless.
    pub md5: Option<[u8; 16]>,
}

/// What the check stage must find when it decodes the output.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExpectedOutput {
    pub frame_count: u32,
    /// Ticks per second.
    pub timescale: u32,
    /// BLAKE3 of all timestamps (u64, little-endian).
    pub pts_digest: Digest,
    /// BLAKE3 of the MD5s of all frames, if the codec is lossless.
    pub frames_digest: Option<Digest>,
    /// Per track, the sample count and the MD5 from its [`AudioResult`]. `None` values are not compared.
    pub audio: Vec<(Option<u64>, Option<[u8; 16]>)>,
    pub subtitles: Vec<ExpectedSubtitles>,
}

const SUMMARY_AUDIO_MAX: usize = 32;
const CODEC_CHARS_MAX: usize = 32;

/// Summary of the source, shown to users.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SourceSummary {
    pub width: u32,
    pub height: u32,
    pub pix_fmt: String,
    /// Seconds per tick, as `(numerator, denominator)`.
    pub time_base: (u32, u32),
    /// In ticks.
    pub duration: u64,
    /// Codecs of the first [`SUMMARY_AUDIO_MAX`] audio tracks, truncated to [`CODEC_CHARS_MAX`] characters.
    pub audio_codecs: Vec<String>,
    /// Whether shards first copy the source to remove its timestamp discontinuities.
    pub is_remuxed: bool,
}

impl SourceSummary {
    pub fn of(index: &SourceIndex) -> SourceSummary {
        let named = |stream: &AudioStream| stream.codec.chars().take(CODEC_CHARS_MAX).collect();
        SourceSummary {
            width: index.width,
            height: index.height,
            pix_fmt: index.pix_fmt.clone(),
            time_base: index.time_base,
            duration: index.duration(),
            audio_codecs: index.audio_tracks.iter().take(SUMMARY_AUDIO_MAX).map(named).collect(),
            is_remuxed: !index.remuxed_streams.is_empty(),
        }
    }

    pub fn seconds(&self) -> f64 {
        self.duration as f64 * f64::from(self.time_base.0) / f64::from(self.time_base.1)
    }

    /// Average frames per second.
    pub fn fps(&self, frames: u64) -> f64 {
        frames as f64 / self.seconds()
    }
}

/// The plan of a stage.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Stage {
    /// One shard decodes the source.
    Probe(SourceSize),
    /// One shard per audio track, then one per copied subtitle track, then one per group of segments.
    Encode {
        index: BlobRef,
        agent_class: String,
        audio_tracks: Vec<AudioTrack>,
        subtitle_tracks: Vec<SubtitleTrack>,
        segments: SegmentTable,
        summary: SourceSummary,
        source_bytes: u64,
    },
    /// One shard muxes the part files.
    Mux {
        index: BlobRef,
        agent_class: String,
        video_parts: Vec<BlobRef>,
        audio_parts: Vec<AudioResult>,
        subtitle_parts: Vec<SubtitleResult>,
        /// The size of a decoded frame of the output.
        frame_bytes: u64,
    },
    /// One shard decodes the output.
    Check { output: BlobRef, expected: ExpectedOutput, frame_bytes: u64 },
}

impl Stage {
    pub fn encode(&self) -> Vec<u8> {
        encoding::encode(&(FORMAT, self))
    }

    /// Decodes the body of a plan.
    ///
    /// # Panics
    /// Panics if `body` was not produced by [`Stage::encode`].
    pub fn of(body: &[u8]) -> Stage {
        let Some((FORMAT, stage)) = encoding::decode(body) else { panic!("malformed ffmpeg plan") };
        stage
    }
}

/// Returns the subtitle parts that contain cues. Empty tracks are omitted from the output.
pub fn with_cues(subtitles: &[SubtitleResult]) -> impl Iterator<Item = BlobRef> {
    subtitles.iter().filter(|result| result.cue_count > 0).map(|result| result.part)
}

/// Probe options, derived from the spec.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ProbeOptions {
    /// Record the agent's class in the index.
    pub pins_class: bool,
    /// List the subtitle tracks in the result.
    pub lists_subtitles: bool,
    /// The audio tracks to include, or `None` for every decodable track.
    pub audio_tracks: Option<Vec<u8>>,
    /// Preserve the source's start time.
    pub keep_offset: bool,
    /// Treat defects as errors instead of warnings.
    pub strict: bool,
}

/// The work of one shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Task {
    /// Result: [`ProbeResult`].
    Probe { input: Digest, options: ProbeOptions },
    /// Result: [`VideoResult`].
    Segments(SegmentsTask),
    /// Result: [`AudioResult`].
    Audio { input: Digest, index: BlobRef, track: AudioTrack },
    /// Result: [`SubtitleResult`].
    Subtitles(SubtitlesTask),
    /// `parts` holds the video, audio and subtitle parts. Result: the output's [`BlobRef`].
    Mux { index: BlobRef, parts: [Vec<BlobRef>; 3], container: Container },
    /// Result: `expected`, if the output matches it.
    Check { output: BlobRef, expected: ExpectedOutput },
}

/// Encodes consecutive segments.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SegmentsTask {
    pub input: Digest,
    pub index: BlobRef,
    pub video: Video,
    pub container: Container,
    /// First frame of the first segment.
    pub first: u32,
    /// Number of frames of each segment.
    pub segments: SegmentRows,
}

/// Encodes a subtitle track.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SubtitlesTask {
    pub input: Digest,
    pub index: BlobRef,
    /// Index among the source's subtitle tracks.
    pub track: u32,
    pub source_track: SubtitleTrack,
    pub container: Container,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Payload {
    pub format: u8,
    /// The agent class that must run the shard, or empty for any.
    pub agent_class: String,
    pub task: Task,
}

impl Payload {
    pub fn encode(&self) -> Vec<u8> {
        encoding::encode(self)
    }

    /// Decodes a payload, or returns `None` if it is malformed or has another format version.
    pub fn decode(bytes: &[u8]) -> Option<Payload> {
        encoding::decode(bytes).filter(|payload: &Payload| payload.format == FORMAT)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProbeResult {
    pub index: BlobRef,
    pub frame_count: u32,
    /// Empty unless the job copies subtitles.
    pub subtitle_tracks: Vec<SubtitleTrack>,
}

/// Result of a video shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VideoResult {
    pub part: BlobRef,
    pub frame_count: u32,
}
