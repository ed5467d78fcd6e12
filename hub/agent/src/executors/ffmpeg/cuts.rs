//! Decides where a video is cut into segments.
//!
//! Each segment starts with a keyframe. Cuts at the encoder's own keyframe interval, usually 250 frames, therefore cost
//! nothing, but they give a minute of video only seven segments. Shorter segments add keyframes. In a busy scene a
//! keyframe is twice as large as another frame, and the output hardly grows. In a slide show it is hundreds of times
//! as large, and the output grows with the number of keyframes. So segments are shortened only as far as the sizes of
//! the frames allow, in both the source and the trial encode.

use super::findings::Findings;
use super::index::{Access, Index};
use super::packets::Packet;
use forge_adapters::ffmpeg::estimates::{frame_ns, segment_frames};
use forge_adapters::ffmpeg::outline::{Outline, SEGMENTS_MAX};
use forge_adapters::ffmpeg::spec::Spec;

/// Unless the job sets the segment length, each segment of a video with a target or maximum bitrate lasts at least this
/// many microseconds, because the encoder's rate control needs time to settle.
const BITRATE_SEGMENT_US_MIN: u64 = 20_000_000;
/// How much the keyframes that short segments add may enlarge the video, as a fraction of its size.
const GROWTH_MAX: f64 = 0.03;
/// Segments are shortened to no less than the source's keyframe interval divided by this. Decoding from the previous
/// keyframe would otherwise take too large a part of their time.
const SOURCE_INTERVAL_DIVISOR: u64 = 4;
/// To make short segments start at the source's keyframes, their length may change by up to itself divided by this.
const ALIGNMENT_DIVISOR: u64 = 5;

/// Splits the video into segments, and returns the number of frames in each. The split depends only on the source and
/// the job's spec, not on the agents, so that the output is reproducible.
///
/// `source` has the packets of the source's video, and `trial` those of the trial encode.
pub fn segments(
    spec: &Spec,
    outline: &Outline,
    index: &Index,
    source: &[Packet],
    trial: &[Packet],
    findings: &mut Findings<'_>,
) -> Vec<u32> {
    let video = &spec.video;
    let frames = index.times().len() as u64;
    let keyint = video.args.keyint().map(u64::from);
    let length_min = frames.div_ceil(SEGMENTS_MAX as u64).next_multiple_of(keyint.unwrap_or(1));
    let length = match video.cell_frames.map(u64::from) {
        Some(length) if length < length_min => {
            findings
                .warn(format!("`video.cell_frames` was raised to {length_min}, for at most {SEGMENTS_MAX} segments"));
            length_min
        }
        Some(length) => length,
        None => {
            // A segment must be long enough to meet a bitrate, if there is one.
            let has_rate = video.args.bitrate.is_some() || video.args.maxrate.is_some();
            let by_rate = if has_rate { frames * BITRATE_SEGMENT_US_MIN / outline.duration_us } else { 0 };
            let by_speed = segment_frames(video, frame_ns(video, &outline.source, &outline.output), frames);
            let length = length_min.max(by_rate).max(by_speed);
            let unit = u64::from(video.codec.segment_unit());
            if keyint.is_none() && !has_rate && length < unit {
                short_length(length, unit, source, trial).unwrap_or(unit)
            } else {
                length.next_multiple_of(keyint.unwrap_or(unit))
            }
        }
    };
    let segments = index.segments(length as usize, video.cell_frames.is_some());
    let longest = segments.iter().copied().max().map_or(0, u64::from);
    if index.access == Access::Sequential && frames > length {
        findings.warn(format!(
            "the video was encoded on one agent, because ffmpeg cannot seek exactly in this `{}` file; remux it to \
            MP4 or Matroska to encode it in parallel",
            outline.demuxer
        ));
    } else if longest > 2 * length && longest > frames / 2 {
        findings.warn(format!(
            "most of the video was encoded on one agent, because the source has few keyframes; \
            `video.cell_frames={length}` splits it anyway, at the cost of more decoding"
        ));
    }
    segments
}

/// Returns a segment length that is as near to `wanted` as the cost of its keyframes allows, or `None` if segments
/// cannot be shorter than `unit`, the encoder's keyframe interval.
fn short_length(wanted: u64, unit: u64, source: &[Packet], trial: &[Packet]) -> Option<u64> {
    // The source's sizes cover the whole video, but noise may inflate its other frames. The trial has the job's
    // settings, but covers only the first frames.
    let excess = keyframe_excess(source)?.max(keyframe_excess(trial)?);
    // Segments of `length` frames enlarge the video by `excess * (1 / length - 1 / unit)`.
    let by_size = (excess / (GROWTH_MAX + excess / unit as f64)).ceil() as u64;
    let interval = keyframe_interval(source)?;
    let length = wanted.max(by_size).max(interval / SOURCE_INTERVAL_DIVISOR);

    let aligned = (length + interval / 2) / interval * interval;
    let can_align = aligned >= by_size && aligned.abs_diff(length) <= length / ALIGNMENT_DIVISOR;
    let length = if can_align { aligned } else { length };
    (length < unit).then_some(length)
}

/// Returns by how much the average keyframe is larger than the average other frame, as a multiple of the latter.
/// Returns `None` unless there are frames of both types.
fn keyframe_excess(packets: &[Packet]) -> Option<f64> {
    let mean_bytes = |is_key: bool| {
        let sizes = packets.iter().filter(|packet| packet.is_key == is_key).map(|packet| u64::from(packet.bytes));
        let count = sizes.clone().count() as u64;
        sizes.sum::<u64>().checked_div(count)
    };
    let ratio = mean_bytes(true)? as f64 / mean_bytes(false)?.max(1) as f64;
    Some((ratio - 1.0).max(0.0))
}

/// Returns the median number of packets from one keyframe to the next, or `None` if there are fewer than two keyframes.
fn keyframe_interval(packets: &[Packet]) -> Option<u64> {
    let positions: Vec<usize> = (0..packets.len()).filter(|position| packets[*position].is_key).collect();
    let mut intervals: Vec<u64> = positions.windows(2).map(|pair| (pair[1] - pair[0]) as u64).collect();
    intervals.sort_unstable();
    intervals.get(intervals.len() / 2).copied()
}

/// Returns the duration of each of the video's segments in microseconds, given the time of every frame in ticks.
pub fn segment_durations_us(outline: &Outline, index: &Index, times: &[i64]) -> Vec<u64> {
    // One past the last frame, this returns the end of the video.
    let start_us =
        |frame: usize| times.get(frame).map_or(outline.duration_us, |time| index.us(time - times[0]).unsigned_abs());
    let mut durations_us = Vec::new();
    let mut start = 0;
    for frame_count in &outline.segments {
        let end = start + *frame_count as usize;
        durations_us.push(start_us(end).saturating_sub(start_us(start)).max(1));
        start = end;
    }
    durations_us
}

#[cfg(test)]
mod tests {
    use super::super::ffprobe::Stream;
    use super::*;
    use forge_adapters::ffmpeg::codec::Word;
    use forge_adapters::ffmpeg::outline::FrameFormat;
    use forge_event::Digest;
    use forge_spec::faults::Faults;
    use serde_json::{Value, json};

    /// Returns the packets of a video with a keyframe every `gop` frames, which is `key_factor` times as large as the
    /// other frames.
    fn packets(frames: u64, gop: u64, key_factor: u32) -> Vec<Packet> {
        let packet = |frame: u64| {
            let is_key = frame.is_multiple_of(gop);
            let bytes = if is_key { 1000 * key_factor } else { 1000 };
            Packet { pts: Some(frame as i64), is_key, bytes, ..Packet::default() }
        };
        (0..frames).map(packet).collect()
    }

    /// Cuts two hours of 720p whose source has a keyframe every `gop` frames. Returns the segments and the warnings.
    fn cut(fps: u64, gop: u64, video: Value) -> (Vec<u32>, Vec<String>) {
        cut_packets(fps, &packets(7200 * fps, gop, 2), &packets(2, 2, 2), video)
    }

    fn cut_packets(fps: u64, source: &[Packet], trial: &[Packet], video: Value) -> (Vec<u32>, Vec<String>) {
        let frames = source.len() as u64;
        let spec = Spec::read(&json!({"input": Digest::of(b""), "video": video}), &mut Faults::default());
        let index = Index::new(source, &Stream::default(), "mov");
        let format = FrameFormat { width: 1280, height: 720, pix_fmt: Word::or_unknown("yuv420p") };
        let outline = Outline {
            agent_class: String::new(),
            demuxer: Word::or_unknown("mov"),
            origin_us: 0,
            timescale: 1,
            source: format.clone(),
            output: format,
            duration_us: frames * 1_000_000 / fps,
            last_frame_us: None,
            packet_count: frames,
            segments: Vec::new(),
            segment_us: Vec::new(),
            preroll_frames: 0,
            tracks: Vec::new(),
            warnings: Vec::new(),
        };
        let spec = spec.expect("a valid spec");
        let mut findings = Findings::new(&spec);
        let segments = segments(&spec, &outline, &index, source, trial, &mut findings);
        (segments, findings.into_warnings())
    }

    #[test]
    fn a_minute_has_twenty_segments_that_start_at_nearby_keyframes() {
        let minute = |gop: u64, video: Value| cut_packets(30, &packets(1800, gop, 2), &packets(2, 2, 2), video).0;
        assert_eq!(minute(90, json!({})), [90; 20]);
        assert_eq!(minute(250, json!({})), [90; 20]);
        assert_eq!(minute(50, json!({})), [100; 18]);
        assert_eq!(minute(90, json!({"args": {"keyint": 60}})), [120; 15]);
        assert_eq!(minute(90, json!({"args": {"bitrate": 1_000_000}})), [750, 750, 300]);
    }

    #[test]
    fn segments_are_not_shortened_if_keyframes_may_be_expensive() {
        let length = |source: Vec<Packet>, trial: Vec<Packet>| cut_packets(30, &source, &trial, json!({})).0[0];
        assert_eq!(length(packets(1800, 90, 1000), packets(2, 2, 2)), 250, "slides");
        assert_eq!(length(packets(1800, 90, 2), packets(2, 2, 1000)), 250, "a still scene with noise");
        assert_eq!(length(packets(1800, 1, 2), packets(2, 2, 2)), 250, "a source with only keyframes");
        assert!(length(packets(1800, 100, 1000), packets(2, 2, 2)) > 240, "slides with a keyframe at frame 200");
    }

    #[test]
    fn two_hours_are_cut_at_multiples_of_the_keyframe_interval() {
        assert_eq!(cut(24, 250, json!({"args": {"keyint": 48}})), (vec![288; 600], Vec::new()));
        assert_eq!(cut(60, 250, json!({"args": {"keyint": 120}})), (vec![480; 900], Vec::new()));
        let (segments, warnings) = cut(24, 250, json!({"args": {"keyint": 48}, "cell_frames": 48}));
        assert_eq!(segments, [192; 900]);
        assert!(warnings[0].contains("raised to 192"), "{warnings:?}");
    }

    #[test]
    fn a_source_with_too_few_keyframes_to_split_is_reported() {
        let (segments, warnings) = cut(24, u64::MAX, json!({}));
        assert!(segments.len() == 9 && warnings[0].contains("`video.cell_frames=250`"), "{segments:?} {warnings:?}");
        assert_eq!(cut(24, u64::MAX, json!({"cell_frames": 250})).1, [""; 0]);
    }
}
