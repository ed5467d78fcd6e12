//! Part files: the blobs that encode shards produce, each holding video segments, an audio track or a subtitle track.
//!
//! A part file consists of the header length (little-endian u32), the header, and the samples in decode order. Video
//! samples carry a display index instead of a timestamp; the timestamps are in the source index.

use super::memory::{INPUT, READ_FACTOR};
use super::source_index::FRAMES_MAX;
use super::stages::BlobRef;
use crate::encoding;
use alloc::format;
use alloc::vec::Vec;
use forge_projections::adapter::{Blobs, Fault};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Format version of the header.
pub const FORMAT: u8 = 1;
const HEADER_BYTES_MAX: u32 = 64 << 20;
/// Maximum length of an audio track's lists of sizes and durations: 200 hours of AAC at 48 kHz.
const AUDIO_ENTRIES_MAX: usize = 1 << 25;
/// Maximum timestamp, about three years.
pub const SECONDS_MAX: u64 = 100_000_000;
/// Maximum duration of the samples of an audio track, which determines the number of its chunks in the output.
const AUDIO_SECONDS_MAX: u64 = 72 * 3600;
/// Size of the header length field.
const PREFIX_BYTES: usize = 4;

/// An encoded frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Sample {
    pub bytes: u32,
    /// Zero-based position in display order within the segment.
    pub display_index: u32,
    /// Whether this is a sync sample (keyframe).
    pub sync: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EncodedSegment {
    /// In decode order.
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, FRAMES_MAX>")]
    pub samples: Vec<Sample>,
    /// MD5 of each frame before encoding, in display order. Empty unless the codec is lossless.
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, FRAMES_MAX>")]
    pub frame_md5s: Vec<[u8; 16]>,
}

impl EncodedSegment {
    /// Whether this is a plausible encoding of `frames` frames.
    pub fn is_valid(&self, frames: u32, lossless: bool) -> bool {
        let mut seen = alloc::vec![false; frames as usize];
        let ranks = self
            .samples
            .iter()
            .all(|s| seen.get_mut(s.display_index as usize).is_some_and(|seen| !core::mem::replace(seen, true)));
        let sizes = self.samples.iter().all(|s| s.bytes > 0);
        let first = self.samples.first().is_some_and(|s| s.sync && s.display_index == 0);
        let pixels = self.frame_md5s.len() == if lossless { frames as usize } else { 0 };
        self.samples.len() == frames as usize && ranks && sizes && first && pixels
    }
}

/// Header of a video part.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VideoHeader {
    pub format: u8,
    /// ISO sample entry, including its box header.
    pub entry: Vec<u8>,
    /// Display size, in 16.16 fixed point.
    pub width: u32,
    pub height: u32,
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, FRAMES_MAX>")]
    pub segments: Vec<EncodedSegment>,
}

impl VideoHeader {
    /// Total size of the samples.
    pub fn media_bytes(&self) -> u64 {
        self.segments.iter().flat_map(|c| &c.samples).map(|s| u64::from(s.bytes)).sum()
    }
}

/// A track's sample sizes, as in an `stsz` box.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Sizes {
    Equal { bytes: u32, count: u32 },
    Each(#[serde(deserialize_with = "crate::encoding::at_most::<_, _, AUDIO_ENTRIES_MAX>")] Vec<u32>),
}

impl Sizes {
    pub fn count(&self) -> u64 {
        match self {
            Sizes::Equal { count, .. } => u64::from(*count),
            Sizes::Each(sizes) => sizes.len() as u64,
        }
    }

    pub fn get(&self, at: u64) -> u32 {
        match self {
            Sizes::Equal { bytes, .. } => *bytes,
            Sizes::Each(sizes) => sizes[at as usize],
        }
    }

    pub fn sum(&self) -> u64 {
        match self {
            Sizes::Equal { bytes, count } => u64::from(*bytes) * u64::from(*count),
            Sizes::Each(sizes) => sizes.iter().map(|s| u64::from(*s)).sum(),
        }
    }
}

/// Header of an audio part.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AudioHeader {
    pub format: u8,
    /// ISO sample entry, including its box header.
    pub entry: Vec<u8>,
    /// Ticks per second for all times in this header.
    pub timescale: u32,
    /// Time of the first audible sample.
    pub start: u64,
    /// Duration of the encoder's priming samples, which players skip.
    pub priming: u64,
    /// Duration of the audible samples.
    pub duration: u64,
    /// Run-length encoded sample durations as `(count, duration)`.
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, AUDIO_ENTRIES_MAX>")]
    pub durations: Vec<(u32, u32)>,
    pub sizes: Sizes,
}

impl AudioHeader {
    /// Whether the values are consistent.
    pub fn is_valid(&self) -> bool {
        let samples: u64 = self.durations.iter().map(|d| u64::from(d.0)).sum();
        let sizes = match &self.sizes {
            Sizes::Equal { bytes, .. } => *bytes > 0,
            Sizes::Each(sizes) => sizes.iter().all(|s| *s > 0),
        };
        let longest = u64::from(self.timescale) * SECONDS_MAX;
        let run = |(count, each): &(u32, u32)| u64::from(*count) * u64::from(*each);
        let media = self.durations.iter().map(run).try_fold(0u64, u64::checked_add).unwrap_or(u64::MAX);
        let times = [self.start, self.priming, self.duration, media].iter().all(|t| *t <= longest);
        // A chunk holds at least one sample and lasts at least half a second.
        let times = times && (samples / 2).min(media / u64::from(self.timescale.max(1))) <= AUDIO_SECONDS_MAX;
        let scale = (1..=i32::MAX as u32).contains(&self.timescale);
        self.format == FORMAT && samples == self.sizes.count() && samples > 0 && sizes && times && scale
    }
}

/// Encodes a header with its length prefix.
pub fn encode_header<T: Serialize>(header: &T) -> Vec<u8> {
    let header = encoding::encode(header);
    let mut front = (header.len() as u32).to_le_bytes().to_vec();
    front.extend_from_slice(&header);
    front
}

/// Returns the length of a part's header, or `None` if the part is malformed.
///
/// # Errors
/// Fails if the blob cannot be read.
pub fn header_length(part: &BlobRef, blobs: &dyn Blobs) -> Result<Option<u64>, Fault> {
    if blobs.bytes(&part.digest)? != part.bytes || part.bytes < PREFIX_BYTES as u64 {
        return Ok(None);
    }
    let mut prefix = [0; PREFIX_BYTES];
    blobs.read(&part.digest, 0, &mut prefix)?;
    let length = u64::from(u32::from_le_bytes(prefix));
    Ok((length <= HEADER_BYTES_MAX.into() && PREFIX_BYTES as u64 + length <= part.bytes).then_some(length))
}

/// Reads a part's header and the offset of its first sample, or returns `None` if the part is malformed.
///
/// # Errors
/// Fails if the blob cannot be read.
pub fn read_header<T: Serialize + DeserializeOwned>(
    part: &BlobRef,
    blobs: &dyn Blobs,
) -> Result<Option<(T, u64)>, Fault> {
    let Some(length) = header_length(part, blobs)? else { return Ok(None) };
    blobs.reserve(READ_FACTOR * length, INPUT)?;
    let media = PREFIX_BYTES as u64 + length;
    let mut header = alloc::vec![0; length as usize];
    blobs.read(&part.digest, PREFIX_BYTES as u64, &mut header)?;
    Ok(encoding::decode(&header).map(|header| (header, media)))
}

/// Like [`read_header`], for a part that has already been verified.
///
/// # Errors
/// Fails if the blob cannot be read, or with `part-unreadable` if it is malformed.
pub fn checked_header<T: Serialize + DeserializeOwned>(part: &BlobRef, blobs: &dyn Blobs) -> Result<(T, u64), Fault> {
    let read = read_header(part, blobs)?;
    read.ok_or_else(|| Fault::new("part-unreadable", format!("{} is not a valid part file", part.digest)))
}
