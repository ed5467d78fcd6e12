//! The encode stage for video segments and audio tracks.

use super::discontinuities;
use super::encoded_file::{EncodedFile, check_size, put_part};
use super::frame_list;
use super::timestamps::{rescale, rescale_signed};
use super::tool::{self, INPUT, INPUT_GUARDS, Meter, QUIET_FLAGS, ToolError};
use crate::runner::Scratch;
use forge_adapters::encoding;
use forge_adapters::ffmpeg::codec::{AudioCodec, Container, VideoCodec};
use forge_adapters::ffmpeg::part_file::{AudioHeader, EncodedSegment, FORMAT, Sample, VideoHeader};
use forge_adapters::ffmpeg::source_index::SourceIndex;
use forge_adapters::ffmpeg::stages::{AudioResult, AudioTrack, BlobRef, SegmentsTask, VideoResult};
use forge_event::Digest;
use forge_kernels::host::{Host, Stop};
use std::io::{BufRead, BufReader};

/// A timescale that every common sample rate divides, so audio times are exact.
const FLICKS: &str = "705600000";
/// How far before a keyframe to seek in containers that have no index.
const LEAD_US: i64 = 500_000;
/// The start of a frame list that contains its header and its first frame.
const LIST_HEAD_BYTES: u64 = 4096;

/// Encodes the segments of a shard.
///
/// # Errors
/// Fails if the encoder fails or the decoded frames do not match the source index.
pub fn run_segments(job: &SegmentsTask, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let index = SourceIndex::read(&job.index, host.blobs())?;
    let segments = job.segments.read(host.blobs())?;
    let frames: u64 = segments.iter().map(|c| u64::from(*c)).sum();
    if segments.is_empty() || segments.contains(&0) || u64::from(job.first) + frames > u64::from(index.frame_count()) {
        return Err(Stop::BadPayload);
    }
    let scratch = Scratch::for_shard(host)?;
    let ranges = index.byte_ranges(job.first..job.first + frames as u32, host.blobs().bytes(&job.input)?);
    let mut is_partial = ranges.is_some();
    match ranges {
        Some(ranges) => scratch.add_blob_ranges(INPUT, &job.input, &ranges, host)?,
        None => scratch.add_blob(INPUT, &job.input, host)?,
    }
    discontinuities::remux(&index.remuxed_streams, &scratch, host)?;
    let pts = index.pts();
    let mut header = VideoHeader { format: FORMAT, entry: Vec::new(), width: 0, height: 0, segments: Vec::new() };
    let (mut media, mut media_bytes, mut done) = (Vec::new(), 0, 0);
    for count in segments.iter().map(|count| u64::from(*count)) {
        let meter = Meter::frames(count, 950 * done / frames..950 * (done + count) / frames);
        let (first, count) = ((u64::from(job.first) + done) as usize, count as usize);
        let encoder = SegmentEncoder { job, index: &index, pts: &pts, first, count, meter };
        if is_partial && !encoder.encode_partial(&scratch, host)? {
            scratch.add_blob(INPUT, &job.input, host)?;
            is_partial = false;
        }
        if !is_partial {
            encoder.encode(&scratch, host)?;
        }
        let (segment, EncodedFile { track, media: range }) = encoder.read_encoded(&scratch)?;
        if done == 0 {
            (header.entry, header.width, header.height) = (track.entry, track.width, track.height);
        } else if header.entry != track.entry {
            return Err(Stop::failed("segment-mismatch", "segments were encoded with different codec parameters"));
        }
        header.segments.push(segment);
        media_bytes += range.end - range.start;
        check_size(media_bytes)?;
        let name = format!("segment{first}");
        scratch.rename("coded", &name)?;
        media.push(scratch.parts(name, range));
        done += count as u64;
    }
    let part = put_part(&header, media.into_iter().flatten(), host)?;
    Ok(encoding::encode(&VideoResult { part, frame_count: frames as u32 }))
}

/// Encodes one segment.
struct SegmentEncoder<'a> {
    job: &'a SegmentsTask,
    index: &'a SourceIndex,
    pts: &'a [u64],
    first: usize,
    count: usize,
    meter: Meter,
}

impl SegmentEncoder<'_> {
    /// Tries to encode the segment from a source with holes. Returns whether the frames matched the source index.
    fn encode_partial(&self, scratch: &Scratch, host: &mut dyn Host) -> Result<bool, Stop> {
        match self.run_encoder(self.seek(), scratch, host) {
            Ok(Ok(())) => self.frames_match(scratch),
            // A demuxer that reads a hole can fail in any way, which says nothing about the source.
            Ok(Err(_)) | Err(Stop::Failed { .. }) => Ok(false),
            Err(stop) => Err(stop),
        }
    }

    /// Encodes the segment into the scratch file `coded`.
    ///
    /// Seeking is only an optimization. The decoded frames are always checked against the source index, and on a
    /// mismatch the source is decoded again from the start.
    fn encode(&self, scratch: &Scratch, host: &mut dyn Host) -> Result<(), Stop> {
        let mut failure = None;
        for seek in [self.seek(), None] {
            match self.run_encoder(seek, scratch, host)? {
                Err(error) => failure = Some(error),
                Ok(()) if self.frames_match(scratch)? => return Ok(()),
                Ok(()) => failure = None,
            }
            if seek.is_none() {
                break;
            }
        }
        Err(match failure {
            Some(error) => error.into_stop("encode-failed"),
            None => {
                let detail =
                    format!("the segment starting at frame {} decoded differently than during the probe", self.first);
                Stop::failed("nondeterministic-decode", detail)
            }
        })
    }

    /// Returns the seek position in microseconds from the start, or `None` to decode from the start.
    fn seek(&self) -> Option<i64> {
        let (num, den) = self.index.time_base;
        let ticks = |frame: usize| i128::from(self.index.source_pts(self.pts[frame]));
        let us = |ticks: i128| (ticks * i128::from(num) * 1_000_000 / i128::from(den)) as i64;
        let has_index = !self.index.demuxer.starts_with("mpeg");
        let at = if has_index {
            // Aim halfway between the previous frame and the first one, so that rounding cannot skip it.
            us(ticks(self.first.checked_sub(1)?) + ticks(self.first)) / 2
        } else {
            let keys = &self.index.keyframes;
            let key = keys[..keys.partition_point(|key| *key as usize <= self.first)].last()?;
            us(ticks(*key as usize)).saturating_sub(LEAD_US)
        };
        Some(at.saturating_sub(self.index.start_us)).filter(|at| *at > 0)
    }

    fn run_encoder(
        &self,
        seek: Option<i64>,
        scratch: &Scratch,
        host: &mut dyn Host,
    ) -> Result<Result<(), ToolError>, Stop> {
        let SourceIndex { stream, time_base: (num, den), pix_fmt, .. } = self.index;
        let video = &self.job.video;
        let seek_args = seek.map_or(String::new(), |us| format!("-ss {}", tool::seconds_arg(us)));
        // When not seeking, select the first frame by number, because timestamps may repeat.
        let from = match seek {
            None if self.first > 0 => format!("start_frame={}", self.first),
            _ => format!("start_pts={}", self.index.source_pts(self.pts[self.first])),
        };
        let times = if self.index.is_retimed {
            format!("N*{}", self.index.mean_frame_duration())
        } else {
            "PTS-STARTPTS".into()
        };
        let (pixels, chain) = (video.lossless(), video.filter_chain());
        let split = if pixels { ",split=2[coded][pixels]" } else { "[coded]" };
        // `format` pins the pixel format of the checksummed frames; a bare `scale` converts to the encoder's format.
        let filters = format!(
            "[0:{stream}]trim={from},format={pix_fmt},split=2[decoded][raw];[raw]{chain}scale,setpts={times}{split}"
        );
        let output = format!("-fps_mode passthrough -enc_time_base {num}:{den} -frames:v {}", self.count);
        let quicktime = self.job.container == Container::Mov || video.codec == VideoCodec::Ffv1;
        let mut args = format!(
            "{QUIET_FLAGS} {INPUT_GUARDS} -copyts -noaccurate_seek {seek_args} -i file:{INPUT} \
            -filter_complex_threads 1 -filter_complex {filters} \
            -map [coded] {output} {} -fflags +bitexact -map_metadata -1 -video_track_timescale {den} -f {} coded \
            -map [decoded] {output} -f framemd5 decoded",
            video.encoder(),
            if quicktime { "mov" } else { "mp4" }
        );
        if pixels {
            args += &format!(" -map [pixels] {output} -f framemd5 pixels");
        }
        tool::ffmpeg(&args, scratch, self.meter.clone(), host)
    }

    fn frames_match(&self, scratch: &Scratch) -> Result<bool, Stop> {
        let Some(decoded) = frame_list::read(&scratch.text("decoded")?) else { return Ok(false) };
        let pixels = &self.index.frame_md5s[self.first..][..self.count];
        let pts = &self.pts[self.first..][..self.count];
        let equal = |(line, (pts, md5)): (&frame_list::FrameLine, (&u64, &[u8; 16]))| {
            let in_time = self.index.is_retimed || line.pts == self.index.source_pts(*pts);
            in_time && line.md5 == *md5
        };
        let scale = decoded.time_base == self.index.time_base;
        Ok(scale && decoded.lines.len() == self.count && decoded.lines.iter().zip(pts.iter().zip(pixels)).all(equal))
    }

    fn read_encoded(&self, scratch: &Scratch) -> Result<(EncodedSegment, EncodedFile), Stop> {
        let broken = |what: &str| Stop::failed("encode-failed", format!("the encoded segment {what}"));
        let file = EncodedFile::read("coded", scratch)?.ok_or_else(|| broken("is not a valid MP4 file"))?;
        let track = &file.track;
        if track.sizes.count() != self.count as u64 {
            return Err(broken("does not match the input's frame count"));
        }
        let times = track.times();
        let mut order: Vec<usize> = (0..times.len()).collect();
        order.sort_by_key(|at| times[*at]);
        let num = u64::from(self.index.time_base.0);
        let pts = &self.pts[self.first..][..self.count];
        let elapsed = |at: usize| (times[order[at]] - times[order[0]]) as u64;
        let expected = |at: usize| {
            if self.index.is_retimed { at as u64 * self.index.mean_frame_duration() } else { pts[at] - pts[0] }
        };
        if (0..self.count).any(|at| elapsed(at) != expected(at) * num) {
            return Err(broken("does not match the input's timestamps"));
        }
        let mut samples: Vec<Sample> = (0..self.count as u32)
            .map(|at| Sample { bytes: track.sizes.get(at.into()), display_index: 0, sync: track.is_sync(at) })
            .collect();
        (0..).zip(&order).for_each(|(display_index, at)| samples[*at].display_index = display_index);
        let pixels = if self.job.video.lossless() {
            let pixels = frame_list::read(&scratch.text("pixels")?).ok_or_else(|| broken("has no frame checksums"))?;
            pixels.lines.iter().map(|l| l.md5).collect()
        } else {
            Vec::new()
        };
        let segment = EncodedSegment { samples, frame_md5s: pixels };
        if !segment.is_valid(self.count as u32, self.job.video.lossless()) {
            return Err(broken("does not start with a keyframe"));
        }
        Ok((segment, file))
    }
}

/// Encodes or copies an audio track.
///
/// # Errors
/// Fails with `audio-unreadable` or `no-samples`.
pub fn run_audio(input: &Digest, index: &BlobRef, track: &AudioTrack, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let index = SourceIndex::read(index, host.blobs())?;
    let scratch = tool::scratch_with(input, host)?;
    discontinuities::remux(&index.remuxed_streams, &scratch, host)?;
    let copied = track.audio.codec == AudioCodec::Copy;
    let is_intact = index.warnings.is_empty();
    let cut = format!("atrim=start={}", tool::seconds_arg(origin_us(&index)));
    let edit = if copied {
        origin_args(&index)
    } else {
        // Trim at time 0 and encode as if the track started there, so that the edit list removes exactly the priming
        // samples. Fill gaps with silence to keep audio and video in sync.
        let gaps = if is_intact { "" } else { ",aresample=async=1" };
        let layouts = track.audio.codec.channel_layouts();
        let layouts = layouts.map_or(String::new(), |layouts| format!(",aformat=channel_layouts={layouts}"));
        format!("-af {cut},asetpts=PTS-STARTPTS{gaps}{layouts}")
    };
    let mut args = format!(
        "{QUIET_FLAGS} {} {INPUT_GUARDS} -copyts -i file:{INPUT} -map 0:{} {edit} {} -fflags +bitexact \
        -map_metadata -1 -strict -2 -movie_timescale {FLICKS} -f {} coded",
        if is_intact { "-xerror" } else { "" },
        track.stream,
        track.audio.encoder(),
        if track.as_mov { "mov" } else { "mp4" }
    );
    if !copied {
        args += &format!(" -map 0:{} -af {cut} -c:a pcm_s16le -f framecrc audio_frames", track.stream);
    }
    let duration_us = rescale(index.duration(), index.time_base, 1_000_000);
    tool::ffmpeg(&args, &scratch, Meter::microseconds(duration_us, 0..750), host)?
        .map_err(|c| c.into_stop("audio-unreadable"))?;
    let file = EncodedFile::read("coded", &scratch)?.filter(|file| file.track.sizes.count() > 0);
    let EncodedFile { track: mp4, media } =
        file.ok_or_else(|| Stop::failed("no-samples", format!("audio track {} is empty", track.audio.track)))?;
    check_size(media.end - media.start)?;
    let (samples, md5) = decode_audio("coded", "0:a:0", &scratch, Meter::microseconds(duration_us, 750..950), host)?;
    if samples == 0 {
        return Err(Stop::failed("no-samples", format!("audio track {} is empty", track.audio.track)));
    }
    let scaled = |ticks: u64, from: u32| rescale(ticks, (1, from), mp4.timescale);
    let (empty_edits, edits): (Vec<_>, Vec<_>) = mp4.edits.iter().partition(|edit| edit.1 < 0);
    let media_ticks: u64 = mp4.durations.iter().map(|(n, d)| u64::from(*n) * u64::from(*d)).sum();
    let (duration, priming) = match edits.as_slice() {
        [] => (media_ticks, 0),
        [(duration, time)] => (scaled(*duration, mp4.movie_scale), *time as u64),
        _ => return Err(Stop::failed("audio-unreadable", "edit lists with multiple edits are not supported")),
    };
    let start = if copied {
        scaled(empty_edits.iter().map(|(duration, _)| duration).sum(), mp4.movie_scale)
    } else {
        let head = scratch.head("audio_frames", LIST_HEAD_BYTES);
        let frame_list = head.rsplit_once('\n').and_then(|(lines, _)| frame_list::read(lines)).unwrap_or_default();
        let first = frame_list.lines.first().ok_or_else(|| {
            Stop::failed("no-samples", "the audio track has no samples after the start of the output")
        })?;
        let zero = rescale_signed(index.origin_pts, index.time_base, mp4.timescale);
        rescale_signed(first.pts, frame_list.time_base, mp4.timescale).saturating_sub(zero).max(0) as u64
    };
    let header = AudioHeader {
        format: FORMAT,
        entry: mp4.entry.clone(),
        timescale: mp4.timescale,
        start,
        priming,
        duration,
        durations: mp4.durations.clone(),
        sizes: mp4.sizes.clone(),
    };
    if !header.is_valid() {
        return Err(Stop::failed("audio-unreadable", "audio timestamps are outside the supported range"));
    }
    let part = put_part(&header, scratch.parts("coded".into(), media), host)?;
    let md5 = (track.audio.codec.lossless() && !copied).then_some(md5);
    Ok(encoding::encode(&AudioResult { part, sample_count: samples, md5 }))
}

/// Returns the source time that maps to 0 in the output.
fn origin_us(index: &SourceIndex) -> i64 {
    rescale_signed(index.origin_pts, index.time_base, 1_000_000)
}

/// Returns the arguments that shift copied packets onto the output timeline.
pub fn origin_args(index: &SourceIndex) -> String {
    match origin_us(index) {
        0 => String::new(),
        zero => format!("-output_ts_offset {}", tool::seconds_arg(-zero)),
    }
}

/// Decodes an audio stream from a scratch file. Returns the samples per channel and their MD5 as `pcm_s32le`.
///
/// # Errors
/// Fails with `audio-unreadable` if decoding fails.
pub fn decode_audio(
    file: &str,
    stream: &str,
    scratch: &Scratch,
    meter: Meter,
    host: &mut dyn Host,
) -> Result<(u64, [u8; 16]), Stop> {
    let decoded = format!("-map {stream} -c:a pcm_s32le");
    let args = format!("{QUIET_FLAGS} {INPUT_GUARDS} -i file:{file} {decoded} -f framecrc crc {decoded} -f md5 md5");
    tool::ffmpeg(&args, scratch, meter, host)?.map_err(|c| c.into_stop("audio-unreadable"))?;
    let lines = BufReader::new(scratch.open("crc")?).lines().map_while(Result::ok);
    let frames = lines.filter_map(|line| frame_list::read(&line)?.lines.pop());
    let samples = frames.map(|frame| frame.duration).fold(0, u64::saturating_add);
    let text = scratch.text("md5")?;
    let md5 = text.trim().strip_prefix("MD5=").and_then(forge_event::digest::unhex);
    Ok((samples, md5.ok_or_else(|| Stop::failed("audio-unreadable", "ffmpeg produced no audio checksum"))?))
}
