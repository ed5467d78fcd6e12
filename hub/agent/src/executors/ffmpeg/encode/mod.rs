//! The encode stage of a transcode, in which each shard encodes some segments of the video.
//!
//! A segment is a span of time, and ffmpeg's `trim` filter gives each decoded frame to exactly one. A seek that skips
//! frames shows as a difference between the segment's timestamps and the index.

mod arguments;
mod batch;

use super::index::{Access, Index};
use super::packets::Written;
use super::rate::Rate;
use super::timestamps::{MICROSECONDS, hash_times, rescale};
use super::tool::{self, CORRUPT_FRAME, DECODING_ERRORS, INPUT, Meter, ToolError};
use super::video::Properties;
use crate::attempt::AgentHost;
use crate::runner::Scratch;
use forge_adapters::ffmpeg::codec::VideoCodec;
use forge_adapters::ffmpeg::estimates::batch_len;
use forge_adapters::ffmpeg::outline::Outline;
use forge_adapters::ffmpeg::rate_control::{TRIAL_CRF_PERCENTS, TrialSizes, bytes_at};
use forge_adapters::ffmpeg::spec::Spec;
use forge_adapters::ffmpeg::stages::{EncodedSegment, INDEX_BYTES_MAX, ProbeResult, Segment, SegmentFile};
use forge_event::{Digest, FailureCode};
use forge_kernels::host::Stop;
use forge_spec::encoding;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The scratch file that a segment is encoded into.
pub const SEGMENT: &str = "segment";
/// If frames are missing after a segment has been encoded, the second attempt starts decoding this many microseconds
/// earlier in the source.
const PREROLL_US: i64 = 30_000_000;
/// When a segment is encoded to a target size and misses it by more than 4%, the encode is repeated with a corrected
/// bitrate, at most this many times.
const CORRECTIONS_MAX: u32 = 3;
const TOLERANCE_DIVISOR: u64 = 25;

/// The description of the source video that a transcode's first stage (the probe) passes to the encode stage, in the
/// blob [`ProbeResult::index`].
#[derive(Serialize, Deserialize)]
pub struct SourceVideo {
    pub index: Index,
    pub properties: Properties,
    /// Whether one frame of the source may be stored as two packets, as with separately coded fields and hidden
    /// reference frames. A packet that yields no frame is then not a sign of damage.
    pub has_packet_pairs: bool,
}

/// Encodes some of the segments and returns a list of [`EncodedSegment`].
///
/// # Errors
/// Fails with `encode_failed` or `output_too_large`.
pub fn run(
    spec: &Spec,
    outline: &Outline,
    probed: &ProbeResult,
    segments: &[Segment],
    bitrate_max: Option<u32>,
    host: &mut dyn AgentHost,
) -> Result<Vec<u8>, Stop> {
    let rate = Rate::of(&spec.video, outline);
    each_batch(spec, outline, probed, segments, host, |encoder, works, host| {
        if let Some(encoded) = batch::encode(encoder, works, rate, host)? {
            return Ok(encoded);
        }
        let mut encoded = Vec::new();
        for work in works {
            let attempt = match work.segment.bitrate.zip(bitrate_max) {
                Some((bitrate, ceiling)) => encoder.encode_to_size(work, rate.up_to(ceiling), bitrate, host)?,
                None => encoder.encode(work, rate, host)?,
            };
            encoded.push(encoder.upload(work, attempt, host)?);
        }
        Ok(encoded)
    })
}

/// Test-encodes some segments of the video at several quality levels, to plan the bitrates of a two-pass encode.
/// Returns an encoded list with the [`TrialSizes`] of each segment.
///
/// # Errors
/// Fails with `encode_failed`.
pub fn analyse(
    spec: &Spec,
    outline: &Outline,
    probed: &ProbeResult,
    segments: &[Segment],
    host: &mut dyn AgentHost,
) -> Result<Vec<u8>, Stop> {
    each_batch(spec, outline, probed, segments, host, |encoder, works, host| {
        let mut trials = vec![TrialSizes::default(); works.len()];
        for (sizes, work) in trials.iter_mut().zip(works) {
            for (size, percent) in sizes.iter_mut().zip(TRIAL_CRF_PERCENTS) {
                *size = encoder.encode(work, Rate::for_analysis(spec.video.codec, percent), host)?.written.bytes;
            }
        }
        Ok(trials)
    })
}

/// One segment of the video to encode, with the input file, progress meter and scratch directory that every run of
/// ffmpeg on that segment uses.
struct Work<'a> {
    segment: Segment,
    frames: Range<usize>,
    input: Digest,
    meter: Meter,
    scratch: &'a Scratch,
}

/// Calls `process` for each [`batch`] of a shard's segments, and returns the encoded list of the segments' results.
fn each_batch<T: Serialize>(
    spec: &Spec,
    outline: &Outline,
    probed: &ProbeResult,
    segments: &[Segment],
    host: &mut dyn AgentHost,
    process: impl Fn(&Encoder<'_>, &[Work<'_>], &mut dyn AgentHost) -> Result<Vec<T>, Stop>,
) -> Result<Vec<u8>, Stop> {
    let source: Option<SourceVideo> = encoding::decode(&host.blobs().whole(&probed.index, INDEX_BYTES_MAX)?);
    let source = source.filter(|source| source.index.is_valid()).ok_or(Stop::BadPayload)?;
    let encoder = Encoder::new(spec, outline, &source);
    let matches_outline = |segment: &Segment| outline.segments.get(segment.position) == Some(&segment.frame_count);
    if encoder.times.len() as u64 != outline.frame_count() || !segments.iter().all(matches_outline) {
        return Err(Stop::BadPayload);
    }
    let scratch = Scratch::for_shard(host)?;
    let input = probed.remuxed.unwrap_or(spec.input);
    let mut works = Vec::new();
    let count = segments.len() as u64;
    for (done, segment) in (0..).zip(segments) {
        let first = outline.segments[..segment.position].iter().sum::<u32>() as usize;
        let frames = first..first + segment.frame_count as usize;
        let output_frames = frames.len() as u64 * u64::from(spec.video.frames_per_frame());
        // The segments have equal shares of the first 950 permille of the shard's progress.
        let meter = Meter::frames(output_frames, 950 * done / count..950 * (done + 1) / count);
        works.push(Work { segment: *segment, frames, input, meter, scratch: &scratch });
    }
    let mean_frames = outline.frame_count() / outline.segments.len() as u64;
    let mut results: Vec<T> = Vec::new();
    for chunk in works.chunks(batch_len(&spec.video, &outline.source, &outline.output, mean_frames) as usize) {
        results.extend(process(&encoder, chunk, host)?);
    }
    Ok(encoding::encode(&results))
}

/// Runs ffmpeg to encode segments of one source video.
pub struct Encoder<'a> {
    spec: &'a Spec,
    outline: &'a Outline,
    source: &'a SourceVideo,
    /// The source time of each frame.
    times: Vec<i64>,
}

/// The part of the source that has been downloaded for some frames.
struct Download {
    /// The source time at which decoding should start, or `None` for the start of the file.
    seek_us: Option<i64>,
    /// Whether only some byte ranges of the file are present.
    is_partial: bool,
}

/// The result of one run of ffmpeg on a segment of the video.
#[derive(Default)]
struct Attempt {
    /// The video stream that ffmpeg wrote for the segment. Its frames' timestamps are shifted to their positions in the
    /// complete output video.
    written: Written,
    /// The source frames that are missing from the output.
    missing: Vec<usize>,
    /// The number of source packets that yielded no frame because they are the second of two packets that make up one
    /// frame. They do not count as lost frames.
    paired: usize,
    is_damaged: bool,
    /// The source time at which decoding started, or `None` for the start of the file.
    seek_us: Option<i64>,
}

impl<'a> Encoder<'a> {
    pub fn new(spec: &'a Spec, outline: &'a Outline, source: &'a SourceVideo) -> Encoder<'a> {
        Encoder { spec, outline, source, times: source.index.times() }
    }

    /// Returns a frame's timestamp as ffmpeg's filters see it: in the source's time base, and relative to the source
    /// time at which the output starts.
    fn filter_time(&self, frame: usize) -> i64 {
        self.times[frame] - rescale(self.outline.origin_us, MICROSECONDS, self.source.index.time_base)
    }

    /// Returns a frame's time in the output, in ticks.
    fn output_time(&self, frame: usize) -> i64 {
        rescale(self.filter_time(frame), self.source.index.time_base, (1, self.outline.timescale)).max(0)
    }

    /// Returns the time of every frame in the output, in ticks.
    pub fn output_times(&self) -> Vec<i64> {
        (0..self.times.len()).map(|frame| self.output_time(frame)).collect()
    }

    /// Encodes a segment in two passes, aiming at an average of `bitrate`. Encoders often miss their target on such a
    /// short clip, so the last pass is repeated with a corrected bitrate if necessary.
    fn encode_to_size(
        &self,
        work: &Work<'_>,
        rate: Rate<'_>,
        bitrate: u32,
        host: &mut dyn AgentHost,
    ) -> Result<Attempt, Stop> {
        let codec = self.spec.video.codec;
        let mut rate = rate.aiming_at(bitrate.into());
        let wanted_bytes = bytes_at(bitrate, self.outline.segment_us[work.segment.position]);
        let mut attempt = match codec {
            // ffmpeg supports only single-pass encoding with SVT-AV1.
            VideoCodec::SvtAv1 => self.encode(work, rate, host)?,
            // VP9's first pass writes no frames, so another run has to find out where to start decoding.
            VideoCodec::Vp9 => self.encode(work, Rate::for_analysis(codec, 100), host)?,
            _ => self.encode(work, rate.in_pass(1), host)?,
        };
        if attempt.written.times.is_empty() {
            return Ok(attempt);
        }

        // Run the passes that are still missing: both for VP9, none for SVT-AV1, and the second for the others.
        if codec == VideoCodec::Vp9 {
            self.attempt(work, attempt.seek_us, rate.in_pass(1), host)?;
        }
        if codec != VideoCodec::SvtAv1 {
            rate = rate.in_pass(2);
            attempt = self.attempt(work, attempt.seek_us, rate, host)?;
        }
        for _ in 0..CORRECTIONS_MAX {
            let bytes = attempt.written.bytes;
            let last_bitrate = u64::from(rate.bitrate.unwrap_or(bitrate));
            // Correct the target in proportion to the miss, by at most a factor of two.
            rate = rate.aiming_at(
                (last_bitrate.saturating_mul(wanted_bytes) / bytes.max(1)).clamp(last_bitrate / 2, 2 * last_bitrate),
            );
            if bytes.abs_diff(wanted_bytes) <= wanted_bytes / TOLERANCE_DIVISOR
                || rate.bitrate == Some(last_bitrate as u32)
            {
                break;
            }
            attempt = self.attempt(work, attempt.seek_us, rate, host)?;
            // Stop correcting if the new bitrate has changed the size by at most 1%. A still scene, for example, has
            // the same size at any target bitrate.
            if attempt.written.bytes.abs_diff(bytes) <= bytes / 100 {
                break;
            }
        }
        Ok(attempt)
    }

    /// Makes as much of the source available in [`INPUT`] as ffmpeg should need for `frames`.
    fn download(
        &self,
        frames: &Range<usize>,
        input: &Digest,
        scratch: &Scratch,
        host: &mut dyn AgentHost,
    ) -> Result<Download, Stop> {
        let index = &self.source.index;
        let from_time = index.decode_from(&self.times, self.first_filtered(frames));
        let last_time = self.times[frames.end.min(self.times.len() - 1)];
        let ranges = index.byte_ranges(from_time, last_time, host.blobs().bytes(input)?);
        match &ranges {
            Some(ranges) => scratch.add_blob_ranges(INPUT, input, ranges, host)?,
            None => scratch.add_blob(INPUT, input, host)?,
        }
        Ok(Download { seek_us: index.seek_us(from_time), is_partial: ranges.is_some() })
    }

    /// Encodes one segment into [`SEGMENT`].
    ///
    /// The first attempt downloads and decodes as little of the source as possible. If frames are missing from its
    /// output, a second attempt downloads the whole source and starts decoding earlier. Any frames that are still
    /// missing are then really missing from the source.
    fn encode(&self, work: &Work<'_>, rate: Rate<'_>, host: &mut dyn AgentHost) -> Result<Attempt, Stop> {
        let Work { frames, input, scratch, .. } = work;
        let index = &self.source.index;
        let Download { seek_us, is_partial } = self.download(frames, input, scratch, host)?;
        let first_attempt = self.attempt(work, seek_us, rate, host);
        let needs_retry = match &first_attempt {
            // If only some byte ranges were downloaded, ffmpeg may have failed because it read outside them. Retry with
            // the whole file before blaming the source.
            Err(Stop::Failed { .. }) => is_partial,
            Err(_) => false,
            // Likewise, a partial download may explain damage, and either that or the seek may explain missing frames.
            Ok(attempt) if attempt.missing.is_empty() => attempt.is_damaged && is_partial,
            Ok(_) => is_partial || seek_us.is_some(),
        };
        if !needs_retry {
            return first_attempt;
        }
        scratch.add_blob(INPUT, input, host)?;
        let earlier_us = seek_us.and_then(|us| index.seek_us(rescale(us - PREROLL_US, MICROSECONDS, index.time_base)));
        self.attempt(work, earlier_us, rate, host)
    }

    /// Uploads the segment that `attempt` has encoded, unless it has no frames. Returns a description of the segment,
    /// including how many frames were lost.
    fn upload(
        &self,
        Work { frames, scratch, .. }: &Work<'_>,
        attempt: Attempt,
        host: &mut dyn AgentHost,
    ) -> Result<EncodedSegment, Stop> {
        let Attempt { written, missing, paired, is_damaged, .. } = attempt;
        let file = match written.times.first() {
            None => None,
            Some(first) => Some(SegmentFile {
                blob: tool::upload(SEGMENT, scratch, host)?,
                frame_count: written.times.len() as u32,
                first_pts: first.unsigned_abs(),
                times_hash: hash_times(&written.times),
            }),
        };
        let decoded_count = written.times.len().div_ceil(self.spec.video.frames_per_frame() as usize);
        let first_loss_time = self.output_time(missing.first().copied().unwrap_or(frames.start));
        Ok(EncodedSegment {
            file,
            headers_hash: written.headers_hash,
            frames_lost: (frames.len() - paired) as i32 - decoded_count as i32,
            is_damaged,
            time_ms: rescale(first_loss_time, (1, self.outline.timescale), (1, 1000)).unsigned_abs(),
        })
    }

    /// Encodes a segment once, and finds out which of its frames are missing from the output.
    fn attempt(
        &self,
        work: &Work<'_>,
        seek_us: Option<i64>,
        rate: Rate<'_>,
        host: &mut dyn AgentHost,
    ) -> Result<Attempt, Stop> {
        let Work { frames, meter, scratch, .. } = work;
        let command = self.command(frames, seek_us, rate, "-v level+info -nostats", host);
        let ended = tool::ffmpeg(&command, scratch, meter.clone(), host)?;
        // x264 refuses a second pass whose bitrate cannot even cover the frame headers that the first pass measured. In
        // that case, retry with a 50% higher bitrate.
        let higher_rate = rate.aiming_at(rate.bitrate.map_or(0, u64::from) * 3 / 2);
        if ended.is_err()
            && higher_rate.bitrate > rate.bitrate
            && tool::is_logged(&["requested bitrate is too low"], scratch)?
        {
            return self.attempt(work, seek_us, higher_rate, host);
        }
        // Seeking can cause decoding errors even in an intact stream, so all segments but the first ignore errors
        // before their first output frame. Real damage there is reported by the previous segment.
        let is_logged = if frames.start == 0 { tool::is_logged } else { tool::is_logged_during_output };
        // If a frame may take two packets, a packet without an output frame is normal, so a lost frame cannot be
        // detected from the timestamps. Look for decoding errors in ffmpeg's log instead.
        let has_rejected_packets = self.source.has_packet_pairs && is_logged(&DECODING_ERRORS, scratch)?;
        let is_damaged = has_rejected_packets || tool::is_logged(&[CORRUPT_FRAME], scratch)?;
        let mut attempt = Attempt { is_damaged, seek_us, ..Attempt::default() };
        if !tool::is_logged(&["Output file is empty", "Cannot determine format of input"], scratch)? {
            ended.map_err(|error| error.into_stop(FailureCode::EncodeFailed))?;
            attempt.written = Written::read(SEGMENT, scratch)?;
        }
        let times = &mut attempt.written.times;
        let offset = self.output_time(frames.start);
        for time in times.iter_mut() {
            *time += offset;
        }
        if self.source.index.access == Access::Sequential {
            // This source has no reliable timestamps with which to match output frames to packets. Only the number of
            // decoded frames can be compared with the number of packets.
            let decoded = times.len() / self.spec.video.frames_per_frame() as usize;
            attempt.paired =
                if self.source.has_packet_pairs { frames.len().saturating_sub(decoded).min(decoded) } else { 0 };
            return Ok(attempt);
        }
        let is_present = |frame: usize| times.binary_search(&self.output_time(frame)).is_ok();
        for frame in frames.clone().filter(|frame| !is_present(*frame)) {
            // If a frame may take two packets, a single gap between frames that are present is the second packet of a
            // pair.
            let neighbour = if frame > frames.start { frame - 1 } else { (frame + 1).min(frames.end - 1) };
            let is_isolated = is_present(neighbour) && (frame + 1 == frames.end || is_present(frame + 1));
            if self.source.has_packet_pairs && is_isolated {
                attempt.paired += 1;
            } else {
                attempt.missing.push(frame);
            }
        }
        Ok(attempt)
    }

    /// Encodes the first frames of the video into [`SEGMENT`].
    ///
    /// # Errors
    /// See [`tool::ffmpeg`].
    pub fn trial(&self, scratch: &Scratch, host: &mut dyn AgentHost) -> Result<Result<(), ToolError>, Stop> {
        let video = &self.spec.video;
        // x264 reports an exceeded level only as a warning.
        let verbosity = if video.args.level().is_some() { "warning" } else { "error" };
        let options = format!("-v {verbosity} -frames:v 2");
        let command = self.command(&(0..self.times.len()), None, Rate::of(video, self.outline), &options, host);
        tool::ffmpeg(&command, scratch, Meter::NONE, host)
    }
}
