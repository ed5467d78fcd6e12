//! The index of the source's video: when each frame is shown, where to seek for it and which bytes it needs.

use super::ffprobe::Stream;
use super::packets::Packet;
use super::timestamps::{MICROSECONDS, TICKS_MAX, TimeBase, rescale};
use forge_adapters::ffmpeg::outline::SEGMENTS_MAX;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Demuxers that store timestamps, so that a frame has the same one after a seek.
const SEEKABLE: [&str; 13] =
    ["mov", "matroska", "mpegts", "mpeg", "avi", "flv", "ogg", "nut", "mxf", "ivf", "yuv4mpegpipe", "asf", "dv"];
/// How many packets beyond a frame ffmpeg may have to read before it outputs that frame. A decoder holds back at most
/// 16 frames, and another 16 allow for ffmpeg's own queues.
const DELAY_FRAMES: usize = 32;
/// How far before a keyframe to seek in MPEG-TS and MPEG-PS, which have no index.
const LEAD_US: i64 = 500_000;
/// ffmpeg may seek up to 130 ms before the requested time.
const SEEK_SLACK_US: i64 = 200_000;
/// ffmpeg analyses up to 5 MB of packets when it opens a file.
const ANALYSIS_BYTES: u64 = 6 << 20;
/// The extra bytes that are downloaded before and after the video packets that a segment needs. They cover the
/// container's headers and the packets of other streams in that area.
const MARGIN_BYTES: u64 = 1 << 20;
/// By default, a segment starts at most this many segment lengths after a keyframe. Beyond that, decoding up to its
/// start would cost more than encoding it.
const PREROLL_SEGMENTS_MAX: usize = 8;

/// How ffmpeg can get to the first frame of a segment in the source file. It decides how much of the file an agent must
/// download.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Access {
    /// ffmpeg seeks by using the container's index, so only some byte ranges of the file have to be downloaded.
    Ranges,
    /// ffmpeg can seek, but may read anywhere in the file, so the whole file has to be downloaded.
    Seek,
    /// The container has no index, so seeking is inexact, and ffmpeg is told to seek to a little before a keyframe. The
    /// whole file has to be downloaded.
    Search,
    /// ffmpeg cannot seek and has to decode from the start, so the whole video is encoded as one segment.
    Sequential,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Entry {
    /// The packet's presentation timestamp (PTS), or its decoding timestamp (DTS) if the stream has no PTS.
    time: i64,
    /// How many ticks before it is shown the packet is decoded: its PTS minus its DTS.
    lead: u32,
    offset: u64,
    bytes: u32,
    is_key: bool,
    is_shown: bool,
}

/// The video packets of the source, from which the frame times and the seek points are derived.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Index {
    pub time_base: TimeBase,
    pub access: Access,
    /// Whether the stream has PTS. If not, each frame gets the DTS of the packet that pushes it out of the decoder.
    pub has_pts: bool,
    /// The video packets, in file order.
    entries: Vec<Entry>,
}

impl Index {
    /// Builds the index of a video stream from its packets.
    pub fn new(packets: &[Packet], stream: &Stream, demuxer: &str) -> Index {
        let timed_count = packets.iter().filter(|packet| packet.pts.or(packet.dts).is_some()).count();
        // The stream counts as having timestamps if at least half of its packets do. Interlaced video can have two
        // packets per frame, one for each field, and the second may have none.
        let is_timed = 2 * timed_count >= packets.len();
        let has_pts = is_timed && packets.iter().all(|packet| packet.pts.is_some() || packet.dts.is_none());
        let mut next_time = 0;
        let entry = |packet: &Packet| {
            let stated_time = if has_pts {
                packet.pts
            } else if is_timed {
                packet.dts.or(packet.pts)
            } else {
                None
            };
            let time = stated_time.unwrap_or(next_time);
            next_time = (time + packet.duration.max(1)).min(TICKS_MAX);
            Entry {
                time,
                lead: packet.dts.map_or(0, |dts| (time - dts).clamp(0, u32::MAX.into()) as u32),
                offset: packet.offset.unwrap_or(0),
                bytes: packet.bytes,
                is_key: packet.is_key && stated_time.is_some(),
                is_shown: !packet.is_discarded && (stated_time.is_some() || !is_timed),
            }
        };
        let entries: Vec<Entry> = packets.iter().map(entry).collect();
        // Check that the file's header lists every frame. In a fragmented MP4 file it does not: the tables are spread
        // over the whole file, so downloading only some byte ranges would not work.
        let has_table = stream.nb_frames.parse().is_ok_and(|count: usize| count >= entries.len());
        let access = match demuxer {
            _ if !is_timed || !SEEKABLE.contains(&demuxer) => Access::Sequential,
            "mpegts" | "mpeg" => Access::Search,
            "mov" if has_table => Access::Ranges,
            "matroska" => Access::Ranges,
            _ => Access::Seek,
        };
        Index { time_base: stream.time_base(), access, has_pts, entries }
    }

    /// Returns whether every timestamp is within ±`TICKS_MAX`.
    pub fn is_valid(&self) -> bool {
        self.entries.iter().all(|entry| (-TICKS_MAX..=TICKS_MAX).contains(&entry.time))
    }

    /// Returns the source time of each frame, ascending.
    pub fn times(&self) -> Vec<i64> {
        let mut times: Vec<i64> = self.entries.iter().filter(|entry| entry.is_shown).map(|entry| entry.time).collect();
        times.sort_unstable();
        times
    }

    /// Converts ticks of the stream's time base to microseconds.
    pub fn us(&self, ticks: i64) -> i64 {
        rescale(ticks, self.time_base, MICROSECONDS)
    }

    /// Returns how many packets a decoder needs to produce the first frame of an intact stream.
    pub fn packets_to_first_frame(&self) -> usize {
        let first_key = self.entries.iter().position(|entry| entry.is_key).unwrap_or(0);
        let first_shown = self.entries.iter().position(|entry| entry.is_shown).unwrap_or(0);
        first_key.max(first_shown) + 2
    }

    /// Splits the video into segments, and returns the number of frames in each. That is `length` where possible.
    ///
    /// Unless `is_exact` is set, a cut is left out if it lies so far after a keyframe that decoding up to it would be
    /// expensive, or if it would leave a very short last segment.
    pub fn segments(&self, length: usize, is_exact: bool) -> Vec<u32> {
        let times = self.times();
        let first_frame_at = |time: i64| times.partition_point(|other| *other < time);

        // A cut's preroll is the number of frames since the previous keyframe, which are decoded only to be dropped.
        let preroll = self.preroll(&times);
        let is_worthwhile =
            |cut: &usize| times.len() - cut > length / 4 && preroll(*cut) <= PREROLL_SEGMENTS_MAX * length;
        let mut bounds = vec![0];
        if self.access != Access::Sequential {
            let cuts = (length..times.len()).step_by(length).filter(|cut| is_exact || is_worthwhile(cut));
            // Segments are spans of time, so frames with the same timestamp stay together.
            bounds.extend(cuts.take(SEGMENTS_MAX - 1).map(|cut| first_frame_at(times[cut])));
        }
        bounds.push(times.len());
        bounds.dedup();
        bounds.windows(2).map(|pair| (pair[1] - pair[0]) as u32).collect()
    }

    /// Given the number of frames in each segment, returns how many frames in total are decoded and discarded to get
    /// from the preceding keyframe to the start of each segment.
    pub fn preroll_frames(&self, segments: &[u32]) -> u64 {
        let times = self.times();
        let starts = segments.iter().scan(0, |next, frames| Some(std::mem::replace(next, *next + *frames as usize)));
        starts.map(self.preroll(&times)).map(|frames| frames as u64).sum()
    }

    /// Returns a function from a position in `times` to the number of frames since the previous keyframe.
    fn preroll<'t>(&self, times: &'t [i64]) -> impl Fn(usize) -> usize + use<'t> {
        let mut keyframe_times: Vec<i64> =
            self.entries.iter().filter(|entry| entry.is_key).map(|entry| entry.time).collect();
        keyframe_times.sort_unstable();
        move |frame| {
            let before = &keyframe_times[..keyframe_times.partition_point(|key| *key <= times[frame])];
            let Some(key) = before.last() else { return frame };
            frame - times.partition_point(|time| time < key)
        }
    }

    /// Returns the index in `entries` of the last keyframe that is shown at or before `time`. Returns `None` if there
    /// is none, or if it is the video's first keyframe, for which no seek is needed.
    ///
    /// Keyframes are compared by the time at which they are shown. The leading frames of an open GOP, which depend on
    /// the previous keyframe, are therefore decoded from that keyframe.
    fn keyframe_before(&self, time: i64) -> Option<usize> {
        let keyframes = || self.entries.iter().enumerate().filter(|(_, entry)| entry.is_key);
        let (first, _) = keyframes().next()?;
        let (latest, _) = keyframes().filter(|(_, entry)| entry.time <= time).max_by_key(|(_, entry)| entry.time)?;
        if latest > first { Some(latest) } else { None }
    }

    /// Returns the source time to seek to for the frames from `time` on, or `None` to decode from the start.
    pub fn seek_us(&self, time: i64) -> Option<i64> {
        let key = self.entries[self.keyframe_before(time)?];
        match self.access {
            // Add 1 µs, so that rounding cannot put the time before the keyframe.
            Access::Ranges | Access::Seek => Some(self.us(key.time) + 1),
            // A search is inexact, so aim somewhat before the keyframe's decoding time.
            Access::Search => Some(self.us(key.time - i64::from(key.lead)) - LEAD_US),
            Access::Sequential => None,
        }
    }

    /// Returns the timestamp from which ffmpeg must start decoding so that frame number `frame` gets its correct
    /// timestamp, `times[frame]`. If the stream has no presentation timestamps, that is some frames earlier.
    pub fn decode_from(&self, times: &[i64], frame: usize) -> i64 {
        times[frame.saturating_sub(if self.has_pts { 0 } else { DELAY_FRAMES })]
    }

    /// Returns the ranges of the file that ffmpeg reads for the frames from time `first` to `last`, or `None` if it may
    /// read anywhere.
    pub fn byte_ranges(&self, first: i64, last: i64, file_bytes: u64) -> Option<Vec<Range<u64>>> {
        if self.access != Access::Ranges || file_bytes <= 2 * ANALYSIS_BYTES {
            return None;
        }
        let slack = rescale(SEEK_SLACK_US, MICROSECONDS, self.time_base) + 1;

        // The seek may land up to `slack` before the wanted keyframe, so start at the keyframe before that point.
        let first_packet =
            self.keyframe_before(first).and_then(|key| self.keyframe_before(self.entries[key].time - slack));
        let end_packet = self.entries.iter().rposition(|entry| entry.time <= last)? + DELAY_FRAMES;
        let byte_span = |entries: &[Entry]| {
            let start = entries.iter().map(|entry| entry.offset).min()?;
            let end = entries.iter().map(|entry| entry.offset.saturating_add(entry.bytes.into())).max()?;
            Some(start.min(file_bytes)..end.min(file_bytes))
        };
        let count = self.entries.len();
        let head = byte_span(&self.entries[..count.min(2)])?;
        let all = byte_span(&self.entries)?;
        let wanted = byte_span(self.entries.get(first_packet.unwrap_or(0)..count.min(end_packet))?)?;
        // Besides the wanted frames' packets, ffmpeg needs the start and the end of the file, because the container's
        // headers and index can be in either place.
        Some(vec![
            0..file_bytes.min(head.end + ANALYSIS_BYTES),
            wanted.start.saturating_sub(MARGIN_BYTES)..file_bytes.min(wanted.end + MARGIN_BYTES),
            all.end.saturating_sub(MARGIN_BYTES)..file_bytes,
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an index in milliseconds from each packet's PTS and whether it is a keyframe.
    fn index(packets: impl Iterator<Item = (i64, bool)>) -> Index {
        let entry = |(time, is_key)| Entry { time, lead: 0, offset: 0, bytes: 0, is_key, is_shown: true };
        Index { time_base: (1, 1000), access: Access::Seek, has_pts: true, entries: packets.map(entry).collect() }
    }

    #[test]
    fn cuts_avoid_short_remainders_long_prerolls_and_equal_timestamps() {
        let with_gop = |frames: i64, gop: i64| index((0..frames).map(|frame| (frame, frame % gop == 0)));
        assert_eq!(with_gop(310, 7).segments(100, false), [100, 100, 110]);
        assert_eq!(with_gop(310, 7).segments(100, true), [100, 100, 100, 10]);
        assert_eq!(with_gop(140, 120).segments(10, false), [10, 10, 10, 10, 10, 10, 10, 10, 40, 10, 10]);
        assert_eq!(with_gop(310, 7).preroll_frames(&[100, 100, 110]), 100 % 7 + 200 % 7);
        assert_eq!(index((0..8).map(|frame| (frame / 2, true))).segments(3, true), [2, 4, 2]);
    }

    #[test]
    fn leading_frames_of_an_open_gop_are_decoded_from_the_previous_keyframe() {
        let times = [0, 30, 10, 20, 60, 40, 50, 90, 70, 80];
        let index = index(times.into_iter().map(|time| (time, time % 30 == 0)));
        assert_eq!([20, 50, 60].map(|time| index.seek_us(time)), [None, Some(30_001), Some(60_001)]);
    }
}
