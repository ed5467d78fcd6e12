//! The index of a source: time stamp and checksum of every frame, as found by the probe. All later stages must
//! reproduce them.

use super::source_info::SourceInfo;
use super::stages::BlobRef;
use crate::encoding;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_projections::adapter::{Blobs, Fault};
use serde::{Deserialize, Serialize};

/// Version of the encoding.
pub const FORMAT: u8 = 1;
/// Most frames of a source: 19 hours at 60 per second.
pub const FRAMES_MAX: usize = 1 << 22;
/// Longest encoded index. Units: bytes.
pub const INDEX_BYTES_MAX: u64 = 32 * FRAMES_MAX as u64;

/// An audio stream of the source.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AudioStream {
    /// Position among all streams.
    pub stream: u32,
    /// ffmpeg's name of the codec.
    pub codec: String,
}

/// Frames and streams of a source.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SourceIndex {
    pub format: u8,
    /// Agent class that must run all of the job's shards; empty if the output does not depend on the encoder's build.
    pub agent_class: String,
    /// ffmpeg's name of the container.
    pub demuxer: String,
    /// Position of the video stream among all streams.
    pub stream: u32,
    /// Duration of a tick in seconds: numerator, denominator.
    pub time_base: (u32, u32),
    pub width: u32,
    pub height: u32,
    /// ffmpeg's name of the pixel format.
    pub pix_fmt: String,
    /// Time stamp of the first frame in the output. Units: ticks, here and below.
    pub first_pts: u64,
    /// From each frame to the next, at least 1.
    pub pts_deltas: Vec<u64>,
    /// Display duration of the last frame.
    pub last_duration: u64,
    /// MD5 of each decoded frame, before any filter.
    pub frame_md5s: Vec<[u8; 16]>,
    /// Indices of the key frames, ascending.
    pub key_frames: Vec<u32>,
    pub audio_tracks: Vec<AudioStream>,
    /// Encoded after the other fields, and only if it is not the default, so that older indexes remain readable.
    #[serde(skip)]
    pub info: SourceInfo,
}

impl SourceIndex {
    /// Reads the index that the probe stored.
    ///
    /// # Errors
    /// Errors of [`Blobs`]; `video-unreadable`.
    pub fn read(blob: &BlobRef, blobs: &dyn Blobs) -> Result<SourceIndex, Fault> {
        let bytes = blobs.whole(&blob.digest, INDEX_BYTES_MAX)?;
        SourceIndex::decode(&bytes)
            .ok_or_else(|| Fault::new("video-unreadable", format!("{} is no video", blob.digest)))
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = encoding::encode(self);
        if self.info != SourceInfo::default() {
            bytes.append(&mut encoding::encode(&self.info));
        }
        bytes
    }

    /// Decodes and validates an index.
    pub fn decode(bytes: &[u8]) -> Option<SourceIndex> {
        let (mut index, rest) = postcard::take_from_bytes::<SourceIndex>(bytes).ok()?;
        if !rest.is_empty() {
            index.info = encoding::decode(rest).filter(SourceInfo::is_valid)?;
        }
        if index.encode() != bytes {
            return None;
        }
        let count = index.frame_md5s.len();
        let (num, den) = index.time_base;
        let scale = (1..=1_000_000).contains(&num) && (1..=i32::MAX as u32).contains(&den);
        let ends = index.pts_deltas.iter().try_fold(index.first_pts, |pts, gap| pts.checked_add(*gap))?;
        let ends = ends.checked_add(index.last_duration)?.checked_mul(u64::from(num))?;
        let times = index.pts_deltas.iter().all(|g| *g >= 1)
            && index.last_duration >= 1
            && ends <= u64::from(den) * super::parts::SECONDS_MAX;
        let counts = (1..=FRAMES_MAX).contains(&count) && index.pts_deltas.len() + 1 == count;
        let keys =
            index.key_frames.is_sorted_by(|a, b| a < b) && index.key_frames.iter().all(|k| (*k as usize) < count);
        let texts = index.agent_class.len() <= 200 && index.demuxer.len() <= 200 && index.audio_tracks.len() <= 256;
        let word = |text: &str| text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit()) && text.len() <= 32;
        let texts = texts && word(&index.pix_fmt) && !index.pix_fmt.is_empty();
        let good = index.format == FORMAT && scale && times && counts && keys && texts;
        good.then_some(index)
    }

    pub fn frame_count(&self) -> u32 {
        self.frame_md5s.len() as u32
    }

    /// Time stamps of all frames in the output, ascending. Units: ticks.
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

    /// Converts an output time stamp to the source's. Units: ticks.
    pub fn source_pts(&self, pts: u64) -> i64 {
        (pts as i64).saturating_add(self.info.origin_pts)
    }

    /// Average display duration of a frame. Units: ticks.
    pub fn mean_frame_duration(&self) -> u64 {
        (self.duration() / u64::from(self.frame_count())).max(1)
    }

    /// Time from the first frame's start to the last frame's end. Units: ticks.
    pub fn duration(&self) -> u64 {
        self.pts_deltas.iter().sum::<u64>() + self.last_duration
    }
}
