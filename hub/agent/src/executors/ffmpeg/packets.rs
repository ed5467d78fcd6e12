//! Lists the packets of the source and of an encoded segment, without decoding them.

use super::ffprobe::{Media, SHOW_PACKETS, Stream, timestamp};
use super::timestamps::{MICROSECONDS, hash, rescale};
use super::tool::{self, INPUT};
use crate::attempt::AgentHost;
use crate::runner::{STDOUT, Scratch};
use forge_adapters::ffmpeg::outline::FRAMES_MAX;
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use std::collections::BTreeMap;

/// If a stream's timestamps jump forward by more than this many microseconds, that counts as a discontinuity. The value
/// matches ffmpeg's `dts_delta_threshold`.
pub const JUMP_US: i64 = 10_000_000;
/// If a stream's timestamps go back by more than this many microseconds, that counts as a discontinuity. A pause of
/// more than this length between two packets counts as a gap.
const GAP_US: i64 = 100_000;

/// A packet as ffprobe lists it. Timestamps are in the stream's time base.
#[derive(Clone, Copy, Default, Debug)]
pub struct Packet {
    pub pts: Option<i64>,
    pub dts: Option<i64>,
    pub duration: i64,
    /// Position in the file.
    pub offset: Option<u64>,
    pub bytes: u32,
    pub is_key: bool,
    /// Whether an edit list trims this packet.
    pub is_discarded: bool,
}

/// How often an irregularity, such as a gap or a timestamp jump, occurs in a stream, and where it first occurs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Occurrences {
    pub count: u64,
    /// Time from the start of the stream to the first place at which the counted irregularity occurs.
    pub first_us: i64,
}

impl Occurrences {
    /// Counts an occurrence, and remembers its time if it is the first.
    pub fn add(&mut self, at_us: i64) {
        if self.count == 0 {
            self.first_us = at_us;
        }
        self.count += 1;
    }
}

/// The packets of one stream.
#[derive(Debug, Default)]
pub struct StreamPackets {
    pub count: u64,
    /// All packets in file order, if this is a video stream.
    pub video: Vec<Packet>,
    pub jumps: Occurrences,
    pub gaps: Occurrences,
    /// The sum of the packets' durations and of the gaps between them.
    pub duration_us: i64,
    /// The time of the stream's first packet, the time of the latest packet so far, and that packet's duration, in
    /// microseconds. `None` until a packet with a timestamp has been seen.
    seen_us: Option<(i64, i64, i64)>,
}

impl StreamPackets {
    /// Counts the stream's next packet, and records any jump or gap between it and the previous one.
    fn add(&mut self, packet: Packet, stream: &Stream) {
        self.count += 1;
        if stream.is_video() {
            self.video.push(packet);
        }
        let us = |ticks| rescale(ticks, stream.time_base(), MICROSECONDS);
        let duration = us(packet.duration);
        self.duration_us = self.duration_us.saturating_add(duration);
        let Some(time) = packet.dts.or(packet.pts).map(us) else { return };
        let (first_time, previous_time, previous_duration) = self.seen_us.unwrap_or((time, time, 0));
        let step = time - previous_time;
        let gap = step - previous_duration;
        let lead = packet.pts.map_or(0, |pts| us(pts) - time);
        // Count a discontinuity if the time jumps forwards or backwards, or if the packet's presentation time (PTS) is
        // so far from its decoding time (DTS) that it must be corrupt.
        let has_corrupt_pts = lead.abs() > JUMP_US && lead.abs() / 16 > duration;
        if gap > JUMP_US || step < -GAP_US || has_corrupt_pts {
            self.jumps.add(previous_time - first_time);
        }
        if previous_duration > 0 && gap > GAP_US {
            self.gaps.add(previous_time + previous_duration - first_time);
        }
        self.duration_us = self.duration_us.saturating_add(gap.max(0));
        self.seen_us = Some((first_time, time, duration));
    }
}

/// The packets of a file.
#[derive(Debug)]
pub struct Listing {
    /// The packets of each stream, by stream index. Every stream has an entry.
    pub streams: BTreeMap<u16, StreamPackets>,
    pub is_truncated: bool,
    pub has_corrupt_packets: bool,
}

impl Listing {
    /// Lists the packets of [`INPUT`]. `media` is the report of the latest run of ffprobe, which is run again unless
    /// that report has all packets.
    ///
    /// # Errors
    /// Fails with `input_unreadable` or `too_many_frames`.
    pub fn read(media: &Media, scratch: &Scratch, host: &mut dyn AgentHost) -> Result<Listing, Stop> {
        if media.has_all_packets {
            return Listing::collect(&media.streams, media.packets(), scratch);
        }
        let args = format!("-v warning {SHOW_PACKETS} -of csv=p=0 {}", tool::input(INPUT, media.demuxer()));
        tool::ffprobe(&args, scratch, host)?.map_err(|error| error.into_stop(FailureCode::InputUnreadable))?;
        Listing::collect(&media.streams, tool::lines(STDOUT, scratch)?.filter_map(|line| parse(&line)), scratch)
    }

    /// Sorts the packets that ffprobe has just listed by stream, and searches its log for signs of damage.
    fn collect(
        streams: &[Stream],
        all_packets: impl Iterator<Item = (u16, Packet)>,
        scratch: &Scratch,
    ) -> Result<Listing, Stop> {
        let mut listed: BTreeMap<u16, _> = streams.iter().map(|s| (s.index, (StreamPackets::default(), s))).collect();
        let mut frames = 0;
        for (index, packet) in all_packets {
            let Some((packets, stream)) = listed.get_mut(&index) else { continue };
            packets.add(packet, stream);
            if stream.is_video() {
                frames += 1;
            }
            if frames > FRAMES_MAX {
                return Err(Stop::failed(
                    FailureCode::TooManyFrames,
                    format!("the input video exceeds the limit of {FRAMES_MAX} frames"),
                ));
            }
        }
        Ok(Listing {
            streams: listed.into_iter().map(|(index, (packets, _))| (index, packets)).collect(),
            is_truncated: tool::is_logged(&["partial file", "ended prematurely", "Truncat"], scratch)?,
            has_corrupt_packets: tool::is_logged(&["Packet corrupt", "as first byte of an EBML number"], scratch)?,
        })
    }

    /// Returns the packets of one stream.
    pub fn of(&self, stream: &Stream) -> &StreamPackets {
        &self.streams[&stream.index]
    }
}

/// The video stream of a segment that ffmpeg has encoded.
#[derive(Default)]
pub struct Written {
    /// The timestamp of each frame in ticks, ascending.
    pub times: Vec<i64>,
    pub headers_hash: u32,
    /// The total size of the stream's packets.
    pub bytes: u64,
}

impl Written {
    /// Reads the packets that ffmpeg has listed while it wrote `file`; see [`tool::listed_output`].
    ///
    /// These are the packets that the muxer was given. Whether the container has preserved them is checked once for all
    /// segments, on the joined output.
    ///
    /// # Errors
    /// Fails if the list cannot be opened.
    pub fn read(file: &str, scratch: &Scratch) -> Result<Written, Stop> {
        let mut written = Written::default();
        for line in tool::lines(&tool::packet_list(file), scratch)? {
            match line.split(',').map(str::trim).collect::<Vec<_>>()[..] {
                ["#extradata 0", _size, headers] => written.headers_hash = hash(headers.as_bytes()),
                ["0", _dts, pts, _duration, size, ..] => {
                    written.times.extend(timestamp(pts));
                    written.bytes += size.parse::<u32>().map_or(0, u64::from);
                }
                _ => {}
            }
        }
        written.times.sort_unstable();
        Ok(written)
    }
}

/// Parses a line of ffprobe's packet listing into the stream's index and the packet.
fn parse(line: &str) -> Option<(u16, Packet)> {
    let mut fields = line.split(',');
    let stream = fields.next()?.parse().ok()?;
    let pts = timestamp(fields.next()?);
    let dts = timestamp(fields.next()?);
    let duration = timestamp(fields.next()?);
    let bytes = fields.next()?.parse().ok()?;
    let offset = fields.next()?.parse().ok();
    let flags = fields.next()?;
    let is_key = flags.starts_with('K');
    let is_discarded = flags.contains('D');
    Some((stream, Packet { pts, dts, duration: duration.unwrap_or(0).max(0), offset, bytes, is_key, is_discarded }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jumps_and_gaps_are_counted_and_located() {
        let stream: Stream = serde_json::from_str(r#"{"time_base": "1/1000"}"#).expect("a stream");
        let mut packets = StreamPackets::default();
        for time in [500, 540, 580, 900, 860, 100, 140, 60_000] {
            packets.add(parse(&format!("0,{time},{time},40,9,N/A,K_")).expect("a packet").1, &stream);
        }
        assert_eq!(packets.gaps, Occurrences { count: 2, first_us: 120_000 });
        assert_eq!(packets.jumps, Occurrences { count: 2, first_us: 360_000 });
    }
}
