//! The first stage of a transcode (the probe). It lists the source's packets, runs a short trial encode to find
//! problems early, and splits the video into segments that can be encoded in parallel. It transcodes a very short
//! video completely instead; see [`clip`].

use super::clip;
use super::cuts::{self, segment_durations_us};
use super::encode::{Encoder, SEGMENT, SourceVideo};
use super::ffprobe::{Frame, Media, Stream, ratio};
use super::findings::{Findings, located};
use super::index::Index;
use super::installed::Build;
use super::losses;
use super::mux::{Muxer, OUTPUT, video_position};
use super::packets::{JUMP_US, Listing, Occurrences, Packet};
use super::tool::{self, INPUT, Meter};
use super::tracks::{self, Wanted};
use super::video::Properties;
use crate::attempt::AgentHost;
use crate::runner::Scratch;
use forge_adapters::ffmpeg::codec::Word;
use forge_adapters::ffmpeg::outline::{FrameFormat, Outline, TIME_US_MAX, TIMESCALE_MAX, Track};
use forge_adapters::ffmpeg::spec::Spec;
use forge_adapters::ffmpeg::stages::{ProbeReport, ProbeResult};
use forge_event::{Digest, FailureCode};
use forge_kernels::host::Stop;
use forge_spec::encoding;

/// The fewest ticks per second in the timestamps of an MP4 or MOV output. ffmpeg uses the same minimum.
const TIMESCALE_MIN: u32 = 10_000;
/// If decoding the start of a video yields no frame, because it is damaged, the agent tries again with this many more
/// packets.
const DAMAGED_START_PACKETS: usize = 600;
/// How many packets ffprobe decodes while it describes a file. They usually include the first frame of the video.
const START_PACKETS: usize = 8;
/// In a source of at most `SMALL_SOURCE_BYTES`, ffprobe decodes this many packets instead. If there are no more, they
/// need not be listed by another run.
const SMALL_SOURCE_PACKETS: usize = 256;
const SMALL_SOURCE_BYTES: u64 = 2 << 20;
/// How many packets of the trial's output are inspected.
const TRIAL_PACKETS: usize = 256;

/// How ffmpeg reports a codec that its build or the container lacks.
const UNSUPPORTED: [&str; 4] =
    ["not currently supported in container", "only supported in", "Unknown encoder", "Unknown decoder"];

/// Probes the source and returns an encoded [`ProbeReport`].
///
/// # Errors
/// Fails if ffmpeg rejects the source or the spec, or if the source has a defect that the job does not tolerate.
pub fn run(spec: &Spec, build: &Build, host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
    let scratch = Scratch::for_shard(host)?;
    let mut findings = Findings::new(spec);
    scratch.add_blob(INPUT, &spec.input, host)?;
    host.progress(200, 1000)?;
    let mut source = Source::read(&build.demuxers, &scratch, host)?;
    let start_us = source.media.start_us();
    let Listing { is_truncated, has_corrupt_packets, .. } = source.listing;

    // Fail early if the source has no video stream.
    source.video()?;
    tracks::retain_usable(&mut source.media.streams, spec, &source.listing, &mut findings)?;
    let remuxed = source.remove_discontinuities(&build.demuxers, &mut findings, &scratch, host)?;
    report_damage(is_truncated, has_corrupt_packets, &mut findings)?;
    host.progress(600, 1000)?;

    let stream = source.video()?;
    let demuxer = source.media.demuxer();
    let packets = &source.listing.of(stream).video;
    let index = Index::new(packets, stream, demuxer);
    let times = index.times();
    let frame = first_frame(&index, stream, &source.media, &scratch, host)?;
    let (Some(&first), Some(&last), Some(frame)) = (times.first(), times.last(), frame) else {
        return Err(Stop::failed(FailureCode::NoFrames, format!("no frame of {} can be decoded", stream.label())));
    };
    let origin_us = match (spec.keep_offset, remuxed) {
        (false, _) => source.media.start_us(),
        (true, None) => 0,
        (true, Some(_)) => source.media.start_us() - start_us.max(0),
    };
    let origin_us = adjusted_origin_us(origin_us, &source.media, &index, first, last)?;
    check_duplicates(&index, &times, &mut findings)?;
    let is_last = |packet: &&Packet| packet.pts == Some(last) && packet.duration > 0 && index.has_pts;
    let last_duration_us = packets.iter().rfind(is_last).map(|packet| index.us(packet.duration).unsigned_abs());
    let span_us = index.us(last - first).unsigned_abs();
    let last_frame_us = match last_duration_us {
        Some(duration_us) if spec.video.frames_per_frame() == 1 => {
            Some((index.us(last).abs_diff(origin_us), duration_us))
        }
        _ => None,
    };

    let wanted = tracks::wanted(&source.media.streams, stream, spec, &source.listing, &mut findings)?;
    let mut outline = Outline {
        agent_class: build.class.clone(),
        demuxer: Word::or_unknown(demuxer),
        origin_us,
        timescale: timescale(spec, &index),
        source: format_of(&frame),
        output: format_of(&frame),
        duration_us: (span_us + last_duration_us.unwrap_or(span_us / (times.len() as u64 - 1).max(1))).max(1),
        last_frame_us,
        packet_count: source.listing.streams.values().map(|packets| packets.count).sum(),
        segments: Vec::new(),
        segment_us: Vec::new(),
        preroll_frames: 0,
        tracks: wanted.iter().map(Wanted::preferred).collect(),
        warnings: Vec::new(),
    };
    let has_fields = frame.interlaced_frame == 1 || !["", "unknown", "progressive"].contains(&&*stream.field_order);
    let has_packet_pairs = matches!((&*stream.codec_name, has_fields), ("h264", true) | ("vp8" | "mpeg4", _));
    let mut video = SourceVideo { index, properties: Properties::of(stream, &frame), has_packet_pairs };

    let clip_output = clip::transcode(spec, &outline, &video, &mut findings, &scratch, host)?;
    let is_transcoded = clip_output.is_some();
    let output = match clip_output {
        Some(output) => output,
        None => {
            outline.output = encode_trial(spec, &outline, &video, &frame, &mut findings, &scratch, host)?;
            let start_us = source.media.start_us();
            let (tracks, output) = mux_trial(spec, &outline, &wanted, start_us, &mut findings, &scratch, host)?;
            outline.tracks = tracks;
            output
        }
    };
    tracks::report_copies(&wanted, &outline.tracks, &mut findings);
    let position = video_position(&outline.tracks);
    let (Some(output_stream), Some(output_frame)) = (output.streams.get(position), output.first_frame(position as u16))
    else {
        return Err(Stop::failed(
            FailureCode::EncodeFailed,
            "a short test encode with the job's settings produced no decodable frame",
        ));
    };
    losses::of_video((stream, &frame), (output_stream, output_frame), spec, &mut findings)?;
    losses::of_tracks(&outline.tracks, &output, spec, &mut findings);
    let aspect = ratio(&output_stream.sample_aspect_ratio).unwrap_or((0, 1));
    video.properties.geometry = Some(((output_frame.width, output_frame.height), aspect));
    video.properties.output_pix_fmt = Some(Word::or_unknown(&output_frame.pix_fmt));
    outline.output = format_of(output_frame);
    let output_packets = output.packets_of(position as u16);
    outline.segments = if is_transcoded {
        vec![times.len() as u32]
    } else {
        cuts::segments(spec, &outline, &video.index, packets, &output_packets, &mut findings)
    };
    outline.segment_us = segment_durations_us(&outline, &video.index, &times);
    outline.preroll_frames = video.index.preroll_frames(&outline.segments);
    outline.warnings = findings.into_warnings();
    if !outline.is_valid() {
        return Err(Stop::failed(
            FailureCode::UnsupportedInput,
            "the video's frame size, duration or packet count exceeds its limit",
        ));
    }
    host.progress(900, 1000)?;
    let clip = if is_transcoded { Some(clip::upload(&output_packets, &scratch, host)?) } else { None };
    let outline = host.put(&encoding::encode(&outline))?;
    let index = host.put(&encoding::encode(&video))?;
    Ok(encoding::encode(&ProbeReport { probed: ProbeResult { outline, index, remuxed }, clip }))
}

/// The streams and packets of [`INPUT`].
struct Source {
    media: Media,
    listing: Listing,
}

impl Source {
    /// Probes the streams of the input file, and lists their packets.
    fn read(demuxers: &str, scratch: &Scratch, host: &mut dyn AgentHost) -> Result<Source, Stop> {
        let packets_max =
            if scratch.bytes(INPUT)? <= SMALL_SOURCE_BYTES { SMALL_SOURCE_PACKETS } else { START_PACKETS };
        let media = match Media::probe((INPUT, demuxers), packets_max, "", scratch, host)? {
            Ok(media) => media,
            Err(error) if error.0.contains("not on whitelist") => {
                return Err(Stop::failed(
                    FailureCode::InputIsAPlaylist,
                    "the input's format references other files or URLs, as a playlist does; upload a self-contained \
                     video file",
                ));
            }
            Err(error) => return Err(error.into_stop(FailureCode::InputUnreadable)),
        };
        let listing = Listing::read(&media, scratch, host)?;
        Ok(Source { media, listing })
    }

    /// Returns the video stream to transcode, which is the first one that has several packets. Streams with a single
    /// packet are chosen only if there is no other, because they may be cover art that remuxing has turned into a
    /// stream.
    fn video(&self) -> Result<&Stream, Stop> {
        let videos = self.media.streams.iter().filter(|stream| stream.is_video());
        // Streams with several packets rank 0, those with one rank 1, and empty ones rank 2.
        let video = videos.min_by_key(|stream| 2 - self.listing.of(stream).count.min(2));
        video.ok_or_else(|| Stop::failed(FailureCode::NoVideo, "input has no decodable video stream"))
    }

    /// If the source is an MPEG-TS or MPEG-PS file with timestamp discontinuities, replaces it with a copy whose
    /// timestamps are continuous, and uploads the copy. Returns the copy's digest, or `None` if the source was left as
    /// it is.
    ///
    /// Discontinuities are common in broadcasts and joined recordings. ffmpeg removes them from MPEG-TS and MPEG-PS by
    /// shifting all later packets, which works only when it reads from the start.
    fn remove_discontinuities(
        &mut self,
        demuxers: &str,
        findings: &mut Findings<'_>,
        scratch: &Scratch,
        host: &mut dyn AgentHost,
    ) -> Result<Option<Digest>, Stop> {
        let is_video_or_audio = |stream: &&Stream| stream.is_video() || stream.codec_type == "audio";
        let jumps = self.media.streams.iter().filter(is_video_or_audio).map(|stream| self.listing.of(stream).jumps);
        let jumps = jumps.max_by_key(|jumps| jumps.count).unwrap_or_default();
        if jumps.count == 0 || !["mpegts", "mpeg"].contains(&self.media.demuxer()) {
            return Ok(None);
        }
        let problem = format!("the source has {}", located(jumps, "timestamp jump"));
        findings.defect(FailureCode::NonMonotonicTimestamps, &problem, "the output is continuous")?;
        let is_kept = |stream: &&Stream| {
            self.listing.of(stream).count > 0 && (is_video_or_audio(stream) || stream.codec_type == "subtitle")
        };
        let (kept, dropped): (Vec<&Stream>, Vec<&Stream>) = self.media.streams.iter().partition(is_kept);
        for stream in dropped {
            findings.warn(format!("dropped {} while removing timestamp jumps", stream.label()));
        }
        let args = format!(
            "-v error -fflags +genpts {} {} -c copy -bsf setts=dts=DTS:pts=if(gt(abs(PTS-DTS)*TB\\,{})\\,DTS\\,PTS) \
            -fflags +bitexact -f nut copy",
            tool::input(INPUT, self.media.demuxer()),
            kept.iter().map(|stream| format!("-map 0:{}", stream.index)).collect::<Vec<_>>().join(" "),
            JUMP_US / 1_000_000
        );
        let meter = Meter::frames(self.listing.of(self.video()?).count, 300..500);
        tool::ffmpeg(&args, scratch, meter, host)?.map_err(|error| error.into_stop(FailureCode::UnsupportedInput))?;
        scratch.rename("copy", INPUT)?;
        let mut copy = Source::read(demuxers, scratch, host)?;
        for (stream, original) in copy.media.streams.iter_mut().zip(kept) {
            stream.number = original.number;
        }
        *self = copy;
        Ok(Some(tool::upload(INPUT, scratch, host)?.digest))
    }
}

/// Records a truncated or corrupt source as a defect.
fn report_damage(is_truncated: bool, has_corrupt_packets: bool, findings: &mut Findings<'_>) -> Result<(), Stop> {
    if is_truncated {
        findings.defect(
            FailureCode::InputTruncated,
            "the source is truncated",
            "the output ends with its last packet",
        )?;
    } else if has_corrupt_packets {
        findings.defect(
            FailureCode::InputDamaged,
            "the source has corrupt packets",
            "video and audio may have glitches",
        )?;
    }
    Ok(())
}

/// Adjusts `origin_us`, the source time that becomes 0 in the output, to what ffmpeg and containers can handle.
///
/// `first` and `last` are the times of the first and the last frame, in ticks.
fn adjusted_origin_us(origin_us: i64, media: &Media, index: &Index, first: i64, last: i64) -> Result<i64, Stop> {
    // Containers cannot store frames at negative times, so the origin must not be later than the first frame.
    let origin_us = if index.has_pts { origin_us.min(index.us(first)) } else { origin_us };
    // In these formats, ffmpeg 5 replaces an offset that equals the file's start time with the start time of the streams
    // that it reads, which would shift the tracks against each other. A microsecond less is still the same tick.
    let is_replaced = origin_us == media.start_us() && ["mpegts", "mpeg", "ogg"].contains(&media.demuxer());
    let origin_us = if is_replaced { origin_us - 1 } else { origin_us };
    if [origin_us, index.us(first), index.us(last)].iter().any(|us| us.unsigned_abs() > TIME_US_MAX / 2) {
        return Err(Stop::failed(
            FailureCode::TimeOutOfRange,
            format!("a timestamp exceeds {} µs, which is the limit for an input video", TIME_US_MAX / 2),
        ));
    }
    Ok(origin_us)
}

/// Encodes the first frames of the video as a trial, to check that ffmpeg accepts the job's settings. Returns the
/// provisional format of the output's frames, which [`mux_trial`] needs. `frame` is the source's first frame.
fn encode_trial(
    spec: &Spec,
    outline: &Outline,
    video: &SourceVideo,
    frame: &Frame,
    findings: &mut Findings<'_>,
    scratch: &Scratch,
    host: &mut dyn AgentHost,
) -> Result<FrameFormat, Stop> {
    Encoder::new(spec, outline, video).trial(scratch, host)?.map_err(|error| {
        let is_unsupported = UNSUPPORTED.iter().any(|message| error.0.contains(message));
        error.into_stop(if is_unsupported { FailureCode::UnsupportedCodec } else { FailureCode::EncodeFailed })
    })?;
    if let Some(warning) = losses::exceeded_level(spec, scratch)? {
        findings.warn(warning);
    }
    if !losses::has_alpha(&frame.pix_fmt) {
        return Ok(format_of(frame));
    }
    // The source has an alpha channel, which some encoders drop. The muxer needs to know whether it is still there, so
    // take the format from the encoded trial segment.
    let encoded = Media::probe((SEGMENT, tool::OUTPUT_DEMUXERS), START_PACKETS, "", scratch, host)?;
    Ok(format_of(encoded.unwrap_or_default().first_frame(0).unwrap_or(frame)))
}

/// Returns a stream's first frame, from the `report` on the source if that reaches far enough. Otherwise it decodes the
/// start of the stream. If the usual number of packets yields no frame, it tries again with more.
fn first_frame(
    index: &Index,
    stream: &Stream,
    report: &Media,
    scratch: &Scratch,
    host: &mut dyn AgentHost,
) -> Result<Option<Frame>, Stop> {
    let reaches_frame =
        report.has_all_packets || report.packets_of(stream.index).len() >= index.packets_to_first_frame();
    if reaches_frame && let Some(frame) = report.first_frame(stream.index) {
        return Ok(Some(frame.clone()));
    }
    let selection = format!("-select_streams {}", stream.index);
    for packets in [0, DAMAGED_START_PACKETS].map(|more| index.packets_to_first_frame() + more) {
        let media = Media::probe((INPUT, report.demuxer()), packets, &selection, scratch, host)?;
        if let Some(frame) = media.map_err(|error| error.into_stop(FailureCode::NoFrames))?.first_frame(stream.index) {
            return Ok(Some(frame.clone()));
        }
    }
    Ok(None)
}

fn format_of(frame: &Frame) -> FrameFormat {
    FrameFormat { width: frame.width, height: frame.height, pix_fmt: Word::or_unknown(&frame.pix_fmt) }
}

/// Records frames with equal timestamps as a defect. `times` is sorted.
fn check_duplicates(index: &Index, times: &[i64], findings: &mut Findings<'_>) -> Result<(), Stop> {
    let mut duplicates = Occurrences::default();
    for pair in times.windows(2) {
        if pair[0] == pair[1] {
            duplicates.add(index.us(pair[0] - times[0]));
        }
    }
    if duplicates.count == 0 {
        return Ok(());
    }
    let problem = format!("the video has {}", located(duplicates, "duplicate timestamp"));
    findings.defect(FailureCode::NonMonotonicTimestamps, &problem, "those frames were delayed by one tick")
}

/// Returns the ticks per second of the output: a multiple of the source's, where the container allows it.
fn timescale(spec: &Spec, index: &Index) -> u32 {
    if spec.container.is_matroska() {
        return 1000;
    }
    let (_, source_timescale) = index.time_base;
    let mut timescale = source_timescale.max(1);

    // If each field becomes a frame, the output needs twice as many ticks.
    if timescale <= TIMESCALE_MAX / 2 {
        timescale *= spec.video.frames_per_frame();
    }
    while timescale < TIMESCALE_MIN {
        timescale *= 2;
    }
    timescale.min(TIMESCALE_MAX)
}

/// Writes a short test output from the trial encode and the first second of the other tracks, to find out which tracks
/// the container accepts. Returns those tracks, and ffprobe's report on the test output.
fn mux_trial(
    spec: &Spec,
    outline: &Outline,
    wanted: &[Wanted<'_>],
    origin_us: i64,
    findings: &mut Findings<'_>,
    scratch: &Scratch,
    host: &mut dyn AgentHost,
) -> Result<(Vec<Track>, Media), Stop> {
    let mut try_mux = |tracks: &[Track]| {
        let muxer = Muxer { container: spec.container, outline, tracks, origin_us };
        muxer.join(&[(SEGMENT.into(), 0)], "-t 1", Meter::NONE, scratch, host)
    };
    let tracks = tracks::negotiate(wanted, spec, &mut try_mux, findings)?;
    let output = Media::probe((OUTPUT, tool::OUTPUT_DEMUXERS), TRIAL_PACKETS, "", scratch, host)?;
    Ok((tracks, output.map_err(|error| error.into_stop(FailureCode::MuxFailed))?))
}
