//! The containers, codecs and filters that a spec can name.

use alloc::format;
use alloc::string::String;
use core::fmt;
use serde::{Deserialize, Serialize};

/// A name that is safe to put on ffmpeg's command line, such as `yuv420p` or `bt2020-10`. It has only letters, digits,
/// `_` and `-`, and starts with a letter or digit.
///
/// A spec, a source video or another agent can supply only numbers and such names to a command line. They can therefore
/// never inject an option, a path or filtergraph syntax.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Word(String);

impl Word {
    const BYTES_MAX: usize = 32;

    /// Returns `None` unless `text` has at most 32 ASCII letters, digits, `_` and `-`, and starts with a letter or
    /// digit.
    pub fn new(text: &str) -> Option<Word> {
        let is_word = text.len() <= Word::BYTES_MAX
            && text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
        is_word.then(|| Word(text.into()))
    }

    /// Like [`Word::new`], but falls back to `unknown`.
    pub fn or_unknown(text: &str) -> Word {
        Word::new(text).unwrap_or_else(|| Word("unknown".into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Word {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Word, &'static str> {
        Word::new(&text).ok_or("expected letters, digits, `_` and `-`")
    }
}

impl fmt::Display for Word {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Container format of the output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Container {
    Mp4,
    Mov,
    Mkv,
    Webm,
}

impl Container {
    /// Names in variant order.
    pub const NAMES: [&'static str; 4] = ["mp4", "mov", "mkv", "webm"];

    /// Returns the name used in specs.
    pub fn name(self) -> &'static str {
        Container::NAMES[self as usize]
    }

    /// Whether this is Matroska or its subset WebM, whose timestamps are whole milliseconds.
    pub fn is_matroska(self) -> bool {
        matches!(self, Container::Mkv | Container::Webm)
    }

    /// The codec to which text subtitles are converted if they cannot be copied.
    pub fn subtitle_codec(self) -> &'static str {
        match self {
            Container::Mp4 | Container::Mov => "mov_text",
            Container::Mkv => "subrip",
            Container::Webm => "webvtt",
        }
    }
}

/// The encoder for the video.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VideoCodec {
    #[serde(rename = "libx264")]
    X264,
    #[serde(rename = "libx265")]
    X265,
    #[serde(rename = "libsvtav1")]
    SvtAv1,
    #[serde(rename = "libvpx-vp9")]
    Vp9,
    #[serde(rename = "ffv1")]
    Ffv1,
}

/// The pixel formats that a spec can ask for.
pub const PIXEL_FORMATS: [&str; 8] =
    ["yuv420p", "yuv422p", "yuv444p", "yuv420p10le", "yuv422p10le", "yuv444p10le", "gray", "gray10le"];
const PRESETS: [&str; 9] =
    ["ultrafast", "superfast", "veryfast", "faster", "fast", "medium", "slow", "slower", "veryslow"];
const SPEEDS: [&str; 14] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13"];

impl VideoCodec {
    pub const ALL: [VideoCodec; 5] =
        [VideoCodec::X264, VideoCodec::X265, VideoCodec::SvtAv1, VideoCodec::Vp9, VideoCodec::Ffv1];
    /// Names in the order of [`VideoCodec::ALL`].
    pub const NAMES: [&'static str; 5] = ["libx264", "libx265", "libsvtav1", "libvpx-vp9", "ffv1"];

    /// Returns the name used in specs.
    pub fn name(self) -> &'static str {
        VideoCodec::NAMES[self as usize]
    }

    /// The default and the maximum of `crf`, or `None` if the codec is always lossless.
    pub fn crf(self) -> Option<(u64, u64)> {
        match self {
            VideoCodec::X264 => Some((23, 51)),
            VideoCodec::X265 => Some((28, 51)),
            VideoCodec::SvtAv1 => Some((35, 63)),
            VideoCodec::Vp9 => Some((32, 63)),
            VideoCodec::Ffv1 => None,
        }
    }

    /// The default `preset` and all valid ones, or `None` if the codec has no presets.
    pub fn presets(self) -> Option<(&'static str, &'static [&'static str])> {
        match self {
            VideoCodec::X264 | VideoCodec::X265 => Some(("medium", &PRESETS)),
            VideoCodec::SvtAv1 => Some(("10", &SPEEDS)),
            VideoCodec::Vp9 => Some(("2", &SPEEDS[..9])),
            VideoCodec::Ffv1 => None,
        }
    }

    /// The preset for the first pass of a two-pass encode. It is the fastest preset whose output sizes are still
    /// representative of the slower ones.
    pub fn analysis_preset(self) -> &'static str {
        match self {
            VideoCodec::X264 => "veryfast",
            VideoCodec::X265 | VideoCodec::Ffv1 => "ultrafast",
            VideoCodec::SvtAv1 => "12",
            VideoCodec::Vp9 => "8",
        }
    }

    /// Valid values of `pix_fmt`.
    pub fn pixel_formats(self) -> &'static [&'static str] {
        match self {
            VideoCodec::X264 | VideoCodec::Ffv1 => &PIXEL_FORMATS,
            VideoCodec::X265 | VideoCodec::Vp9 => &PIXEL_FORMATS[..6],
            VideoCodec::SvtAv1 => &["yuv420p", "yuv420p10le"],
        }
    }

    /// The usual length of a video segment, in frames. It is roughly a multiple of the encoder's default keyframe
    /// interval, so cutting there adds no keyframes compared with encoding the video in one piece.
    pub fn segment_unit(self) -> u32 {
        match self {
            VideoCodec::X264 | VideoCodec::X265 | VideoCodec::Ffv1 => 250,
            VideoCodec::SvtAv1 => 320,
            VideoCodec::Vp9 => 256,
        }
    }
}

/// A stateless filter: each output frame depends on a single input frame.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Filter {
    /// Scales to this width and height, in pixels.
    Scale(u32, u32),
    /// Crops to a rectangle, given as its width, height, left edge and top edge, in pixels.
    Crop(u32, u32, u32, u32),
    Format(Word),
    Eq {
        brightness: f64,
        contrast: f64,
        saturation: f64,
        gamma: f64,
    },
}

impl Filter {
    /// Formats the filter in ffmpeg's filtergraph syntax.
    pub fn to_filtergraph(&self) -> String {
        match self {
            Filter::Scale(w, h) => format!("scale={w}:{h}"),
            Filter::Crop(w, h, x, y) => format!("crop={w}:{h}:{x}:{y}:exact=1"),
            Filter::Format(format) => format!("format={format}"),
            Filter::Eq { brightness, contrast, saturation, gamma } => {
                format!("eq=brightness={brightness}:contrast={contrast}:saturation={saturation}:gamma={gamma}")
            }
        }
    }
}

/// The encoder for an audio track, or `copy` or `drop`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AudioCodec {
    Aac,
    #[serde(rename = "libopus")]
    Opus,
    Flac,
    #[serde(rename = "pcm_s16le")]
    PcmS16,
    #[serde(rename = "pcm_s24le")]
    PcmS24,
    Copy,
    Drop,
}

impl AudioCodec {
    /// Names in variant order.
    pub const NAMES: [&'static str; 7] = ["aac", "libopus", "flac", "pcm_s16le", "pcm_s24le", "copy", "drop"];

    /// Returns the name used in specs.
    pub fn name(self) -> &'static str {
        AudioCodec::NAMES[self as usize]
    }

    /// Returns whether the encoder takes a target bitrate.
    pub fn has_bitrate(self) -> bool {
        matches!(self, AudioCodec::Aac | AudioCodec::Opus)
    }
}
