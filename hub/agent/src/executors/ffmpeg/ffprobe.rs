//! Runs `ffprobe` and parses its output.

use super::packets::Packet;
use super::timestamps::{TICKS_MAX, TimeBase};
use super::tool::{self, ToolError};
use crate::attempt::AgentHost;
use crate::runner::{STDOUT, Scratch};
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The option with which ffprobe lists the fields of a [`Packet`].
pub const SHOW_PACKETS: &str = "-show_entries packet=stream_index,pts,dts,duration,size,pos,flags";

/// The parts of ffprobe's JSON report on a media file that the agent uses.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Media {
    pub streams: Vec<Stream>,
    packets_and_frames: Vec<Item>,
    format: Format,
    /// Whether ffprobe reached the end of the file before its limit on the number of packets.
    #[serde(skip)]
    pub has_all_packets: bool,
}

/// Something that ffprobe has read or decoded.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Item {
    Packet(ReportedPacket),
    Frame(Frame),
    #[serde(other)]
    Other,
}

/// A [`Packet`] in the form that it has in the JSON report.
#[derive(Deserialize, Default)]
#[serde(default)]
struct ReportedPacket {
    stream_index: u16,
    pts: Option<i64>,
    dts: Option<i64>,
    duration: Option<i64>,
    size: String,
    pos: String,
    flags: String,
}

impl ReportedPacket {
    fn to_packet(&self) -> Packet {
        Packet {
            pts: self.pts.filter(is_in_range),
            dts: self.dts.filter(is_in_range),
            duration: self.duration.filter(is_in_range).unwrap_or(0).max(0),
            offset: self.pos.parse().ok(),
            bytes: self.size.parse().unwrap_or(0),
            is_key: self.flags.starts_with('K'),
            is_discarded: self.flags.contains('D'),
        }
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Format {
    format_name: String,
    start_time: String,
}

/// An item of side data, such as HDR metadata.
pub type SideData = BTreeMap<String, Value>;

/// One stream of a media file, as ffprobe describes it.
#[derive(Deserialize, Default, Clone)]
#[serde(default)]
pub struct Stream {
    pub index: u16,
    /// Index among the source's streams of the same type.
    #[serde(skip)]
    pub number: u16,
    pub codec_type: String,
    pub codec_name: String,
    pub codec_tag_string: String,
    pub profile: String,
    time_base: String,
    pub width: u32,
    pub height: u32,
    pub sample_aspect_ratio: String,
    pub field_order: String,
    pub nb_frames: String,
    sample_rate: String,
    pub channels: u32,
    pub disposition: BTreeMap<String, u8>,
    tags: BTreeMap<String, String>,
    pub side_data_list: Vec<SideData>,
}

/// A decoded video frame. Properties that the stream leaves unspecified are empty.
#[derive(Deserialize, Default, Clone)]
#[serde(default)]
pub struct Frame {
    media_type: String,
    stream_index: u16,
    pub width: u32,
    pub height: u32,
    pub pix_fmt: String,
    pub interlaced_frame: u8,
    pub color_range: String,
    pub color_space: String,
    pub color_primaries: String,
    pub color_transfer: String,
    pub side_data_list: Vec<SideData>,
}

/// Parses two numbers such as `1/25` or `4:3`.
pub fn ratio(text: &str) -> Option<(u32, u32)> {
    let (num, den) = text.split_once(['/', ':'])?;
    Some((num.parse().ok()?, den.parse().ok()?))
}

impl Stream {
    /// Returns the stream's seconds per tick, or 1 if ffprobe reported none.
    pub fn time_base(&self) -> TimeBase {
        ratio(&self.time_base).unwrap_or((1, 1))
    }

    /// Returns the audio sample rate in Hz, or 0 if it is unknown.
    pub fn sample_rate(&self) -> u32 {
        self.sample_rate.parse().unwrap_or(0)
    }

    /// Returns the decoder that reads the alpha channel of a VP8 or VP9 stream, if it has one.
    pub fn alpha_decoder(&self) -> Option<&'static str> {
        let has_alpha = self.tags.iter().any(|(name, value)| name.eq_ignore_ascii_case("alpha_mode") && value == "1");
        match self.codec_name.as_str() {
            "vp8" if has_alpha => Some("libvpx"),
            "vp9" if has_alpha => Some("libvpx-vp9"),
            _ => None,
        }
    }

    /// Returns whether the stream is cover art.
    pub fn is_cover(&self) -> bool {
        self.disposition.get("attached_pic") == Some(&1)
    }

    /// Returns whether the stream is video other than cover art.
    pub fn is_video(&self) -> bool {
        self.codec_type == "video" && !self.is_cover()
    }

    /// Names the stream in a message, such as "audio track 1 (`dts`)".
    pub fn label(&self) -> String {
        if self.is_cover() {
            return "the cover art".into();
        }
        let name = if self.codec_name.is_empty() { &self.codec_tag_string } else { &self.codec_name };
        let name: String = name.chars().filter(char::is_ascii_graphic).take(32).collect();
        match self.codec_type.as_str() {
            "attachment" => "the attachments".into(),
            kind @ ("video" | "audio" | "subtitle") => format!("{kind} track {} (`{name}`)", self.number),
            _ => format!("data track {} (`{name}`)", self.number),
        }
    }
}

impl Media {
    /// Runs ffprobe on a file in the scratch directory, which one of the listed `demuxers` must recognize. ffprobe
    /// describes the streams, and lists and decodes the first `packets_max` packets. The inner error means that it
    /// could not read the file.
    ///
    /// # Errors
    /// See [`tool::ffmpeg`].
    pub fn probe(
        (file, demuxers): (&str, &str),
        packets_max: usize,
        options: &str,
        scratch: &Scratch,
        host: &mut dyn AgentHost,
    ) -> Result<Result<Media, ToolError>, Stop> {
        let args = format!(
            "-v warning -show_streams -show_format -show_frames {SHOW_PACKETS} -read_intervals %+#{packets_max} \
            {options} -of json=compact=1 {}",
            tool::input(file, demuxers)
        );
        if let Err(error) = tool::ffprobe(&args, scratch, host)? {
            return Ok(Err(error));
        }
        let mut media = match serde_json::from_str::<Media>(&scratch.text(STDOUT)?) {
            Ok(media) => media.numbered(),
            Err(error) => return Ok(Err(ToolError(format!("failed to parse ffprobe's output: {error}")))),
        };
        let packet_count = media.packets().count();
        media.has_all_packets = packet_count < packets_max;
        Ok(Ok(media))
    }

    /// Numbers the streams of each type from 0.
    fn numbered(mut self) -> Media {
        let mut counts: BTreeMap<String, u16> = BTreeMap::new();
        for stream in &mut self.streams {
            let count = counts.entry(stream.codec_type.clone()).or_default();
            stream.number = *count;
            *count = count.saturating_add(1);
            // ffprobe uses ffmpeg's built-in VP8 and VP9 decoders, which ignore the alpha channel, and cannot be told
            // to use libvpx. If the stream has alpha, correct the pixel format to the one that libvpx will produce.
            if stream.alpha_decoder().is_some() {
                for item in &mut self.packets_and_frames {
                    if let Item::Frame(frame) = item
                        && frame.stream_index == stream.index
                        && frame.pix_fmt == "yuv420p"
                    {
                        frame.pix_fmt = "yuva420p".into();
                    }
                }
            }
        }
        self
    }

    /// The first name of the demuxer, such as `mov` or `matroska`.
    pub fn demuxer(&self) -> &str {
        self.format.format_name.split(',').next().unwrap_or_default()
    }

    /// Start time of the earliest stream, or 0 if it is unknown.
    pub fn start_us(&self) -> i64 {
        // ffprobe prints seconds with six decimals, so removing the point gives microseconds.
        self.format.start_time.replace('.', "").parse().unwrap_or(0).clamp(-TICKS_MAX, TICKS_MAX)
    }

    /// Returns the first video frame that ffprobe decoded from a stream.
    pub fn first_frame(&self, stream: u16) -> Option<&Frame> {
        self.packets_and_frames.iter().find_map(|item| match item {
            Item::Frame(frame) if frame.media_type == "video" && frame.stream_index == stream => Some(frame),
            _ => None,
        })
    }

    /// Returns the packets that ffprobe has read in file order, each with the index of its stream.
    pub fn packets(&self) -> impl Iterator<Item = (u16, Packet)> {
        self.packets_and_frames.iter().filter_map(|item| match item {
            Item::Packet(packet) => Some((packet.stream_index, packet.to_packet())),
            _ => None,
        })
    }

    /// Returns the packets that ffprobe has read from one stream, in file order.
    pub fn packets_of(&self, stream: u16) -> Vec<Packet> {
        self.packets().filter(|(index, _)| *index == stream).map(|(_, packet)| packet).collect()
    }
}

/// Returns the timestamps of the frames in one stream of a file that a shard has written, in ticks and ascending.
///
/// # Errors
/// Fails with `output_mismatch` if the file cannot be read.
pub fn frame_times(file: &str, stream: usize, scratch: &Scratch, host: &mut dyn AgentHost) -> Result<Vec<i64>, Stop> {
    let args = format!(
        "-v error -select_streams {stream} -show_entries packet=pts,flags -of csv {}",
        tool::input(file, tool::OUTPUT_DEMUXERS)
    );
    tool::ffprobe(&args, scratch, host)?.map_err(|error| error.into_stop(FailureCode::OutputMismatch))?;
    let mut times = Vec::new();
    for line in tool::lines(STDOUT, scratch)? {
        // An edit list hides the packets that are flagged `D`.
        if let ["packet", pts, flags, ..] = line.split(',').collect::<Vec<_>>()[..]
            && !flags.contains('D')
        {
            times.extend(timestamp(pts));
        }
    }
    times.sort_unstable();
    Ok(times)
}

fn is_in_range(ticks: &i64) -> bool {
    (-TICKS_MAX..=TICKS_MAX).contains(ticks)
}

/// Parses a timestamp in ticks. Returns `None` if `text` is not a number, or if its magnitude exceeds [`TICKS_MAX`].
pub fn timestamp(text: &str) -> Option<i64> {
    text.parse::<i64>().ok().filter(is_in_range)
}
