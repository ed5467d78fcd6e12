//! Parts of the output: the encoded cells of a shard, or an audio track, each stored as a blob.
//!
//! Format: length of the header (u32, little-endian), header, then the samples in decoding order. Samples have no
//! time stamps: a video sample has the display index of its frame in the cell, and the source index has the time.

use super::stages::BlobRef;
use crate::encoding;
use alloc::format;
use alloc::vec::Vec;
use forge_projections::adapter::{Blobs, Fault};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Version of the encoding.
pub const FORMAT: u8 = 1;
/// Units: bytes.
const HEADER_BYTES_MAX: u32 = 64 << 20;
/// Longest time that is accepted, about three years. Units: seconds.
pub const SECONDS_MAX: u64 = 100_000_000;
/// Length of the field before the header. Units: bytes.
const PREFIX_BYTES: usize = 4;

/// An encoded frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Sample {
    pub bytes: u32,
    /// Position of the frame in its cell in display order, from 0.
    pub display_index: u32,
    /// Whether decoding can start here.
    pub sync: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EncodedCell {
    /// In decoding order.
    pub samples: Vec<Sample>,
    /// MD5 of each frame before encoding, in display order. Empty unless the codec is lossless.
    pub frame_md5s: Vec<[u8; 16]>,
}

impl EncodedCell {
    /// Whether this can be the encoding of `frames` frames.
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

/// Header of a part that holds encoded cells.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VideoHeader {
    pub format: u8,
    /// Sample entry of an ISO file, including its box header.
    pub entry: Vec<u8>,
    /// Display size. Units: 1/65536 pixel.
    pub width: u32,
    pub height: u32,
    pub cells: Vec<EncodedCell>,
}

impl VideoHeader {
    /// Length of all samples. Units: bytes.
    pub fn media_bytes(&self) -> u64 {
        self.cells.iter().flat_map(|c| &c.samples).map(|s| u64::from(s.bytes)).sum()
    }
}

/// Sizes of the samples of a track.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Sizes {
    Equal { bytes: u32, count: u32 },
    Each(Vec<u32>),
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

/// Header of a part that holds an audio track.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AudioHeader {
    pub format: u8,
    /// Sample entry of an ISO file, including its box header.
    pub entry: Vec<u8>,
    /// Units of all times here: ticks per second.
    pub timescale: u32,
    /// Time of the first audible sample.
    pub start: u64,
    /// Duration of the encoder's priming samples, which players skip.
    pub priming: u64,
    /// Duration of the audible samples.
    pub duration: u64,
    /// Runs of equal sample durations: count, duration.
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
        let scale = (1..=i32::MAX as u32).contains(&self.timescale);
        self.format == FORMAT && samples == self.sizes.count() && samples > 0 && sizes && times && scale
    }
}

/// Encodes everything before the samples.
pub fn encode_header<T: Serialize>(header: &T) -> Vec<u8> {
    let header = encoding::encode(header);
    let mut front = (header.len() as u32).to_le_bytes().to_vec();
    front.extend_from_slice(&header);
    front
}

/// Reads the header of a part and the offset of its first sample; `None` if the part is invalid.
///
/// # Errors
/// Errors of [`Blobs`].
pub fn read_header<T: Serialize + DeserializeOwned>(
    part: &BlobRef,
    blobs: &dyn Blobs,
) -> Result<Option<(T, u64)>, Fault> {
    if blobs.bytes(&part.digest)? != part.bytes || part.bytes < PREFIX_BYTES as u64 {
        return Ok(None);
    }
    let mut prefix = [0; PREFIX_BYTES];
    blobs.read(&part.digest, 0, &mut prefix)?;
    let length = u32::from_le_bytes(prefix);
    let media = PREFIX_BYTES as u64 + u64::from(length);
    if length > HEADER_BYTES_MAX || media > part.bytes {
        return Ok(None);
    }
    let mut header = alloc::vec![0; length as usize];
    blobs.read(&part.digest, PREFIX_BYTES as u64, &mut header)?;
    Ok(encoding::decode(&header).map(|header| (header, media)))
}

/// As [`read_header`], for a part that passed its checks.
///
/// # Errors
/// Errors of [`Blobs`]; `part-unreadable`.
pub fn checked_header<T: Serialize + DeserializeOwned>(part: &BlobRef, blobs: &dyn Blobs) -> Result<(T, u64), Fault> {
    let read = read_header(part, blobs)?;
    read.ok_or_else(|| Fault::new("part-unreadable", format!("{} is no part of an output", part.digest)))
}
