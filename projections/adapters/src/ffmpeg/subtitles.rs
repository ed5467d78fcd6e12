//! Text subtitles: source tracks, encoded parts and expected output.
//!
//! All times are in milliseconds on the output timeline.

use super::codec::Container;
use super::part_file::SECONDS_MAX;
use super::stages::BlobRef;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::Digest;
use serde::{Deserialize, Serialize};

pub const SUBTITLE_TRACKS_MAX: usize = 64;
pub const CUES_MAX: usize = 1 << 20;
/// Ticks per second in subtitle tracks.
pub const TIMESCALE: u32 = 1000;
/// An empty 3GPP timed text sample. It fills each gap between cues and follows the last cue.
pub const EMPTY_SAMPLE: [u8; 2] = [0, 0];
/// Format version of the header.
pub const FORMAT: u8 = 1;
const CODEC_BYTES_MAX: usize = 32;

/// A subtitle track of the source, either text or bitmap.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SubtitleTrack {
    /// Stream index in the container.
    pub stream: u32,
    /// ffmpeg codec name.
    pub codec: String,
    /// Whether the samples are 3GPP timed text, which can be copied into MP4 and MOV as is.
    pub tx3g: bool,
    /// ISO 639-2 code, or `und`.
    pub language: [u8; 3],
    /// Whether players show the track by default.
    pub is_default: bool,
}

impl SubtitleTrack {
    /// Validates an agent-reported track.
    pub fn is_valid(&self) -> bool {
        let word = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
        let codec = (1..=CODEC_BYTES_MAX).contains(&self.codec.len()) && self.codec.bytes().all(word);
        codec && self.language.iter().all(u8::is_ascii_lowercase)
    }

    /// Returns the output codec, or `None` if the track cannot be converted for `container`.
    pub fn output_codec(&self, container: Container) -> Option<&'static str> {
        match (self.codec.as_str(), container) {
            ("subrip" | "ass" | "ssa" | "mov_text" | "webvtt", Container::Mp4 | Container::Mov) => Some("mov_text"),
            ("subrip" | "mov_text", Container::Mkv) => Some("subrip"),
            ("ass" | "ssa", Container::Mkv) => Some("ass"),
            ("webvtt", Container::Mkv) => Some("webvtt"),
            _ => None,
        }
    }

    /// Returns the ffmpeg encoder that produces [`SubtitleTrack::output_codec`].
    pub fn encoder(&self, container: Container) -> &'static str {
        match (self.codec.as_str(), container) {
            ("mov_text", Container::Mkv) => "subrip",
            (_, Container::Mkv) => "copy",
            ("mov_text", _) if self.tx3g => "copy",
            _ => "mov_text",
        }
    }
}

/// A single subtitle and its display interval.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cue {
    pub start: u64,
    pub end: u64,
    pub bytes: u32,
    /// MD5 of its packet in the output.
    pub md5: [u8; 16],
}

/// Header of a subtitle part.
///
/// For MP4 and MOV, the media data is timed text samples with an [`EMPTY_SAMPLE`] in each gap. For Matroska, it is a
/// single-track Matroska file. A track without cues has no media data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SubtitleHeader {
    pub format: u8,
    pub language: [u8; 3],
    pub is_default: bool,
    /// ISO sample entry, including its box header. Empty for Matroska.
    pub entry: Vec<u8>,
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, CUES_MAX>")]
    pub cues: Vec<Cue>,
}

impl SubtitleHeader {
    /// Whether this is a plausible encoding of `track` for `container`.
    pub fn is_valid(&self, track: &SubtitleTrack, container: Container) -> bool {
        let latest = SECONDS_MAX * u64::from(TIMESCALE);
        let ends = || core::iter::once(0).chain(self.cues.iter().map(|c| c.end));
        let good = |(cue, before): (&Cue, u64)| match container {
            Container::Mkv => cue.start <= cue.end && cue.end <= latest,
            // Timed text samples cannot overlap.
            _ => {
                before <= cue.start
                    && cue.start < cue.end
                    && cue.end <= latest
                    && cue.bytes as usize > EMPTY_SAMPLE.len()
            }
        };
        self.format == FORMAT
            && (self.language, self.is_default) == (track.language, track.is_default)
            && self.entry.is_empty() == (container == Container::Mkv)
            && self.cues.len() <= CUES_MAX
            && self.cues.iter().zip(ends()).all(good)
    }

    /// Iterates over the cues, each with the length of the preceding gap.
    pub fn cues_with_gaps(&self) -> impl Iterator<Item = (u64, &Cue)> {
        let ends = core::iter::once(0).chain(self.cues.iter().map(|c| c.end));
        self.cues.iter().zip(ends).map(|(cue, before)| (cue.start.saturating_sub(before), cue))
    }

    /// Total size of the timed text samples.
    pub fn media_bytes(&self) -> u64 {
        let empties = self.cues_with_gaps().filter(|(gap, _)| *gap > 0).count() + usize::from(!self.cues.is_empty());
        self.cues.iter().map(|cue| u64::from(cue.bytes)).sum::<u64>() + (empties * EMPTY_SAMPLE.len()) as u64
    }
}

/// Result of a subtitle shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SubtitleResult {
    pub part: BlobRef,
    /// Tracks without cues are omitted from the output.
    pub cue_count: u32,
}

/// What the check stage must find in an output subtitle track.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExpectedSubtitles {
    pub cue_count: u32,
    /// BLAKE3 of start, end (u64, little-endian) and MD5 of each cue.
    pub digest: Digest,
}

impl ExpectedSubtitles {
    pub fn of(cues: &[Cue]) -> ExpectedSubtitles {
        let mut all = Vec::with_capacity(cues.len() * 32);
        for cue in cues {
            all.extend_from_slice(&cue.start.to_le_bytes());
            all.extend_from_slice(&cue.end.to_le_bytes());
            all.extend_from_slice(&cue.md5);
        }
        ExpectedSubtitles { cue_count: cues.len() as u32, digest: Digest::of(&all) }
    }
}
