//! The probe stage: decodes the source and records its frames and defects.
//!
//! The first pass aborts on any error. If it fails, a second pass uses ffmpeg's default error tolerance and reports
//! the errors as warnings.

mod damage;

use super::discontinuities;
use super::ffprobe::{Packet, Source, Stream};
use super::frame_list::{self, AudioSpan, FrameList};
use super::timestamps::{TICKS_MAX, make_monotonic, seconds};
use super::tool::{self, INPUT, INPUT_GUARDS, Meter, QUIET_FLAGS, ToolError};
use crate::runner::{LOG, Scratch};
use forge_adapters::encoding;
use forge_adapters::ffmpeg::defects::{Defect, Warning};
use forge_adapters::ffmpeg::source_index::{AudioStream, FORMAT, FRAMES_MAX, OutputAudio, SourceIndex};
use forge_adapters::ffmpeg::stages::{BlobRef, ProbeOptions, ProbeResult};
use forge_adapters::ffmpeg::subtitles::SUBTITLE_TRACKS_MAX;
use forge_event::Digest;
use forge_kernels::host::{Host, Stop};
use std::collections::BTreeMap;
use std::io::BufReader;

/// Audio that starts up to this many seconds before the first frame is treated as encoder priming and trimmed.
const LEAD_S: f64 = 0.1;
/// Minimum length of a reported audio gap, in seconds.
const GAP_S: f64 = 0.1;
/// MPEG timestamps are 33 bits wide and wrap around.
const CLOCK_WRAPS: i64 = 1 << 33;

/// Probes the source and returns an encoded [`ProbeResult`].
///
/// # Errors
/// Fails if the input cannot be transcoded, or if it has defects and the job is `strict`.
pub fn run(input: &Digest, options: &ProbeOptions, class: &str, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let scratch = tool::scratch_with(input, host)?;
    let source = Source::probe(&scratch, host)?;
    let mut probe = Probe::new(&source, options, &scratch, host)?;
    let decoded = probe.decode(&scratch, host)?;
    let mut index = probe.build_index(&decoded)?;
    if options.pins_class || !index.warnings.is_empty() {
        index.agent_class = class.into();
    }
    if let Some(warning) = index.warnings.first().filter(|_| options.strict) {
        let detail = format!("{}; ffmpeg: {}", warning.message(), probe.first_error);
        return Err(Stop::failed(strict_code(warning.defect), detail));
    }
    let bytes = index.encode();
    if SourceIndex::decode(&bytes).as_ref() != Some(&index) {
        return Err(Stop::failed(
            "unsupported-input",
            "the input's timestamps, formats or stream count exceed the supported limits",
        ));
    }
    let index = BlobRef { digest: host.put(&bytes)?, bytes: bytes.len() as u64 };
    let subtitle_tracks = if options.lists_subtitles { source.subtitle_tracks() } else { Vec::new() };
    if subtitle_tracks.len() > SUBTITLE_TRACKS_MAX {
        let detail = format!(
            "{} subtitle tracks exceed the limit of {SUBTITLE_TRACKS_MAX}; set `subtitle` to `drop`",
            subtitle_tracks.len()
        );
        return Err(Stop::failed("unsupported-input", detail));
    }
    Ok(encoding::encode(&ProbeResult { index, frame_count: decoded.lines.len() as u32, subtitle_tracks }))
}

/// Returns the failure code for a defect in a `strict` job.
fn strict_code(defect: Defect) -> &'static str {
    match defect {
        Defect::TimestampJumps | Defect::DuplicateTimestamps => "non-monotonic-timestamps",
        Defect::FramesLost | Defect::FramesDamaged => "input-damaged",
        Defect::Truncated => "input-truncated",
        Defect::AudioDamaged(_) | Defect::AudioGaps(_) | Defect::AudioDropped(_) => "audio-unreadable",
    }
}

/// An audio track that is a candidate for the output.
struct AudioProbe {
    track: u8,
    language: [u8; 3],
    /// Stream index in the working file, which is the source or its remuxed copy.
    stream: u32,
    /// `None` if nothing can be decoded.
    span: Option<AudioSpan>,
}

/// State of a probe in progress.
struct Probe<'a> {
    source: &'a Source,
    options: &'a ProbeOptions,
    video: &'a Stream,
    time_base: (u32, u32),
    /// Index of the video stream in the working file.
    stream: u32,
    remuxed_streams: Vec<u32>,
    /// Start time of the working file.
    start_us: i64,
    audio: Vec<AudioProbe>,
    packets: Vec<Packet>,
    /// Each defect with its count and the time of its first occurrence, in seconds in the working file.
    defects: Vec<(Defect, u32, f64)>,
    /// Log excerpt from the first pass.
    first_error: String,
}

impl<'a> Probe<'a> {
    /// Selects the streams, and remuxes them if they have timestamp discontinuities.
    fn new(
        source: &'a Source,
        options: &'a ProbeOptions,
        scratch: &Scratch,
        host: &mut dyn Host,
    ) -> Result<Probe<'a>, Stop> {
        let video = source.video().ok_or_else(|| Stop::failed("no-video", "input has no video stream"))?;
        let mut probe = Probe {
            source,
            options,
            video,
            time_base: video.time_base()?,
            stream: video.index,
            remuxed_streams: Vec::new(),
            start_us: source.start_us(),
            audio: Vec::new(),
            packets: Vec::new(),
            defects: Vec::new(),
            first_error: String::new(),
        };
        for (track, audio_stream) in (0..=u8::MAX).zip(source.audio_streams()) {
            let wanted = options.audio_tracks.as_ref().is_none_or(|tracks| tracks.contains(&track));
            if wanted && audio_stream.is_decodable_audio() {
                let (language, stream) = (audio_stream.language(), audio_stream.index);
                probe.audio.push(AudioProbe { track, language, stream, span: None });
            } else if wanted {
                probe.defects.push((Defect::AudioDropped(track), 1, 0.0));
            }
        }
        if let Some(tracks) = &options.audio_tracks {
            // Output tracks follow the order in the spec.
            probe.audio.sort_by_key(|audio| tracks.iter().position(|track| *track == audio.track));
        }
        let may_jump = discontinuities::can_jump(source.demuxer());
        let selected = if may_jump { String::new() } else { video.index.to_string() };
        probe.packets = source.packets(&selected, scratch, host)?;
        if may_jump {
            let streams: Vec<u32> =
                [video.index].into_iter().chain(probe.audio.iter().map(|audio| audio.stream)).collect();
            let jumps = |stream: &u32| {
                let stream = source.streams.iter().find(|s| s.index == *stream)?;
                let time_base = stream.time_base().ok()?;
                let packets = probe.packets.iter().filter(|p| p.stream == stream.index);
                let times = |p: &Packet| Some((seconds(p.dts?, time_base), seconds(p.pts, time_base)));
                Some(discontinuities::find_jumps(packets.filter_map(times)))
            };
            let worst =
                streams.iter().filter_map(jumps).max_by_key(|(count, _)| *count).filter(|(count, _)| *count > 0);
            if let Some((count, first)) = worst {
                probe.defects.push((Defect::TimestampJumps, count, first));
                probe.remux(streams, scratch, host)?;
            }
        }
        Ok(probe)
    }

    /// Replaces the source with a remuxed copy of `streams`.
    fn remux(&mut self, streams: Vec<u32>, scratch: &Scratch, host: &mut dyn Host) -> Result<(), Stop> {
        discontinuities::remux(&streams, scratch, host)?;
        self.remuxed_streams = streams;
        let remuxed = Source::probe(scratch, host)?;
        let video = remuxed.streams.first();
        self.time_base = video
            .ok_or_else(|| Stop::failed("input-unreadable", "remuxing the input produced no streams"))?
            .time_base()?;
        self.stream = 0;
        self.start_us = remuxed.start_us();
        (1..).zip(&mut self.audio).for_each(|(stream, audio)| audio.stream = stream);
        self.packets = remuxed.packets("0", scratch, host)?;
        Ok(())
    }

    /// Decodes the video and audio streams and returns the video frame list.
    fn decode(&mut self, scratch: &Scratch, host: &mut dyn Host) -> Result<FrameList, Stop> {
        let frames = self.packets.iter().filter(|packet| packet.stream == self.stream).count() as u64;
        let is_intact = loop {
            let args = format!("{QUIET_FLAGS} -xerror {}", self.decode_args());
            match tool::ffmpeg(&args, scratch, Meter::frames(frames, 0..950), host)? {
                Ok(()) => {
                    let error = tool::summarize_log(scratch);
                    // If a transport stream starts mid-GOP, ffmpeg logs errors but still succeeds.
                    if error.is_empty() || !discontinuities::can_jump(self.source.demuxer()) {
                        break true;
                    }
                    self.first_error = error;
                }
                Err(ToolError(error)) => self.first_error = error,
            }
            let args = format!("-nostdin -hide_banner -y -v repeat+warning {}", self.decode_args());
            match tool::ffmpeg(&args, scratch, Meter::frames(frames, 0..950), host)? {
                Ok(()) => break false,
                Err(_) if self.drop_undecodable_audio() => {}
                Err(ToolError(error)) => {
                    let code = match () {
                        () if is_truncated(&self.first_error) => "input-truncated",
                        () if error.contains("Cannot determine format of input stream") => "no-frames",
                        () => "input-damaged",
                    };
                    return Err(Stop::failed(code, self.first_error.clone()));
                }
            }
        };
        let unreadable = || Stop::failed("input-unreadable", "failed to parse ffmpeg's frame list");
        let decoded = frame_list::read(&scratch.text("decoded")?).ok_or_else(unreadable)?;
        let log = if is_intact { tool::summarize_log(scratch) } else { scratch.text(LOG)? };
        let is_truncated = is_truncated(&log);
        if decoded.lines.is_empty() {
            let code = if is_truncated { "input-truncated" } else { "no-frames" };
            return Err(Stop::failed(code, format!("input has no decodable frames; {}", self.first_error)));
        }
        self.check(&decoded)?;
        for audio in &mut self.audio {
            audio.span =
                frame_list::span(BufReader::new(scratch.open(&format!("audio_frames{}", audio.track))?), GAP_S);
        }
        if is_truncated {
            let last = decoded.lines[decoded.lines.len() - 1];
            self.defects.push((Defect::Truncated, 1, seconds(last.pts, self.time_base)));
            self.first_error = if is_intact { log.clone() } else { self.first_error.clone() };
        }
        if !is_intact {
            let damaged = self.damaged_positions(&log, scratch, host)?;
            self.record_damage(&decoded, &damaged);
        }
        if self.options.audio_tracks.is_none() {
            let silent = self.audio.extract_if(.., |audio| audio.span.is_none());
            self.defects.extend(silent.map(|audio| (Defect::AudioDropped(audio.track), 1, 0.0)));
        }
        Ok(decoded)
    }

    /// Drops one undecodable audio track unless the spec lists the tracks. Returns whether it dropped one.
    fn drop_undecodable_audio(&mut self) -> bool {
        let is_undecodable =
            |audio: &AudioProbe| self.first_error.contains(&format!("not found for input stream #0:{}", audio.stream));
        let position = self.audio.iter().position(is_undecodable).filter(|_| self.options.audio_tracks.is_none());
        let dropped = position.map(|position| self.audio.remove(position));
        self.defects.extend(dropped.as_ref().map(|audio| (Defect::AudioDropped(audio.track), 1, 0.0)));
        dropped.is_some()
    }

    fn decode_args(&self) -> String {
        let (num, den) = self.time_base;
        // `-autoscale 0` stops ffmpeg from hiding resolution changes by scaling to the first frame's size.
        let mut args = format!(
            "{INPUT_GUARDS} -copyts -i file:{INPUT} -map 0:{} -autoscale 0 -fps_mode passthrough \
            -enc_time_base {num}:{den} -f framemd5 decoded",
            self.stream
        );
        for AudioProbe { track, stream, .. } in &self.audio {
            args += &format!(" -map 0:{stream} -c:a pcm_s16le -f framecrc audio_frames{track}");
        }
        args
    }

    fn check(&self, decoded: &FrameList) -> Result<(), Stop> {
        if decoded.lines.len() > FRAMES_MAX {
            return Err(Stop::failed("too-many-frames", format!("input exceeds the limit of {FRAMES_MAX} frames")));
        }
        if decoded.lines.iter().any(|line| !(-TICKS_MAX..=TICKS_MAX).contains(&line.pts)) {
            return Err(Stop::failed("time-out-of-range", format!("a timestamp exceeds {TICKS_MAX} ticks")));
        }
        if decoded.time_base != self.time_base {
            return Err(Stop::failed("input-unreadable", "the decoded time base does not match the stream's"));
        }
        if decoded.lines.iter().any(|l| l.bytes != decoded.lines[0].bytes) {
            return Err(Stop::failed("resolution-changes", "the frame size changes mid-stream"));
        }
        Ok(())
    }

    /// Builds the source index, with timestamps on the output timeline.
    fn build_index(&mut self, decoded: &FrameList) -> Result<SourceIndex, Stop> {
        let packets: BTreeMap<i64, &Packet> =
            self.packets.iter().filter(|p| p.stream == self.stream).map(|p| (p.pts, p)).collect();
        let mut times: Vec<i64> = decoded.lines.iter().map(|line| line.pts).collect();
        let keyframes =
            (0..).zip(&times).filter(|(_, pts)| packets.get(pts).is_some_and(|p| p.is_key)).map(|(at, _)| at);
        let keyframes: Vec<u32> = keyframes.collect();
        let has_index = self.remuxed_streams.is_empty()
            && ["mov", "matroska"].iter().any(|name| self.source.demuxer().starts_with(name));
        let offsets: Option<Vec<u64>> = keyframes.iter().map(|key| packets[&times[*key as usize]].offset).collect();
        let keyframe_offsets = offsets.filter(|offsets| has_index && offsets.is_sorted()).unwrap_or_default();
        let moved = make_monotonic(&mut times);
        if let Some(first) = moved.first() {
            self.defects.push((
                Defect::DuplicateTimestamps,
                moved.len() as u32,
                seconds(times[*first], self.time_base),
            ));
        }
        let origin = self.output_origin(times[0]);
        // If the audio starts well before the video, hold the first frame from time 0, as ffmpeg does.
        let is_held = !self.options.keep_offset && origin != 0 && origin < times[0];
        if is_held {
            times[0] = origin;
        }
        let first_pts = u64::try_from(times[0] - origin).map_err(|_| {
            let detail = format!("the first frame has negative PTS {}; turn off `keep_offset`", times[0]);
            Stop::failed("negative-pts", detail)
        })?;
        let pts_deltas: Vec<u64> = times.windows(2).map(|pair| (pair[1] - pair[0]) as u64).collect();
        let last = decoded.lines[decoded.lines.len() - 1];
        let packet_duration = packets.get(&last.pts).map(|p| p.duration).filter(|d| *d > 0);
        let stream = |track: usize, audio_stream: &Stream| {
            let read = self.audio.iter().find(|audio| usize::from(audio.track) == track);
            read.map_or(audio_stream.index, |audio| audio.stream)
        };
        let audio_stream =
            |(track, s): (usize, &Stream)| AudioStream { stream: stream(track, s), codec: s.codec_name.clone() };
        let origin_us = (seconds(origin, self.time_base) * 1e6).round() as i64;
        // A remuxed copy starts at 0.
        let source_us = if self.remuxed_streams.is_empty() { 0 } else { self.source.start_us() };
        Ok(SourceIndex {
            format: FORMAT,
            agent_class: String::new(),
            demuxer: if self.remuxed_streams.is_empty() { self.source.demuxer().into() } else { "nut".into() },
            stream: self.stream,
            time_base: self.time_base,
            width: self.video.width,
            height: self.video.height,
            pix_fmt: self.video.pix_fmt.clone(),
            first_pts,
            last_duration: packet_duration.or(pts_deltas.last().copied()).unwrap_or(last.duration).max(1),
            pts_deltas,
            frame_md5s: decoded.lines.iter().map(|l| l.md5).collect(),
            keyframes,
            keyframe_offsets,
            start_us: self.start_us,
            audio_tracks: self.source.audio_streams().enumerate().map(audio_stream).collect(),
            origin_pts: origin,
            remuxed_streams: self.remuxed_streams.clone(),
            is_retimed: is_held || !moved.is_empty(),
            output_audio: self.audio.iter().map(|a| OutputAudio { track: a.track, language: a.language }).collect(),
            tags: self.source.tags(source_us.saturating_add(origin_us)),
            warnings: self.warnings(origin),
        })
    }

    /// Returns the timestamp in the working file that maps to 0 in the output.
    fn output_origin(&self, first: i64) -> i64 {
        let ticks = |seconds: f64| {
            let (num, den) = self.time_base;
            ((seconds * f64::from(den) / f64::from(num)).floor() as i64).clamp(-TICKS_MAX, TICKS_MAX)
        };
        if self.options.keep_offset {
            return match () {
                () if !self.remuxed_streams.is_empty() => -ticks(self.source.start_us() as f64 / 1e6).max(0),
                () if first < 0 && discontinuities::can_jump(self.source.demuxer()) => -CLOCK_WRAPS,
                () => 0,
            };
        }
        let starts = self.audio.iter().filter_map(|audio| audio.span).map(|span| ticks(span.start));
        let earliest = starts.chain([first]).min().unwrap_or(first);
        // A source that starts at 0 is not shifted.
        if earliest != 0 && first - earliest < ticks(LEAD_S) { first } else { earliest }
    }

    fn warnings(&self, origin: i64) -> Vec<Warning> {
        let origin = seconds(origin, self.time_base);
        let first_ms = |first: f64| ((first - origin).max(0.0) * 1000.0).round() as u64;
        let warning = |(defect, count, first): &(Defect, u32, f64)| {
            // Discontinuities are already relative to the start of the file.
            let first_ms = if *defect == Defect::TimestampJumps { (first * 1000.0) as u64 } else { first_ms(*first) };
            Warning { defect: *defect, count: *count, first_ms }
        };
        self.defects.iter().map(warning).collect()
    }
}

/// Whether ffmpeg reported a truncated file.
fn is_truncated(error: &str) -> bool {
    ["partial file", "ended prematurely", "Truncat"].iter().any(|sign| error.contains(sign))
}
