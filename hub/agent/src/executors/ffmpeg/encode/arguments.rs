//! Builds the arguments with which ffmpeg decodes, filters and encodes the video.

use super::super::mux::VideoInput;
use super::super::rate::Rate;
use super::super::timestamps::{MICROSECONDS, rescale, seconds};
use super::super::tool::{self, INPUT};
use super::{Encoder, SEGMENT, SourceVideo};
use crate::attempt::AgentHost;
use forge_adapters::ffmpeg::outline::Role;
use forge_adapters::ffmpeg::spec::Deinterlace;
use std::ops::Range;

impl Encoder<'_> {
    /// Returns the first frame that a segment's filters need. The deinterlacer looks at a frame's neighbours.
    pub(super) fn first_filtered(&self, frames: &Range<usize>) -> usize {
        frames.start.saturating_sub(if self.spec.video.deinterlace == Deinterlace::Off { 0 } else { 2 })
    }

    /// Returns the arguments with which ffmpeg encodes the whole video as the stream at `position` in the job's output.
    pub fn whole_video(&self, position: usize, host: &dyn AgentHost) -> VideoInput {
        let encoding = self.encoding(&(0..self.times.len()), Rate::of(&self.spec.video, self.outline), host);
        let words: Vec<&str> = encoding.split_whitespace().collect();
        let mut stream = format!("-map 0:{}", self.stream());
        // Apply each option to this stream only, so that it affects neither the audio nor any copied video.
        for (name, value) in words.iter().step_by(2).zip(words.iter().skip(1).step_by(2)) {
            let name = name.trim_end_matches(":v");
            stream += &format!(" {name}:{position} {value}");
        }
        // x264 reports an exceeded level only as a warning, as ffmpeg does a corrupt frame.
        VideoInput { verbosity: "warning", input: self.input(None), stream }
    }

    /// Returns the index of the video among the source's streams.
    fn stream(&self) -> u16 {
        self.outline.tracks.iter().find(|track| matches!(track.role, Role::Video(_))).map_or(0, |track| track.stream)
    }

    /// Returns the arguments with which ffmpeg encodes `frames` into the segment file.
    pub(super) fn command(
        &self,
        frames: &Range<usize>,
        seek_us: Option<i64>,
        rate: Rate<'_>,
        options: &str,
        host: &dyn AgentHost,
    ) -> String {
        format!(
            "-copyts -max_error_rate 1 {} {options} {}",
            self.input(seek_us),
            self.output(frames, rate, SEGMENT, host)
        )
    }

    /// Returns the arguments that add an output, in which ffmpeg encodes `frames` into the scratch file `file`.
    pub(super) fn output(&self, frames: &Range<usize>, rate: Rate<'_>, file: &str, host: &dyn AgentHost) -> String {
        let timescale = self.outline.timescale;
        let start_us = rescale(self.output_time(frames.start), (1, timescale), MICROSECONDS);
        format!(
            "-map 0:{} -map_metadata -1 -map_chapters -1 -output_ts_offset {} {} {}",
            self.stream(),
            seconds(-start_us),
            self.encoding(frames, rate, host),
            tool::listed_output(file, self.spec.container, timescale),
        )
    }

    /// Returns the arguments with which ffmpeg opens the source, and starts to decode it at `seek_us`.
    pub(super) fn input(&self, seek_us: Option<i64>) -> String {
        let seek =
            seek_us.map_or(String::new(), |us| format!("-noaccurate_seek -seek_timestamp 1 -ss {}", seconds(us)));
        let stream = self.stream();
        let decoder =
            self.source.properties.decoder.as_ref().map_or(String::new(), |name| format!("-c:{stream} {name}"));
        let source = tool::input(INPUT, self.outline.demuxer.as_str());
        format!("-itsoffset {} {seek} {decoder} {source}", seconds(-self.outline.origin_us))
    }

    /// Returns the options with which ffmpeg filters and encodes `frames`. Each is a name and one value.
    fn encoding(&self, frames: &Range<usize>, rate: Rate<'_>, host: &dyn AgentHost) -> String {
        let timescale = self.outline.timescale;
        let spec = self.spec;
        let SourceVideo { index, properties, .. } = self.source;
        // Builds the filter that keeps only `frames`. It has no lower bound at the start of the video and no upper
        // bound at its end, so that no frame falls outside all segments.
        let trim = |frames: Range<usize>, time_factor: i64| {
            let bound = |name, frame| format!("{name}={}", self.filter_time(frame).saturating_mul(time_factor));
            let mut bounds = Vec::new();
            if frames.start > 0 {
                bounds.push(bound("start_pts", frames.start));
            }
            if frames.end < self.times.len() {
                bounds.push(bound("end_pts", frames.end));
            }
            if bounds.is_empty() { "null".into() } else { format!("trim={}", bounds.join(":")) }
        };
        let mut chain = match spec.video.deinterlace {
            Deinterlace::Off => vec![trim(frames.clone(), 1), properties.conform()],
            mode => {
                let mode = if mode == Deinterlace::Frame { "frame" } else { "field" };
                let (num, den) = index.time_base;

                // The deinterlacer needs the neighbouring frames, so the exact trim comes after it. By then a tick is
                // half as long, hence the factor of 2.
                let deinterlace = format!("bwdif=mode=send_{mode},settb={num}/{}", 2 * u64::from(den));
                let with_neighbours = trim(self.first_filtered(frames)..self.times.len(), 1);
                vec![with_neighbours, properties.conform(), deinterlace, trim(frames.clone(), 2)]
            }
        };
        chain.extend(properties.filters(spec));
        let span = self.output_time(frames.end - 1) - self.output_time(frames.start);
        let steps = (frames.len() as i64 - 1).max(1) * i64::from(spec.video.frames_per_frame());
        let ticks_per_frame = span / steps;
        let duration = rate.frame_duration(ticks_per_frame, &crate::executors::policy_of(host)).unwrap_or_default();
        // `vfr` passes timestamps through, except that it moves a frame off the timestamp of the previous one.
        format!(
            "-filter:v {},settb=1/{timescale} -fps_mode vfr -enc_time_base 1:{timescale} {} {duration}",
            chain.join(","),
            properties.encoder(spec, rate),
        )
    }
}
