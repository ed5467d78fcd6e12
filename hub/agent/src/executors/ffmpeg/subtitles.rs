//! The encode stage for text subtitles, and a cue reader for the check stage.

use super::encode::origin_args;
use super::encoded_file::{EncodedFile, put_part};
use super::frame_list::{self, FrameLine, FrameList};
use super::timestamps::rescale_signed;
use super::tool::{self, INPUT, INPUT_GUARDS, Meter, QUIET_FLAGS};
use crate::runner::Scratch;
use forge_adapters::encoding;
use forge_adapters::ffmpeg::codec::Container;
use forge_adapters::ffmpeg::source_index::SourceIndex;
use forge_adapters::ffmpeg::stages::SubtitlesTask;
use forge_adapters::ffmpeg::subtitles::{
    CUES_MAX, Cue, EMPTY_SAMPLE, FORMAT, SubtitleHeader, SubtitleResult, SubtitleTrack, TIMESCALE,
};
use forge_kernels::host::{Host, Stop};

/// An encoded track; see [`SubtitleHeader`].
struct EncodedSubtitles {
    entry: Vec<u8>,
    cues: Vec<Cue>,
    media: Vec<u8>,
}

/// Encodes a subtitle track.
///
/// # Errors
/// Fails with `subtitle-unreadable`, `cues-overlap` or `negative-pts`.
pub fn run(job: &SubtitlesTask, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let index = SourceIndex::read(&job.index, host.blobs())?;
    let scratch = tool::scratch_with(&job.input, host)?;
    let encoder = SubtitleEncoder { job, origin_args: origin_args(&index), scratch: &scratch };
    let EncodedSubtitles { entry, cues, media } = match job.container {
        Container::Mkv => encoder.encode_matroska(host)?,
        Container::Mp4 | Container::Mov => encoder.encode_timed_text(host)?,
    };
    let SubtitleTrack { language, is_default, .. } = job.source_track;
    let cue_count = cues.len() as u32;
    let header = SubtitleHeader { format: FORMAT, language, is_default, entry, cues };
    if !header.is_valid(&job.source_track, job.container) {
        return Err(encoder.unreadable("timestamps are outside the supported range".into()));
    }
    Ok(encoding::encode(&SubtitleResult { part: put_part(&header, std::iter::once(Ok(media)), host)?, cue_count }))
}

struct SubtitleEncoder<'a> {
    job: &'a SubtitlesTask,
    /// Arguments that shift the track onto the output timeline.
    origin_args: String,
    scratch: &'a Scratch,
}

impl SubtitleEncoder<'_> {
    fn unreadable(&self, what: String) -> Stop {
        Stop::failed("subtitle-unreadable", format!("subtitle track {}: {what}", self.job.track))
    }

    /// Runs ffmpeg on the source. `outputs` is the rest of the command line.
    fn run(&self, outputs: &str, host: &mut dyn Host) -> Result<(), Stop> {
        // Without `-xerror`, ffmpeg would silently retime out-of-order cues.
        let args = format!("{QUIET_FLAGS} -xerror {INPUT_GUARDS} -copyts -i file:{INPUT} {outputs}");
        tool::ffmpeg(&args, self.scratch, Meter::NONE, host)?.map_err(|c| self.unreadable(c.0))
    }

    /// Arguments that encode the track.
    fn track_args(&self) -> String {
        let SubtitlesTask { source_track, container, .. } = self.job;
        format!("-map 0:{} -c:s {}", source_track.stream, source_track.encoder(*container))
    }

    /// Encodes the track to `output` and returns its cue list, whose times are exact even if the container rounds them.
    fn encode(&self, output: &str, host: &mut dyn Host) -> Result<FrameList, Stop> {
        let track = format!("{} {}", self.track_args(), self.origin_args);
        self.run(&format!("{track} -f framemd5 list {track} {output}"), host)?;
        let cues = frame_list::read(&self.scratch.text("list")?);
        let cues = cues.ok_or_else(|| self.unreadable("failed to parse ffmpeg's cue list".into()))?;
        if cues.lines.len() > CUES_MAX {
            return Err(self.unreadable(format!("{} cues exceed the limit of {CUES_MAX}", cues.lines.len())));
        }
        Ok(cues)
    }

    /// Encodes the track as a Matroska file, or as nothing if it has no cues.
    fn encode_matroska(&self, host: &mut dyn Host) -> Result<EncodedSubtitles, Stop> {
        let output = "-map_metadata -1 -avoid_negative_ts disabled -fflags +bitexact -f matroska text";
        let list = self.encode(output, host)?;
        if list.lines.is_empty() {
            return Ok(EncodedSubtitles { entry: Vec::new(), cues: Vec::new(), media: Vec::new() });
        }
        if let Some(line) = list.lines.iter().find(|line| line.pts < 0) {
            let (track, (at, _)) = (self.job.track, span(line, list.time_base));
            let detail = format!(
                "subtitle track {track} has a cue at {at} ms, but `mkv` does not support negative timestamps; \
                 use `mp4` or `mov`, or set `subtitle` to `drop`"
            );
            return Err(Stop::failed("negative-pts", detail));
        }
        Ok(EncodedSubtitles {
            entry: Vec::new(),
            cues: read_cues("text", 0, self.scratch, host)?,
            media: self.scratch.read("text")?,
        })
    }

    /// Encodes the track as timed text samples for MP4 and MOV.
    fn encode_timed_text(&self, host: &mut dyn Host) -> Result<EncodedSubtitles, Stop> {
        let list = self.encode("-f data raw", host)?;
        let samples = self.scratch.read("raw")?;
        let mut rest = samples.as_slice();
        let mut cues: Vec<(Cue, &[u8])> = Vec::new();
        for line in &list.lines {
            let (sample, remaining) =
                usize::try_from(line.bytes)
                    .ok()
                    .and_then(|bytes| rest.split_at_checked(bytes))
                    .ok_or_else(|| self.unreadable("the cue list does not match the encoded samples".into()))?;
            rest = remaining;
            if sample.len() > EMPTY_SAMPLE.len() {
                self.push_cue(&mut cues, line, list.time_base, sample)?;
            }
        }
        let mut media = Vec::new();
        let mut end = 0;
        for (cue, sample) in &cues {
            if cue.start > end {
                media.extend_from_slice(&EMPTY_SAMPLE);
            }
            media.extend_from_slice(sample);
            end = cue.end;
        }
        if !cues.is_empty() {
            media.extend_from_slice(&EMPTY_SAMPLE);
        }
        let cues = cues.into_iter().map(|(cue, _)| cue).collect();
        Ok(EncodedSubtitles { entry: self.sample_entry(host)?, cues, media })
    }

    /// Appends a cue, clipped to the start of the output.
    fn push_cue<'a>(
        &self,
        cues: &mut Vec<(Cue, &'a [u8])>,
        line: &FrameLine,
        time_base: (u32, u32),
        sample: &'a [u8],
    ) -> Result<(), Stop> {
        let (start, end) = span(line, time_base);
        if end <= 0 {
            return Ok(());
        }
        let (start, end) = (start.max(0) as u64, end as u64);
        let bytes = u32::try_from(sample.len()).map_err(|_| self.unreadable("a cue is too long".into()))?;
        if start >= end {
            return Err(self.unreadable(format!("cue {} at {start} ms has no duration", cues.len())));
        }
        let count = cues.len();
        if let Some((previous, _)) = cues.last_mut().filter(|(previous, _)| previous.end > start) {
            // Timed text cues cannot overlap, so a 1 ms overlap comes from rounding start and duration separately.
            if self.job.source_track.codec != "mov_text" || previous.end > start + 1 || previous.start >= start {
                let detail = format!(
                    "subtitle track {}: cue {count} starts at {start} ms, before the previous cue ends at {} ms, and `{}` \
                     does not support overlapping cues; use `mkv`, or set `subtitle` to `drop`",
                    self.job.track,
                    previous.end,
                    self.job.container.name()
                );
                return Err(Stop::failed("cues-overlap", detail));
            }
            previous.end = start;
        }
        cues.push((Cue { start, end, bytes, md5: line.md5 }, sample));
        Ok(())
    }

    /// Returns the `tx3g` sample entry for the track.
    fn sample_entry(&self, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
        // With an empty `moov`, the sample entry is written before the first cue.
        let output = "-frames:s 1 -movflags +empty_moov -fflags +bitexact -f mp4 coded";
        self.run(&format!("{} {output}", self.track_args()), host)?;
        let file = EncodedFile::read("coded", self.scratch)?;
        let entry = file.map(|file| file.track.entry).filter(|entry| entry.get(4..8) == Some(b"tx3g"));
        entry.ok_or_else(|| self.unreadable("ffmpeg produced no `tx3g` sample entry".into()))
    }
}

/// Returns a cue's start and end in milliseconds.
fn span(line: &FrameLine, time_base: (u32, u32)) -> (i64, i64) {
    let milliseconds = |ticks| rescale_signed(ticks, time_base, TIMESCALE);
    (milliseconds(line.pts), milliseconds(line.pts.saturating_add_unsigned(line.duration)))
}

/// Reads cues from a scratch file. `track` is an index among the file's subtitle tracks.
///
/// # Errors
/// Fails with `subtitle-unreadable` if ffmpeg fails or a cue is out of range.
pub fn read_cues(file: &str, track: usize, scratch: &Scratch, host: &mut dyn Host) -> Result<Vec<Cue>, Stop> {
    let args = format!("{QUIET_FLAGS} {INPUT_GUARDS} -copyts -i file:{file} -map 0:s:{track} -c copy -f framemd5 cues");
    tool::ffmpeg(&args, scratch, Meter::NONE, host)?.map_err(|c| c.into_stop("subtitle-unreadable"))?;
    let text = scratch.text("cues")?;
    let frames = frame_list::read(&text).ok_or_else(|| {
        Stop::failed("subtitle-unreadable", format!("failed to parse the cue list of subtitle track {track}"))
    })?;
    let is_timed_text = text.lines().any(|line| line == "#codec_id 0: mov_text");
    let cue = |line: &FrameLine| {
        let (start, end) = span(line, frames.time_base);
        let out_of_range =
            || Stop::failed("subtitle-unreadable", format!("subtitle track {track} has an out-of-range cue"));
        Ok(Cue {
            start: u64::try_from(start).map_err(|_| out_of_range())?,
            end: u64::try_from(end).map_err(|_| out_of_range())?,
            bytes: u32::try_from(line.bytes).map_err(|_| out_of_range())?,
            md5: line.md5,
        })
    };
    // Timed text has empty samples between the cues.
    let has_text = |line: &&FrameLine| !is_timed_text || line.bytes > EMPTY_SAMPLE.len() as u64;
    frames.lines.iter().filter(has_text).map(cue).collect()
}
