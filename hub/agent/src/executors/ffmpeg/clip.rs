//! Transcodes a *clip*, which is a video that is quick to encode, with one run of ffmpeg in the first stage.
//!
//! Starting ffmpeg or ffprobe takes about as long as encoding a second of 320×180 video. A trial, an encode stage and a
//! mux stage start them six times. A clip needs two starts: ffmpeg writes the job's output, and ffprobe reads it back.
//! The probe then checks that output as it would check the output of a trial.
//!
//! The run is optimistic. If ffmpeg fails, a packet cannot be decoded or a frame is not where it belongs, the output is
//! discarded, and the job takes the usual steps. Those tell the causes apart, and repair what they can.

use super::encode::{Encoder, SourceVideo};
use super::ffprobe::Media;
use super::findings::Findings;
use super::losses;
use super::mux::{Muxer, OUTPUT, final_options, video_position};
use super::packets::Packet;
use super::tool::{self, CORRUPT_FRAME, DECODING_ERRORS, Meter};
use crate::attempt::AgentHost;
use crate::runner::Scratch;
use forge_adapters::ffmpeg::codec::Container;
use forge_adapters::ffmpeg::estimates;
use forge_adapters::ffmpeg::outline::Outline;
use forge_adapters::ffmpeg::spec::Spec;
use forge_adapters::ffmpeg::stages::{CLIP_BYTES_MAX, Clip, MuxResult};
use forge_kernels::host::Stop;

/// Maximum number of packets in a clip and in its output. It bounds ffprobe's report, which is read into memory.
const PACKETS_MAX: usize = 4096;

/// If the source is a clip, transcodes it into [`OUTPUT`] with the tracks in `outline`, and returns ffprobe's report on
/// that file. Returns `None` if the job has to take the usual steps.
///
/// # Errors
/// See [`tool::ffmpeg`].
pub fn transcode(
    spec: &Spec,
    outline: &Outline,
    video: &SourceVideo,
    findings: &mut Findings<'_>,
    scratch: &Scratch,
    host: &mut dyn AgentHost,
) -> Result<Option<Media>, Stop> {
    // For RGB and for transparency, the options depend on the output's pixel format, which only a trial reveals.
    let pix_fmt = outline.source.pix_fmt.as_str();
    if losses::is_rgb(pix_fmt) || losses::has_alpha(pix_fmt) || outline.packet_count >= PACKETS_MAX as u64 {
        return Ok(None);
    }
    let encoder = Encoder::new(spec, outline, video);
    let expected_times = encoder.output_times();
    let frame_count = expected_times.len() as u64;
    if !estimates::is_clip(&spec.video, &outline.source, frame_count, estimates::audio_ns(outline)) {
        return Ok(None);
    }

    let position = video_position(&outline.tracks);
    let input = encoder.whole_video(position, host);
    let muxer = Muxer { container: spec.container, outline, tracks: &outline.tracks, origin_us: outline.origin_us };
    let options = format!("-fs {CLIP_BYTES_MAX} {}", final_options(spec.container, outline));
    let ended = muxer.write(&input, &options, Meter::frames(frame_count, 600..850), scratch, host)?;
    let is_damaged = tool::is_logged(&DECODING_ERRORS, scratch)? || tool::is_logged(&[CORRUPT_FRAME], scratch)?;
    // At the limit that `-fs` sets, ffmpeg ends the file early and still succeeds.
    if ended.is_err() || is_damaged || scratch.bytes(OUTPUT)? >= CLIP_BYTES_MAX {
        return Ok(None);
    }
    let level_warning = losses::exceeded_level(spec, scratch)?;

    let report = Media::probe((OUTPUT, tool::OUTPUT_DEMUXERS), PACKETS_MAX, "-skip_frame nokey", scratch, host)?;
    let Ok(output) = report else { return Ok(None) };
    let times = shown_times(&output.packets_of(position as u16));
    let is_complete = output.has_all_packets && output.first_frame(position as u16).is_some();
    if !is_complete || !are_preserved(&times, &expected_times, spec.container) {
        return Ok(None);
    }
    if let Some(warning) = level_warning {
        findings.warn(warning);
    }
    Ok(Some(output))
}

/// Uploads the output that [`transcode`] has written. `packets` are those of its video.
///
/// # Errors
/// See [`tool::upload`].
pub fn upload(packets: &[Packet], scratch: &Scratch, host: &dyn AgentHost) -> Result<Clip, Stop> {
    let times = shown_times(packets);
    let muxed = MuxResult {
        output: tool::upload(OUTPUT, scratch, host)?,
        first_pts: times.first().map_or(0, |time| time.unsigned_abs()),
        last_pts: times.last().map_or(0, |time| time.unsigned_abs()),
        has_decoding_errors: false,
    };
    Ok(Clip { muxed, video_bytes: packets.iter().map(|packet| u64::from(packet.bytes)).sum() })
}

/// Returns the timestamps of the frames that no edit list hides, ascending.
fn shown_times(packets: &[Packet]) -> Vec<i64> {
    let shown = packets.iter().filter(|packet| !packet.is_discarded);
    let mut times: Vec<i64> = shown.filter_map(|packet| packet.pts).collect();
    times.sort_unstable();
    times
}

/// Returns whether the output has exactly the expected frames. Matroska may delay them all by the same time, to make
/// room for an audio encoder's priming samples.
fn are_preserved(times: &[i64], expected: &[i64], container: Container) -> bool {
    let Some((first, expected_first)) = times.first().zip(expected.first()) else { return false };
    let delay = if container.is_matroska() { (first - expected_first).max(0) } else { 0 };
    times.iter().map(|time| time - delay).eq(expected.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_moved_frames_are_detected() {
        let expected = [0, 40, 80];
        assert!(are_preserved(&expected, &expected, Container::Mp4));
        assert!(are_preserved(&[23, 63, 103], &expected, Container::Mkv));
        assert!(!are_preserved(&[23, 63, 103], &expected, Container::Mp4));
        for times in [&[0, 40][..], &[40, 80], &[0, 41, 80], &[0, 40, 80, 120], &[]] {
            assert!(!are_preserved(times, &expected, Container::Mkv), "{times:?}");
        }
    }
}
