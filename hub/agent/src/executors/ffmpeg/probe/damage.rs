//! Locates corrupt packets, undecodable frames and audio gaps in a source.

use super::{AudioProbe, Probe};
use crate::executors::ffmpeg::ffprobe::{Packet, Stream};
use crate::executors::ffmpeg::frame_list::FrameList;
use crate::executors::ffmpeg::timestamps::seconds;
use crate::executors::ffmpeg::tool::{self, INPUT, INPUT_GUARDS};
use crate::runner::{STDOUT, Scratch};
use forge_adapters::ffmpeg::defects::Defect;
use forge_kernels::host::{Host, Stop};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};

impl Probe<'_> {
    /// Returns the stream index and time, in microseconds in the working file, of each error.
    ///
    /// ffmpeg demuxes, decodes and muxes concurrently, so only its corrupt-packet messages have a reliable position.
    /// Decoder errors are located with ffprobe, which decodes one frame at a time.
    pub fn damaged_positions(
        &self,
        log: &str,
        scratch: &Scratch,
        host: &mut dyn Host,
    ) -> Result<BTreeSet<(u32, i64)>, Stop> {
        let corrupt = |line: &str| {
            let (_, named) = line.split_once("Packet corrupt (stream = ")?;
            let (stream, dts) = named.split_once(", dts = ")?;
            let dts = dts.trim_end_matches([')', '.']).parse().ok()?;
            Some((stream.parse().ok()?, (seconds(dts, self.time_base) * 1e6).round() as i64))
        };
        let mut damaged: BTreeSet<(u32, i64)> = log.lines().filter_map(corrupt).collect();
        let args = format!(
            "-v quiet {INPUT_GUARDS} -show_frames -show_entries frame=stream_index,pts_time:log=level,message \
            -show_log 16 -of compact=nk=1 file:{INPUT}"
        );
        // ffprobe fails on a truncated file, but its output is valid up to that point.
        let _ = tool::ffprobe(&args, scratch, host)?;
        for line in BufReader::new(scratch.open(STDOUT)?).lines().map_while(Result::ok) {
            damaged.extend(self.decoder_error(&line));
        }
        Ok(damaged)
    }

    /// Parses a line such as `frame|0|2.040000|log|16|[h264 @ 0x55] no frame!`.
    fn decoder_error(&self, line: &str) -> Option<(u32, i64)> {
        let mut fields = line.splitn(6, '|');
        let (frame, time) = (fields.nth(1)?.parse::<u32>().ok()?, fields.next()?.parse::<f64>().ok()?);
        let message = fields.nth(2)?;
        let is_of = |stream: &Stream| message.starts_with(&format!("[{} @", stream.codec_name));
        let of_audio = |audio: &&AudioProbe| self.source.audio_streams().nth(audio.track.into()).is_some_and(is_of);
        // An error may be attached to the next frame of a different stream.
        let audio_stream = self.audio.iter().filter(of_audio).min_by_key(|audio| audio.stream != frame);
        let stream = if is_of(self.video) { self.stream } else { audio_stream?.stream };
        Some((stream, (time * 1e6).round() as i64))
    }

    /// Records decoding errors, lost frames and audio gaps as defects.
    pub fn record_damage(&mut self, decoded: &FrameList, damaged: &BTreeSet<(u32, i64)>) {
        let mut found = Vec::new();
        let mut note = |defect: Defect, stream: u32| {
            let mut places = damaged.range((stream, i64::MIN)..=(stream, i64::MAX));
            if let Some((_, first)) = places.next() {
                found.push((defect, 1 + places.count() as u32, *first as f64 / 1e6));
            }
        };
        note(Defect::FramesDamaged, self.stream);
        for audio in &self.audio {
            note(Defect::AudioDamaged(audio.track), audio.stream);
        }
        let decoded_pts: BTreeSet<i64> = decoded.lines.iter().map(|line| line.pts).collect();
        let lost = |p: &&Packet| p.stream == self.stream && !p.is_discarded && !decoded_pts.contains(&p.pts);
        let lost: BTreeSet<i64> = self.packets.iter().filter(lost).map(|p| p.pts).collect();
        if let Some(first) = lost.first() {
            found.push((Defect::FramesLost, lost.len() as u32, seconds(*first, self.time_base)));
        }
        let gaps = |audio: &AudioProbe| {
            let span = audio.span.filter(|span| span.gaps > 0)?;
            Some((Defect::AudioGaps(audio.track), span.gaps, span.first_gap))
        };
        found.extend(self.audio.iter().filter_map(gaps));
        if found.is_empty() {
            found.push((Defect::FramesDamaged, 1, seconds(decoded.lines[0].pts, self.time_base)));
        }
        self.defects.append(&mut found);
    }
}
