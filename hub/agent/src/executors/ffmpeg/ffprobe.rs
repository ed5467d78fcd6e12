//! Runs `ffprobe` and parses its output.

use super::timestamps::{TICKS_MAX, TimeBase, hash};
use super::tool::{self, ToolError};
use crate::attempt::AgentHost;
use crate::runner::{STDOUT, Scratch};
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The parts of ffprobe's JSON report on a media file that the agent uses.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Media {
    pub streams: Vec<Stream>,
    frames: Vec<Frame>,
    format: Format,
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
    /// Runs ffprobe on a file in the scratch directory, which one of the listed `demuxers` must recognize. `shown` has
    /// the options that select what ffprobe reports. The inner error means that ffprobe could not read the file.
    ///
    /// # Errors
    /// See [`tool::ffmpeg`].
    pub fn probe(
        (file, demuxers): (&str, &str),
        shown: &str,
        scratch: &Scratch,
        host: &mut dyn AgentHost,
    ) -> Result<Result<Media, ToolError>, Stop> {
        let args = format!("-v error {shown} -of json=compact=1 {}", tool::input(file, demuxers));
        if let Err(error) = tool::ffprobe(&args, scratch, host)? {
            return Ok(Err(error));
        }
        let parsed = serde_json::from_str::<Media>(&scratch.text(STDOUT)?);
        Ok(parsed.map(Media::numbered).map_err(|e| ToolError(format!("failed to parse ffprobe's output: {e}"))))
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
                for frame in &mut self.frames {
                    if frame.stream_index == stream.index && frame.pix_fmt == "yuv420p" {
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
        self.frames.iter().find(|frame| frame.media_type == "video" && frame.stream_index == stream)
    }
}

/// The video stream of a file that a shard has written.
#[derive(Default)]
pub struct Written {
    /// The timestamp of each frame in ticks, ascending.
    pub times: Vec<i64>,
    pub headers_hash: u32,
    /// The total size of the stream's packets.
    pub bytes: u64,
}

impl Written {
    /// Lists the packets of one stream without decoding them.
    ///
    /// # Errors
    /// Fails with `output_mismatch` if the file cannot be read.
    pub fn read(file: &str, stream: usize, scratch: &Scratch, host: &mut dyn AgentHost) -> Result<Written, Stop> {
        let args = format!(
            "-v error -select_streams {stream} -show_entries packet=pts,size,flags:stream=extradata_hash \
            -show_data_hash murmur3 -of csv {}",
            tool::input(file, tool::OUTPUT_DEMUXERS)
        );
        tool::ffprobe(&args, scratch, host)?.map_err(|error| error.into_stop(FailureCode::OutputMismatch))?;
        let mut written = Written::default();
        for line in tool::lines(STDOUT, scratch)? {
            match line.split(',').collect::<Vec<_>>()[..] {
                // An edit list hides the packets that are flagged `D`.
                ["packet", pts, size, flags, ..] if !flags.contains('D') => {
                    written.times.extend(timestamp(pts));
                    written.bytes += size.parse::<u32>().map_or(0, u64::from);
                }
                ["stream", headers, ..] => written.headers_hash = hash(headers.as_bytes()),
                _ => {}
            }
        }
        written.times.sort_unstable();
        Ok(written)
    }
}

/// Parses a timestamp in ticks. Returns `None` if `text` is not a number, or if its magnitude exceeds [`TICKS_MAX`].
pub fn timestamp(text: &str) -> Option<i64> {
    text.parse().ok().filter(|ticks| (-TICKS_MAX..=TICKS_MAX).contains(ticks))
}
