//! The source index: the timestamp and checksum of every frame, recorded by the probe and reproduced by later stages.

use super::defects::Warning;
use super::memory::{INPUT, READ_FACTOR};
use super::stages::BlobRef;
use super::tags::Tags;
use crate::encoding;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use forge_projections::adapter::{Blobs, Fault};
use serde::{Deserialize, Serialize};

/// Format version of the index.
pub const FORMAT: u8 = 1;
/// Maximum number of frames in a source: 19 hours at 60 fps.
pub const FRAMES_MAX: usize = 1 << 22;
pub const INDEX_BYTES_MAX: u64 = 32 * FRAMES_MAX as u64;
const WARNINGS_MAX: usize = 1000;
/// Maximum width or height. ffmpeg's own limit on the area is lower.
const SIDE_MAX: u32 = 1 << 20;
/// How many frames before and after a segment a decoder may read, to seek and to reorder frames.
const MARGIN_FRAMES: u32 = 32;
/// How many bytes around its packets a demuxer may read, to analyze the streams and to find the start of a cluster.
const MARGIN_BYTES: u64 = 6 << 20;

/// An audio stream of the source.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AudioStream {
    /// Stream index in the container.
    pub stream: u32,
    /// ffmpeg codec name.
    pub codec: String,
}

/// An audio track that is copied or encoded into the output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OutputAudio {
    /// Zero-based index among the source's audio tracks.
    pub track: u8,
    /// ISO 639-2 code, or `und`.
    pub language: [u8; 3],
}

/// Everything that the probe learns about a source. Times are in ticks of `time_base`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SourceIndex {
    pub format: u8,
    /// The agent class that must run the job's shards, or empty if the output does not depend on the ffmpeg build.
    pub agent_class: String,
    /// ffmpeg demuxer name.
    pub demuxer: String,
    /// Index of the video stream in the container.
    pub stream: u32,
    /// Seconds per tick, as `(numerator, denominator)`.
    pub time_base: (u32, u32),
    pub width: u32,
    pub height: u32,
    /// ffmpeg pixel format name.
    pub pix_fmt: String,
    /// Output timestamp of the first frame.
    pub first_pts: u64,
    /// Interval from each frame to the next; at least 1.
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, FRAMES_MAX>")]
    pub pts_deltas: Vec<u64>,
    /// Display duration of the last frame.
    pub last_duration: u64,
    /// MD5 of each decoded frame, before filtering.
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, FRAMES_MAX>")]
    pub frame_md5s: Vec<[u8; 16]>,
    /// Indices of the keyframes, ascending.
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, FRAMES_MAX>")]
    pub keyframes: Vec<u32>,
    /// File offset of each keyframe, ascending. Empty unless the container has an index with which to seek.
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, FRAMES_MAX>")]
    pub keyframe_offsets: Vec<u64>,
    /// Start time of the earliest stream, to which seek positions are relative.
    pub start_us: i64,
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, 256>")]
    pub audio_tracks: Vec<AudioStream>,
    /// The source timestamp that maps to 0 in the output.
    pub origin_pts: i64,
    /// Streams to remux before decoding, to remove timestamp discontinuities. Usually empty.
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, 257>")]
    pub remuxed_streams: Vec<u32>,
    /// Whether the probe corrected any timestamps. If so, encoders are fed evenly spaced frames.
    pub is_retimed: bool,
    /// The audio tracks to include, in output order.
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, 256>")]
    pub output_audio: Vec<OutputAudio>,
    pub tags: Tags,
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, WARNINGS_MAX>")]
    pub warnings: Vec<Warning>,
}

impl SourceIndex {
    /// Reads the index that the probe stored.
    ///
    /// # Errors
    /// Fails if the blob cannot be read, or with `index-unreadable` if it is malformed.
    pub fn read(blob: &BlobRef, blobs: &dyn Blobs) -> Result<SourceIndex, Fault> {
        blobs.reserve(READ_FACTOR * blobs.bytes(&blob.digest)?, INPUT)?;
        let bytes = blobs.whole(&blob.digest, INDEX_BYTES_MAX)?;
        SourceIndex::decode(&bytes)
            .ok_or_else(|| Fault::new("index-unreadable", format!("{} is not a valid source index", blob.digest)))
    }

    pub fn encode(&self) -> Vec<u8> {
        encoding::encode(self)
    }

    /// Decodes and validates an index.
    pub fn decode(bytes: &[u8]) -> Option<SourceIndex> {
        let index: SourceIndex = encoding::decode(bytes)?;
        let count = index.frame_md5s.len();
        let (num, den) = index.time_base;
        let scale = (1..=1_000_000).contains(&num) && (1..=i32::MAX as u32).contains(&den);
        let ends = index.pts_deltas.iter().try_fold(index.first_pts, |pts, gap| pts.checked_add(*gap))?;
        let ends = ends.checked_add(index.last_duration)?.checked_mul(u64::from(num))?;
        let times = index.pts_deltas.iter().all(|g| *g >= 1)
            && index.last_duration >= 1
            && ends <= u64::from(den) * super::part_file::SECONDS_MAX;
        let counts = (1..=FRAMES_MAX).contains(&count) && index.pts_deltas.len() + 1 == count;
        let keys = index.keyframes.is_sorted_by(|a, b| a < b) && index.keyframes.iter().all(|k| (*k as usize) < count);
        let offsets = &index.keyframe_offsets;
        let keys = keys && (offsets.is_empty() || offsets.len() == index.keyframes.len() && offsets.is_sorted());
        let texts = index.agent_class.len() <= 200 && index.demuxer.len() <= 200 && index.audio_tracks.len() <= 256;
        let word = |text: &str| text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit()) && text.len() <= 32;
        let texts = texts && word(&index.pix_fmt) && !index.pix_fmt.is_empty();
        let audio = index.remuxed_streams.len() <= 257
            && index.output_audio.len() <= 256
            && index.output_audio.iter().all(|audio| audio.language.iter().all(u8::is_ascii_lowercase));
        let scale = scale && index.width.max(index.height) <= SIDE_MAX;
        let rest =
            index.origin_pts.unsigned_abs() < 1 << 60 && index.tags.is_valid() && index.warnings.len() <= WARNINGS_MAX;
        (index.format == FORMAT && scale && times && counts && keys && texts && audio && rest).then_some(index)
    }

    /// Whether the output needs tags or track languages.
    pub fn has_metadata(&self) -> bool {
        !self.tags.is_empty() || self.output_audio.iter().any(|audio| audio.language != *b"und")
    }

    pub fn frame_count(&self) -> u32 {
        self.frame_md5s.len() as u32
    }

    /// Returns the output timestamp of every frame, in ascending order.
    pub fn pts(&self) -> Vec<u64> {
        let mut pts = Vec::with_capacity(self.frame_md5s.len());
        pts.push(self.first_pts);
        let mut at = self.first_pts;
        for gap in &self.pts_deltas {
            at += gap;
            pts.push(at);
        }
        pts
    }

    /// Returns the parts of the source that should suffice to decode these frames, or `None` if that is all of it.
    ///
    /// They are the start and the end of the file, where its header and index are, and the frames' own packets.
    pub fn byte_ranges(&self, frames: Range<u32>, source_bytes: u64) -> Option<[Range<u64>; 3]> {
        let keyframes_until = |frame: u32| self.keyframes.partition_point(|key| *key <= frame);
        let offset = |key: usize| self.keyframe_offsets.get(key).map_or(source_bytes, |at| source_bytes.min(*at));
        let from = |key: usize| offset(key).saturating_sub(MARGIN_BYTES);
        let until = |key: usize| source_bytes.min(offset(key).saturating_add(MARGIN_BYTES));
        let first = keyframes_until(frames.start.saturating_sub(MARGIN_FRAMES)).saturating_sub(2);
        let end = keyframes_until(frames.end.saturating_add(MARGIN_FRAMES));
        let last = self.keyframe_offsets.len().checked_sub(1)?;
        let ranges = [0..until(1), from(first)..until(end), offset(last)..source_bytes];
        ranges.windows(2).any(|pair| pair[0].end < pair[1].start).then_some(ranges)
    }

    /// Converts an output timestamp to a source timestamp.
    pub fn source_pts(&self, pts: u64) -> i64 {
        (pts as i64).saturating_add(self.origin_pts)
    }

    /// Mean display duration of a frame.
    pub fn mean_frame_duration(&self) -> u64 {
        (self.duration() / u64::from(self.frame_count())).max(1)
    }

    /// Time from the start of the first frame to the end of the last.
    pub fn duration(&self) -> u64 {
        self.pts_deltas.iter().sum::<u64>() + self.last_duration
    }
}
