//! Plans, payloads and results for each stage.

use super::codec::Word;
use super::estimates;
use super::outline::{FRAMES_MAX, FrameFormat};
use super::source_size::SourceSize;
use super::spec::Video;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{Digest, ShardIndex};
use forge_spec::encoding;
use serde::{Deserialize, Serialize};

/// Format version of plans and payloads.
pub const FORMAT: u8 = 2;
/// Maximum size of the output, which is that of any blob.
pub const OUTPUT_BYTES_MAX: u64 = 64 << 30;
/// Maximum size of the blob in which the first stage lists the source video's packets.
pub const INDEX_BYTES_MAX: u64 = 40 * FRAMES_MAX as u64;

/// Maximum size of an output that the first stage writes itself; see [`Clip`].
pub const CLIP_BYTES_MAX: u64 = 16 << 20;
/// The result of [`Operation::Finish`].
pub const FINISHED: [u8; 1] = [FORMAT];

/// Digest and length of a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlobRef {
    pub digest: Digest,
    pub bytes: u64,
}

/// The plan of a stage.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Stage {
    /// One shard lists the source's packets, and encodes the first few frames as a trial to see whether ffmpeg accepts
    /// the settings. It transcodes a [`Clip`] completely instead.
    Probe(SourceSize),
    /// Each shard encodes `group_len` of the listed `segments`. The list has either all segments of the video, or a
    /// sample of them for estimating the output's size, or those that remain after the sample.
    Encode { summary: Summary, segments: Vec<Segment>, group_len: u32 },
    /// The first of two passes: each shard measures how hard its segments are to compress.
    Analyse { summary: Summary, segments: Vec<Segment>, group_len: u32 },
    /// One shard joins the segments and adds all other tracks.
    Mux { summary: Summary, files: Vec<SegmentFile> },
    /// One shard that does nothing, and ends a job whose first stage has transcoded a [`Clip`]. A stage has to be
    /// marked as the last before it runs, and the hub does not know by then whether the source is a clip.
    Finish { summary: Summary },
}

impl Stage {
    /// Encodes the body of a plan.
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

/// A span of the video that is encoded on its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Segment {
    /// The segment's position in the video, as an index into [`Outline::segments`](super::outline::Outline::segments).
    pub position: usize,
    /// Number of source frames.
    pub frame_count: u32,
    /// The segment's target bitrate in the second of two passes, in bits per second.
    pub bitrate: Option<u32>,
}

/// Returns the segments that an encode shard works on.
pub fn group(segments: &[Segment], group_len: u32, shard: ShardIndex) -> &[Segment] {
    let first = shard as usize * group_len as usize;
    &segments[first..segments.len().min(first + group_len as usize)]
}

/// The facts about the source video that are copied into each plan. Prices, resource estimates and job metadata are
/// computed from them, because that code cannot read the blob with the full description.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Summary {
    pub probed: ProbeResult,
    pub agent_class: String,
    pub source_bytes: u64,
    pub source: FrameFormat,
    pub output: FrameFormat,
    pub frame_count: u64,
    pub segment_count: u64,
    /// The total number of frames that are decoded only to reach the start of a segment. See
    /// [`Outline::preroll_frames`](super::outline::Outline::preroll_frames).
    pub preroll_frames: u64,
    pub duration_us: u64,
    pub packet_count: u64,
    /// Number of output streams other than attachments.
    pub track_count: u64,
    /// Upper bound on the size of everything in the output but the video.
    pub other_bytes_max: u64,
    /// Estimated time to encode the audio tracks.
    pub audio_ns: u64,
    pub audio_codecs: Vec<Word>,
    pub subtitle_codecs: Vec<Word>,
}

impl Summary {
    /// Returns how many of a shard's segments one run of ffmpeg encodes.
    pub fn batch_len(&self, video: &Video) -> u64 {
        estimates::batch_len(video, &self.source, &self.output, self.frame_count / self.segment_count)
    }
}

/// The payload of an `ffmpeg` shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Payload {
    pub format: u8,
    /// The job's [`Spec`](super::spec::Spec), as canonical JSON.
    pub spec: Vec<u8>,
    pub operation: Operation,
}

impl Payload {
    /// Encodes the payload for an agent.
    pub fn encode(&self) -> Vec<u8> {
        encoding::encode(self)
    }

    /// Decodes a payload, or returns `None` if it is malformed or has another format version.
    pub fn decode(bytes: &[u8]) -> Option<Payload> {
        encoding::decode(bytes).filter(|payload: &Payload| payload.format == FORMAT)
    }
}

/// The work of one shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// Inspects the source and encodes a few frames as a trial. The result is a [`ProbeReport`].
    Probe,
    /// Encodes some segments of the video. The result is a list of [`EncodedSegment`]. `bitrate_max` is the highest
    /// [`Segment::bitrate`] of the whole video.
    Encode { probed: ProbeResult, segments: Vec<Segment>, bitrate_max: Option<u32> },
    /// Joins the encoded segments and adds the other tracks. The result is a [`MuxResult`].
    Mux { probed: ProbeResult, files: Vec<SegmentFile> },
    /// Measures how well some segments compress, as the first pass of a two-pass encode. The result is a list of
    /// [`TrialSizes`](super::rate_control::TrialSizes).
    Analyse { probed: ProbeResult, segments: Vec<Segment> },
    /// Does nothing. The result is [`FINISHED`].
    Finish,
}

/// The result of the first stage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProbeReport {
    pub probed: ProbeResult,
    /// The job's output, if the first stage has already written it.
    pub clip: Option<Clip>,
}

/// The output for a *clip*: a video that is so quick to encode that the first stage transcodes all of it, instead of
/// running a trial. The output has every frame of the source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Clip {
    pub muxed: MuxResult,
    /// The total size of the video's packets.
    pub video_bytes: u64,
}

/// The blobs that the first stage produces by inspecting (probing) the source video.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProbeResult {
    /// The blob with the [`Outline`](super::outline::Outline), which describes the source and the planned output.
    pub outline: Digest,
    /// The index of the video's packets, which only agents read.
    pub index: Digest,
    /// A copy of the source without timestamp discontinuities, if it had any. Later stages read it instead.
    pub remuxed: Option<Digest>,
}

/// The result of encoding one segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EncodedSegment {
    /// `None` if no frame could be decoded.
    pub file: Option<SegmentFile>,
    /// Hash of the codec's global headers, which must be the same in all segments.
    pub headers_hash: u32,
    /// The number of source frames minus the number of decoded frames, which can be negative. If packets have no
    /// presentation timestamps, the decoder's delay moves frames into the next segment, so only the sum over all
    /// segments is meaningful.
    pub frames_lost: i32,
    /// Whether the decoder concealed errors, or rejected a packet that `frames_lost` may not count.
    pub is_damaged: bool,
    /// The time in the output of the first lost frame or, if no frame was lost, of the segment's start.
    pub time_ms: u64,
}

/// An encoded segment: a file in the output's container format with nothing but the video.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SegmentFile {
    pub blob: BlobRef,
    pub frame_count: u32,
    /// The timestamp of the segment's first frame in the output, in units of the output's time base.
    pub first_pts: u64,
    /// Hash of the frames' timestamps relative to the first.
    pub times_hash: u32,
}

/// The result of joining the segments into the output file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MuxResult {
    pub output: BlobRef,
    /// The timestamp of the first frame, in units of the output's time base. `last_pts` is that of the last frame.
    pub first_pts: u64,
    pub last_pts: u64,
    /// Whether some audio or subtitle packets could not be decoded.
    pub has_decoding_errors: bool,
}
