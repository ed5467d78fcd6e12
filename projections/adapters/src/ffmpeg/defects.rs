//! Recoverable defects in a source, and the warnings that report them.

use alloc::format;
use alloc::string::String;
use serde::{Deserialize, Serialize};

/// A defect that ffmpeg can recover from. The `u8` is an index among the source's audio tracks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Defect {
    /// Timestamp discontinuities, typically from concatenated recordings or a clock reset.
    TimestampJumps,
    /// Frames whose timestamp is not later than the previous frame's.
    DuplicateTimestamps,
    /// Frames that cannot be decoded.
    FramesLost,
    /// Frames decoded with errors.
    FramesDamaged,
    Truncated,
    AudioDamaged(u8),
    /// Gaps in an audio track.
    AudioGaps(u8),
    /// An audio track that is empty or has no decoder.
    AudioDropped(u8),
}

/// The number of occurrences of a defect, and the time of the first.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Warning {
    pub defect: Defect,
    pub count: u32,
    /// Output time.
    pub first_ms: u64,
}

impl Warning {
    /// Formats the warning for the job result.
    pub fn message(&self) -> String {
        let (count, s) = (self.count, if self.count == 1 { "" } else { "s" });
        let at = format!("{}.{:03} s", self.first_ms / 1000, self.first_ms % 1000);
        let first = if count == 1 { format!("at {at}") } else { format!("first at {at}") };
        match self.defect {
            Defect::TimestampJumps => {
                format!(
                    "removed {count} timestamp {} ({first})",
                    if count == 1 { "discontinuity" } else { "discontinuities" }
                )
            }
            Defect::DuplicateTimestamps => {
                format!("retimed {count} frame{s} with duplicate or out-of-order timestamps ({first})")
            }
            Defect::FramesLost => format!("dropped {count} undecodable frame{s} ({first})"),
            Defect::FramesDamaged => {
                format!("the video stream has {count} decoding error{s} ({first}); affected frames may show artifacts")
            }
            Defect::Truncated => format!("the source is truncated; the video ends at {at}"),
            Defect::AudioDamaged(track) => format!("audio track {track} has {count} decoding error{s} ({first})"),
            Defect::AudioGaps(track) => {
                format!("audio track {track} has {count} gap{s} ({first}), filled with silence")
            }
            Defect::AudioDropped(track) => {
                format!("dropped audio track {track}, which is empty or cannot be decoded")
            }
        }
    }
}
