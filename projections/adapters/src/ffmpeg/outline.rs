//! The *outline* of a transcoding job: what the first stage (the probe) found out about the source video, and what it
//! decided for the output. The outline is stored as a blob.

use super::codec::{AudioCodec, Word};
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use forge_spec::encoding::{self, at_most};
use serde::{Deserialize, Serialize};

pub const OUTLINE_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of video frames: 46 hours at 25 frames per second.
pub const FRAMES_MAX: usize = 1 << 22;
/// Maximum number of independently encoded segments of a video. The plan of the stage that joins them has an entry for
/// each.
pub const SEGMENTS_MAX: usize = 1_000;
/// Maximum number of streams, including attachments. It is also ffmpeg's limit.
pub const STREAMS_MAX: usize = 1_000;
/// Maximum number of output streams other than attachments.
pub const TRACKS_MAX: usize = 64;
pub const WARNINGS_MAX: usize = 64;
const WARNING_BYTES_MAX: usize = 400;
const CLASS_BYTES_MAX: usize = 128;
/// Maximum width or height of a source, in pixels.
const SIDE_MAX: u32 = 1 << 16;
/// Maximum number of timestamp ticks per second in the output. A finer time base would be useless, because ffmpeg
/// positions segments only to the microsecond.
pub const TIMESCALE_MAX: u32 = 1_000_000;
/// Maximum magnitude of a time: 142 years, which admits timestamps that count from the Unix epoch.
pub const TIME_US_MAX: u64 = 1 << 52;

/// What the probe stage found out about the source, and what it decided for the output.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Outline {
    /// Identifies the ffmpeg build and CPU class of the agent that inspected the source. The rest of the job runs only
    /// on agents of the same class.
    pub agent_class: String,
    pub demuxer: Word,
    /// The source time that becomes 0 in the output.
    pub origin_us: i64,
    /// Ticks per second of the output's video.
    pub timescale: u32,
    pub source: FrameFormat,
    pub output: FrameFormat,
    /// Duration of the video.
    pub duration_us: u64,
    /// The output time and the duration of the last frame, which encoders do not pass on.
    pub last_frame_us: Option<(u64, u64)>,
    /// Number of packets in all of the source's streams.
    pub packet_count: u64,
    /// Number of source frames in each of the video's independently encoded segments.
    #[serde(deserialize_with = "at_most::<_, _, SEGMENTS_MAX>")]
    pub segments: Vec<u32>,
    /// The duration of each segment.
    #[serde(deserialize_with = "at_most::<_, _, SEGMENTS_MAX>")]
    pub segment_us: Vec<u64>,
    /// Number of frames between the start of a segment and the keyframe before it, summed over all segments. They are
    /// decoded but not encoded.
    pub preroll_frames: u64,
    /// The output's streams, in order.
    #[serde(deserialize_with = "at_most::<_, _, STREAMS_MAX>")]
    pub tracks: Vec<Track>,
    #[serde(deserialize_with = "at_most::<_, _, WARNINGS_MAX>")]
    pub warnings: Vec<String>,
}

/// The size and pixel format of a video's frames.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FrameFormat {
    pub width: u32,
    pub height: u32,
    pub pix_fmt: Word,
}

impl FrameFormat {
    /// Returns the number of pixels per frame.
    pub fn pixels(&self) -> u64 {
        u64::from(self.width) * u64::from(self.height)
    }
}

/// A stream of the source, and how it gets into the output.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Track {
    /// Stream index in the file that later stages read.
    pub stream: u16,
    /// Index among the source's streams of the same type.
    pub number: u16,
    /// The codec in the source.
    pub codec: Word,
    pub role: Role,
}

/// The type of an output stream, and how it is produced.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Role {
    /// The main video, which is encoded in segments. Holds its ffmpeg disposition flags, such as `default`.
    Video(Vec<Word>),
    Audio(AudioEncoding),
    Subtitle {
        is_converted: bool,
    },
    Cover,
    Attachment,
    /// A data stream or a further video stream, which is copied.
    Other,
}

/// How an audio track is encoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AudioEncoding {
    pub codec: AudioCodec,
    /// Bits per second.
    pub bitrate: Option<u32>,
    /// Number of channels, after any downmix.
    pub channels: u8,
    pub is_downmixed: bool,
    pub fills_gaps: bool,
    /// Samples per second and channel.
    pub sample_rate: u32,
    /// Duration, rounded up.
    pub seconds: u32,
}

impl Outline {
    /// Reads the description of the source that an agent has stored, or returns `None` if the blob is too large,
    /// malformed or invalid.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn read(digest: &Digest, blobs: &dyn Blobs) -> Result<Option<Outline>, Fault> {
        if blobs.bytes(digest)? > OUTLINE_BYTES_MAX {
            return Ok(None);
        }
        Ok(encoding::decode(&blobs.whole(digest, OUTLINE_BYTES_MAX)?).filter(Outline::is_valid))
    }

    /// Returns the number of source frames.
    pub fn frame_count(&self) -> u64 {
        self.segments.iter().copied().map(u64::from).sum()
    }

    /// Whether every number is within its limit, and every text is non-empty, short and free of control characters.
    pub fn is_valid(&self) -> bool {
        let is_text = |text: &str, bytes_max| (1..=bytes_max).contains(&text.len()) && !text.contains(char::is_control);
        let sides = [self.source.width, self.source.height, self.output.width, self.output.height];
        is_text(&self.agent_class, CLASS_BYTES_MAX)
            && self.warnings.iter().all(|warning| is_text(warning, WARNING_BYTES_MAX))
            && self.origin_us.unsigned_abs() <= TIME_US_MAX
            && (1..=TIME_US_MAX).contains(&self.duration_us)
            && (1..=TIMESCALE_MAX).contains(&self.timescale)
            && sides.iter().all(|side| (1..=SIDE_MAX).contains(side))
            && self.packet_count <= u32::MAX.into()
            && (1..=FRAMES_MAX as u64).contains(&self.frame_count())
            && !self.segments.contains(&0)
            && self.segment_us.len() == self.segments.len()
            && self.segment_us.iter().all(|us| (1..=TIME_US_MAX).contains(us))
            && self.preroll_frames <= self.frame_count() * self.segments.len() as u64
            && self.tracks.iter().filter(|track| matches!(track.role, Role::Video(_))).count() == 1
            && self.tracks.iter().filter(|track| track.role != Role::Attachment).count() <= TRACKS_MAX
    }

    /// Returns the audio tracks of the output.
    pub fn audio(&self) -> impl Iterator<Item = (&Track, &AudioEncoding)> {
        self.tracks.iter().filter_map(|track| match &track.role {
            Role::Audio(encoding) => Some((track, encoding)),
            _ => None,
        })
    }

    /// Returns the subtitle tracks of the output.
    pub fn subtitles(&self) -> impl Iterator<Item = &Track> {
        self.tracks.iter().filter(|track| matches!(track.role, Role::Subtitle { .. }))
    }
}
