//! The last stage of a transcode (mux): one ffmpeg run joins the encoded video segments, and adds the audio, subtitles
//! and metadata from the source.

use super::ffprobe::frame_times;
use super::timestamps::{MICROSECONDS, TICKS_MAX, hash_times, rescale, seconds};
use super::tool::{self, DECODING_ERRORS, INPUT, Meter, ToolError};
use crate::attempt::AgentHost;
use crate::runner::Scratch;
use forge_adapters::ffmpeg::codec::{AudioCodec, Container, Word};
use forge_adapters::ffmpeg::outline::{AudioEncoding, Outline, Role, Track};
use forge_adapters::ffmpeg::spec::Spec;
use forge_adapters::ffmpeg::stages::{MuxResult, ProbeResult, SegmentFile};
use forge_contract::adapter::Fault;
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use forge_spec::encoding;

/// The scratch file that the output is written to.
pub const OUTPUT: &str = "output";
/// The scratch file that lists the segments for ffmpeg's `concat` demuxer.
const LIST: &str = "list";
/// The audio channel layouts that Opus supports. They are passed to ffmpeg explicitly, because it fails to choose a
/// supported one by itself.
const OPUS_LAYOUTS: &str = "mono|stereo|3.0|quad|5.0|5.1|6.1|7.1";
/// The time resolution, in ticks per second, from which the check of the output's timestamps tolerates an error of one
/// tick. ffmpeg positions segments only to the microsecond, so finer ticks can be rounded.
const ROUNDED_TIMESCALE_MIN: u32 = 300_000;

/// Joins the encoded segments and the source's other tracks into the output file, checks its timestamps and uploads it.
/// Returns an encoded [`MuxResult`].
///
/// # Errors
/// Fails with `mux_failed`, `output_mismatch`, `output_too_large` or `audio_unreadable`.
pub fn run(
    spec: &Spec,
    outline: &Outline,
    probed: &ProbeResult,
    files: &[SegmentFile],
    host: &mut dyn AgentHost,
) -> Result<Vec<u8>, Stop> {
    let scratch = Scratch::for_shard(host)?;
    scratch.add_blob(INPUT, &probed.remuxed.unwrap_or(spec.input), host)?;
    let mut segments = Vec::new();
    for (done, file) in (1..).zip(files) {
        let name = format!("segment{done}");
        scratch.add_blob(&name, &file.blob.digest, host)?;
        segments.push((name, rescale(first_pts(file), (1, outline.timescale), MICROSECONDS)));
        host.progress(200 * done / files.len() as u64, 1000)?;
    }
    let muxer = Muxer { container: spec.container, outline, tracks: &outline.tracks, origin_us: outline.origin_us };
    let meter = Meter::frames(files.iter().map(|file| u64::from(file.frame_count)).sum(), 200..850);
    muxer
        .join(&segments, &final_options(spec.container, outline), meter, &scratch, host)?
        .map_err(|error| error.into_stop(FailureCode::MuxFailed))?;
    let has_decoding_errors = tool::is_logged(&DECODING_ERRORS, &scratch)?;
    if has_decoding_errors {
        spec.tolerance().judge(Fault::new(FailureCode::AudioUnreadable, tool::summarize_log(&scratch)))?;
    }
    let times = frame_times(OUTPUT, video_position(&outline.tracks), &scratch, host)?;
    let (first_pts, last_pts) = check_times(&times, files, outline.timescale)?;
    host.progress(900, 1000)?;
    let output = tool::upload(OUTPUT, &scratch, host)?;
    Ok(encoding::encode(&MuxResult { output, first_pts, last_pts, has_decoding_errors }))
}

/// Returns the index of the encoded video among the streams of an output with these tracks.
pub fn video_position(tracks: &[Track]) -> usize {
    // MP4 stores cover art in its metadata, so a demuxer lists it after the tracks.
    let mut stored = tracks.iter().filter(|track| track.role != Role::Cover);
    stored.position(|track| matches!(track.role, Role::Video(_))).unwrap_or(0)
}

/// Returns the ffmpeg options that the job's output needs, but the output of a trial does not.
pub fn final_options(container: Container, outline: &Outline) -> String {
    let mut options = if container.is_matroska() { String::new() } else { "-movflags +faststart".into() };
    if let Some((start_us, duration_us)) = outline.last_frame_us {
        // Restore the duration of the last frame, which the filter selects by its start time. Subtract 1 ms from that
        // time, because the container may round timestamps to milliseconds.
        let from = start_us as f64 / 1e6 - 0.001;
        let duration = duration_us as f64 / 1e6;
        let position = video_position(&outline.tracks);
        options += &format!(
            " -bsf:{position} setts=pts=PTS:dts=DTS:duration=if(gte(PTS*TB\\,{from})\\,{duration}/TB\\,DURATION)"
        );
    }
    options
}

fn first_pts(file: &SegmentFile) -> i64 {
    file.first_pts.min(TICKS_MAX as u64) as i64
}

/// Checks that the joined output has every frame of the encoded segments, each at its expected time. Returns the
/// timestamps of the first and the last frame.
///
/// A common shift is allowed, because Matroska makes room for an audio encoder's priming samples by delaying all tracks.
fn check_times(times: &[i64], files: &[SegmentFile], timescale: u32) -> Result<(u64, u64), Stop> {
    let expected: usize = files.iter().map(|file| file.frame_count as usize).sum();
    if times.is_empty() || times.len() != expected {
        let detail = format!("the output video has {} frames, but {expected} were encoded", times.len());
        return Err(Stop::failed(FailureCode::OutputMismatch, detail));
    }
    let first = times[0];
    let last = times[times.len() - 1];
    let shift = first - first_pts(&files[0]);
    let tolerance = if timescale >= ROUNDED_TIMESCALE_MIN { 1 } else { 0 };
    let mut rest = times;
    for (position, file) in files.iter().enumerate() {
        let segment_times;
        (segment_times, rest) = rest.split_at(file.frame_count as usize);
        let is_placed = segment_times.first().is_some_and(|time| time.abs_diff(first_pts(file) + shift) <= tolerance);
        if !is_placed || hash_times(segment_times) != file.times_hash {
            return Err(Stop::failed(
                FailureCode::OutputMismatch,
                format!(
                    "the timestamps of segment {position} have changed while the encoded segments were joined into the \
                     output video"
                ),
            ));
        }
    }
    Ok((first.unsigned_abs(), last.unsigned_abs()))
}

/// The arguments that give ffmpeg the output's video.
pub struct VideoInput {
    /// The log level, such as `error`.
    pub verbosity: &'static str,
    /// Opens ffmpeg's input 0.
    pub input: String,
    /// Maps the video from input 0, and copies or encodes it.
    pub stream: String,
}

/// Writes the video and the other tracks of the source file ([`INPUT`]) into the output file ([`OUTPUT`]).
pub struct Muxer<'a> {
    pub container: Container,
    pub outline: &'a Outline,
    pub tracks: &'a [Track],
    /// The source time that becomes 0 in the output.
    pub origin_us: i64,
}

impl Muxer<'_> {
    /// Whether a track is written as an attachment instead of a stream. That applies to cover art in Matroska, which
    /// ffmpeg would otherwise store as a video track.
    fn is_attached(&self, track: &Track) -> bool {
        track.role == Role::Cover && self.container == Container::Mkv
    }

    fn mapped(&self) -> impl Iterator<Item = &Track> {
        self.tracks.iter().filter(|track| !self.is_attached(track))
    }

    /// Runs ffmpeg to join the segments and write the output file. For each segment, `segments` has the name of its
    /// scratch file and the time of its first frame in the output, in microseconds.
    ///
    /// # Errors
    /// See [`tool::ffmpeg`].
    pub fn join(
        &self,
        segments: &[(String, i64)],
        options: &str,
        meter: Meter,
        scratch: &Scratch,
        host: &mut dyn AgentHost,
    ) -> Result<Result<(), ToolError>, Stop> {
        // `concat` starts each file where the previous one's duration ends. Each duration is the difference of two
        // rounded times, so rounding errors do not accumulate.
        let entries =
            segments.iter().enumerate().map(|(position, (name, start_us))| match segments.get(position + 1) {
                Some((_, next_us)) => format!("file {name}\nduration {}\n", seconds(next_us - start_us)),
                None => format!("file {name}\n"),
            });
        scratch.write(LIST, entries.map(|entry| Ok(entry.into_bytes())))?;
        let offset = seconds(segments.first().map_or(0, |(_, start_us)| *start_us));
        let list = tool::input(LIST, &format!("concat,{}", tool::OUTPUT_DEMUXERS));
        let position = video_position(self.tracks);
        let video = VideoInput {
            verbosity: "error",
            input: format!("-itsoffset {offset} -f concat -auto_convert 0 {list}"),
            stream: format!("-map 0:0 -c:{position} copy -map_metadata:s:{position} 0:s:0"),
        };
        self.write(&video, options, meter, scratch, host)
    }

    /// Runs ffmpeg to write the output file.
    ///
    /// # Errors
    /// See [`tool::ffmpeg`].
    pub fn write(
        &self,
        video: &VideoInput,
        options: &str,
        meter: Meter,
        scratch: &Scratch,
        host: &mut dyn AgentHost,
    ) -> Result<Result<(), ToolError>, Stop> {
        // Covers that become attachments are first extracted to files by a separate run, and follow all mapped streams.
        let mut extract_args = String::new();
        let mut attach_args = String::new();
        let covers = self.tracks.iter().filter(|track| self.is_attached(track));
        for (number, (position, cover)) in (self.mapped().count()..).zip(covers).enumerate() {
            let (extension, subtype) = match cover.codec.as_str() {
                "mjpeg" => ("jpg", "jpeg"),
                codec => (codec, codec),
            };
            let name = if number == 0 { format!("cover.{extension}") } else { format!("cover{number}.{extension}") };
            extract_args += &format!(" -map 0:{} -c copy -frames:v 1 -f rawvideo {name}", cover.stream);
            attach_args += &format!(" -attach {name} -metadata:s:{position} mimetype=image/{subtype}");
        }
        let source = tool::input(INPUT, self.outline.demuxer.as_str());
        if !extract_args.is_empty()
            && let Err(error) = tool::ffmpeg(&format!("-v error {source}{extract_args}"), scratch, Meter::NONE, host)?
        {
            return Ok(Err(error));
        }
        let (input_count, streams) = self.streams(video);
        let args = format!(
            "-v {} -copyts -max_error_rate 1 {} {} {streams} {attach_args} \
            -map_metadata 1 -map_chapters 1 -threads 1 -flags +bitexact -strict experimental {options} {}",
            video.verbosity,
            video.input,
            format!(" -itsoffset {} {source}", seconds(-self.origin_us)).repeat(input_count),
            tool::output(OUTPUT, self.container, self.outline.timescale),
        );
        tool::ffmpeg(&args, scratch, meter, host)
    }

    /// Returns how many times the source file must be given to ffmpeg as an input, and the ffmpeg options that define
    /// the output's streams.
    ///
    /// Each track reads the source separately. If they shared an input, the search for a sparse track's next packet
    /// would push the others far ahead of the video, and the output would be badly interleaved.
    fn streams(&self, video: &VideoInput) -> (usize, String) {
        let mut input_count = 0;
        let mut args = String::new();
        for (position, Track { stream, role, .. }) in self.mapped().enumerate() {
            let has_packets = !matches!(role, Role::Video(_) | Role::Attachment);
            if has_packets {
                input_count += 1;
            }

            // Input 0 has the video. Tracks that read no packets from the source share its first copy, input 1.
            let source = if has_packets { input_count } else { 1 };
            args += &format!(" -map_metadata:s:{position} {source}:s:{stream} ");
            args += &match role {
                Role::Video(dispositions) => {
                    let names: Vec<&str> = dispositions.iter().map(Word::as_str).collect();
                    let flags = if names.is_empty() { "0".into() } else { names.join("+") };
                    let has_alpha = self.outline.output.pix_fmt.as_str() == "yuva420p";
                    let opaque = if has_alpha { String::new() } else { format!("-metadata:s:{position} alpha_mode=") };
                    format!("{} {opaque} -disposition:{position} {flags} -metadata:s:{position} encoder=", video.stream)
                }
                Role::Audio(audio) if audio.codec != AudioCodec::Copy => {
                    format!("-map {source}:{stream} {}", audio_options(audio, position))
                }
                Role::Subtitle { is_converted: true } => {
                    format!("-map {source}:{stream} -c:{position} {}", self.container.subtitle_codec())
                }
                _ => format!("-map {source}:{stream} -c:{position} copy"),
            };
        }
        (input_count.max(1), args)
    }
}

/// Returns the ffmpeg options that encode the audio stream at `position` in the output.
fn audio_options(audio: &AudioEncoding, position: usize) -> String {
    let mut options = format!("-c:{position} {} -metadata:s:{position} encoder=", audio.codec.name());
    if let Some(bitrate) = audio.bitrate {
        options += &format!(" -b:{position} {bitrate}");
    }
    let mut filters = Vec::new();
    if audio.fills_gaps {
        filters.push("aresample=async=1".to_string());
    }
    if audio.is_downmixed {
        options += &format!(" -ac:{position} {}", audio.channels);
    } else if audio.codec == AudioCodec::Opus {
        filters.push(format!("aformat=channel_layouts={OPUS_LAYOUTS}"));
    }
    if !filters.is_empty() {
        options += &format!(" -filter:{position} {}", filters.join(","));
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_adapters::ffmpeg::stages::BlobRef;
    use forge_event::Digest;

    #[test]
    fn lost_and_moved_frames_are_detected_but_a_common_shift_is_not() {
        let blob = BlobRef { digest: Digest::of(b""), bytes: 0 };
        let file = |first_pts| SegmentFile { blob, frame_count: 2, first_pts, times_hash: hash_times(&[0, 40]) };
        let check = |times: &[i64]| check_times(times, &[file(0), file(80)], 1000).ok();
        assert_eq!(check(&[23, 63, 103, 143]), Some((23, 143)));
        for times in [&[0, 40, 80][..], &[0, 40, 81, 121], &[0, 41, 80, 120], &[0, 40, 40, 80, 120], &[]] {
            assert_eq!(check(times), None, "{times:?}");
        }
    }
}
