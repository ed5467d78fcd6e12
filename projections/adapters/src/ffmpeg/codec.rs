//! The allowlist of codecs, encoder options and filters, and their translation to ffmpeg arguments.
//!
//! Only numbers and the names listed here ever reach a command line. Client-supplied strings never do.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Container format of the output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Container {
    Mp4,
    Mov,
    Mkv,
}

impl Container {
    /// Names in variant order.
    pub const NAMES: [&'static str; 3] = ["mp4", "mov", "mkv"];

    pub fn name(self) -> &'static str {
        Container::NAMES[self as usize]
    }
}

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

const PIXELS_8: [&str; 3] = ["yuv420p", "yuv422p", "yuv444p"];
const PIXELS: [&str; 8] =
    ["yuv420p", "yuv422p", "yuv444p", "yuv420p10le", "yuv422p10le", "yuv444p10le", "gray", "gray10le"];
const PRESETS: [&str; 9] =
    ["ultrafast", "superfast", "veryfast", "faster", "fast", "medium", "slow", "slower", "veryslow"];
const SPEEDS: [&str; 14] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13"];

impl VideoCodec {
    pub const ALL: [VideoCodec; 5] =
        [VideoCodec::X264, VideoCodec::X265, VideoCodec::SvtAv1, VideoCodec::Vp9, VideoCodec::Ffv1];
    /// Names in the order of [`VideoCodec::ALL`].
    pub const NAMES: [&'static str; 5] = ["libx264", "libx265", "libsvtav1", "libvpx-vp9", "ffv1"];

    pub fn name(self) -> &'static str {
        VideoCodec::NAMES[self as usize]
    }

    /// Whether `container` supports this codec.
    pub fn fits(self, container: Container) -> bool {
        match container {
            Container::Mp4 => self != VideoCodec::Ffv1,
            Container::Mov => !matches!(self, VideoCodec::SvtAv1 | VideoCodec::Vp9),
            Container::Mkv => true,
        }
    }

    /// Maximum `crf`, or 0 if the codec has no such option.
    pub fn crf_max(self) -> u64 {
        match self {
            VideoCodec::X264 | VideoCodec::X265 => 51,
            VideoCodec::SvtAv1 | VideoCodec::Vp9 => 63,
            VideoCodec::Ffv1 => 0,
        }
    }

    /// Whether the codec has a constant-QP mode. `qp` has the same range as `crf`.
    pub fn has_qp(self) -> bool {
        matches!(self, VideoCodec::X264 | VideoCodec::X265 | VideoCodec::SvtAv1)
    }

    pub fn has_lossless(self) -> bool {
        self != VideoCodec::SvtAv1
    }

    /// Valid values of `preset`.
    pub fn presets(self) -> &'static [&'static str] {
        match self {
            VideoCodec::X264 | VideoCodec::X265 => &PRESETS,
            VideoCodec::SvtAv1 => &SPEEDS,
            VideoCodec::Vp9 => &SPEEDS[..9],
            VideoCodec::Ffv1 => &[],
        }
    }

    /// Default quality and preset.
    pub fn defaults(self) -> (Quality, Option<&'static str>) {
        match self {
            VideoCodec::X264 => (Quality::Crf(23), Some("medium")),
            VideoCodec::X265 => (Quality::Crf(28), Some("medium")),
            VideoCodec::SvtAv1 => (Quality::Crf(35), Some("10")),
            VideoCodec::Vp9 => (Quality::Crf(32), Some("2")),
            VideoCodec::Ffv1 => (Quality::Lossless, None),
        }
    }

    /// Pixel formats that the encoder accepts.
    pub fn pixel_formats(self) -> &'static [&'static str] {
        match self {
            VideoCodec::X264 | VideoCodec::Ffv1 => &PIXELS,
            VideoCodec::X265 => &PIXELS[..6],
            VideoCodec::SvtAv1 => &["yuv420p", "yuv420p10le"],
            VideoCodec::Vp9 => &PIXELS_8,
        }
    }

    /// Estimated encoding time per pixel at the default preset, in nanoseconds.
    pub fn pixel_cost_ns(self) -> u64 {
        match self {
            VideoCodec::X264 | VideoCodec::SvtAv1 => 60,
            VideoCodec::X265 => 300,
            VideoCodec::Vp9 => 200,
            VideoCodec::Ffv1 => 15,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Quality {
    Crf(u8),
    Qp(u8),
    Lossless,
}

/// Target of the `format` filter.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PixelFormat {
    Yuv420p,
    Yuv422p,
    Yuv444p,
    Yuv420p10le,
    Yuv422p10le,
    Yuv444p10le,
    Gray,
    Gray10le,
}

impl PixelFormat {
    /// Names in variant order.
    pub const NAMES: [&'static str; 8] = PIXELS;

    pub fn name(self) -> &'static str {
        PixelFormat::NAMES[self as usize]
    }
}

/// A stateless filter: each output frame depends on a single input frame.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Filter {
    /// Width, height.
    Scale(u32, u32),
    /// Width, height, left, top.
    Crop(u32, u32, u32, u32),
    Format(PixelFormat),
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
        match *self {
            Filter::Scale(w, h) => format!("scale={w}:{h}"),
            Filter::Crop(w, h, x, y) => format!("crop={w}:{h}:{x}:{y}:exact=1"),
            Filter::Format(format) => format!("format={}", format.name()),
            Filter::Eq { brightness, contrast, saturation, gamma } => {
                format!("eq=brightness={brightness}:contrast={contrast}:saturation={saturation}:gamma={gamma}")
            }
        }
    }
}

/// Encoding settings for the output video stream.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Video {
    pub codec: VideoCodec,
    pub quality: Quality,
    /// Index into [`VideoCodec::presets`].
    pub preset: Option<u8>,
    /// Index into [`VideoCodec::pixel_formats`].
    pub pix_fmt: Option<u8>,
    pub filters: Vec<Filter>,
}

impl Video {
    pub fn lossless(&self) -> bool {
        self.quality == Quality::Lossless
    }

    /// Whether the bitstream depends on the ffmpeg build and the CPU. It does for everything except FFV1 with no
    /// filter other than `crop` and no pixel format conversion.
    pub fn depends_on_encoder(&self) -> bool {
        let alters_pixels = self.filters.iter().any(|f| !matches!(f, Filter::Crop(..)));
        self.codec != VideoCodec::Ffv1 || self.pix_fmt.is_some() || alters_pixels
    }

    /// Formats the filters as an ffmpeg filter chain with a trailing comma.
    pub fn filter_chain(&self) -> String {
        let mut chain: String = self.filters.iter().map(|f| f.to_filtergraph() + ",").collect();
        if let Some(position) = self.pix_fmt {
            chain += &format!("format={},", self.codec.pixel_formats()[usize::from(position)]);
        }
        chain
    }

    /// Returns encoder arguments for reproducible output: one thread, closed GOPs, no version string in the bitstream.
    pub fn encoder(&self) -> String {
        let preset = self.preset.map_or("", |position| self.codec.presets()[usize::from(position)]);
        let quality = match (self.quality, self.codec) {
            (Quality::Crf(crf), _) => format!("-crf {crf}"),
            (Quality::Qp(qp), _) => format!("-qp {qp}"),
            (Quality::Lossless, VideoCodec::Vp9) => "-lossless 1".into(),
            (Quality::Lossless, VideoCodec::X265 | VideoCodec::Ffv1) => String::new(),
            (Quality::Lossless, _) => "-qp 0".into(),
        };
        let options = match self.codec {
            // Strip SEI NAL units (type 6), which contain the encoder version.
            VideoCodec::X264 => format!(
                "-preset {preset} {quality} -x264-params open-gop=0:sliced-threads=0 -bsf:v filter_units=remove_types=6"
            ),
            VideoCodec::X265 => {
                let lossless = if self.lossless() { ":lossless=1" } else { "" };
                format!(
                    "-preset {preset} {quality} -tag:v hvc1 -x265-params \
                    open-gop=0:info=0:pools=none:frame-threads=1:log-level=error{lossless}"
                )
            }
            VideoCodec::SvtAv1 => format!("-preset {preset} {quality} -svtav1-params lp=1"),
            VideoCodec::Vp9 => format!("-cpu-used {preset} {quality} -b:v 0 -row-mt 0"),
            VideoCodec::Ffv1 => "-level 3 -g 1 -slices 4 -slicecrc 1".into(),
        };
        format!("-c:v {} -threads:v 1 -flags:v +bitexact {options}", self.codec.name())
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
    pub const ALL: [AudioCodec; 7] = [
        AudioCodec::Aac,
        AudioCodec::Opus,
        AudioCodec::Flac,
        AudioCodec::PcmS16,
        AudioCodec::PcmS24,
        AudioCodec::Copy,
        AudioCodec::Drop,
    ];
    /// Names in the order of [`AudioCodec::ALL`].
    pub const NAMES: [&'static str; 7] = ["aac", "libopus", "flac", "pcm_s16le", "pcm_s24le", "copy", "drop"];

    pub fn name(self) -> &'static str {
        AudioCodec::NAMES[self as usize]
    }

    /// Whether `container` supports this codec. For `copy`, see [`copy_fits`].
    pub fn fits(self, container: Container) -> bool {
        match container {
            Container::Mov => !matches!(self, AudioCodec::Flac | AudioCodec::Opus),
            Container::Mp4 => !matches!(self, AudioCodec::PcmS16 | AudioCodec::PcmS24),
            Container::Mkv => true,
        }
    }

    /// Whether the output decodes to exactly the source's samples.
    pub fn lossless(self) -> bool {
        !matches!(self, AudioCodec::Aac | AudioCodec::Opus)
    }

    /// Returns the codec to use when the spec has no `audio` list.
    pub fn default_for(container: Container, lossless: bool) -> AudioCodec {
        match (container, lossless) {
            (_, false) => AudioCodec::Aac,
            (Container::Mov, true) => AudioCodec::PcmS24,
            (Container::Mp4 | Container::Mkv, true) => AudioCodec::Flac,
        }
    }

    /// Supported channel layouts, for encoders where ffmpeg fails to negotiate one.
    pub fn channel_layouts(self) -> Option<&'static str> {
        (self == AudioCodec::Opus).then_some("mono|stereo|3.0|quad|5.0|5.1|6.1|7.1")
    }

    /// Default bitrate in bits per second, if the codec has one.
    pub fn default_bitrate(self) -> Option<u32> {
        match self {
            AudioCodec::Aac => Some(128_000),
            AudioCodec::Opus => Some(96_000),
            _ => None,
        }
    }
}

/// Whether an audio stream in `codec` can be stream-copied into `container`.
pub fn copy_fits(codec: &str, container: Container) -> bool {
    let mp4 = ["aac", "mp3", "ac3", "eac3", "alac", "opus", "flac"].contains(&codec);
    let mov =
        ["aac", "mp3", "ac3", "eac3", "alac", "pcm_s16le", "pcm_s24le", "pcm_s16be", "pcm_s24be"].contains(&codec);
    match container {
        Container::Mp4 => mp4,
        Container::Mov => mov,
        // Part files are MP4 or MOV even when the output is Matroska.
        Container::Mkv => mp4 || mov,
    }
}

/// Encoding settings for one output audio track.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Audio {
    /// Zero-based index among the source's audio tracks.
    pub track: u8,
    pub codec: AudioCodec,
    /// Bits per second. `None` if the codec has no bitrate or the encoder should derive it from the channel count.
    pub bitrate: Option<u32>,
}

impl Audio {
    /// Returns the encoder arguments.
    pub fn encoder(&self) -> String {
        let exact = if self.codec == AudioCodec::Copy { "" } else { "-threads:a 1 -flags:a +bitexact" };
        let bitrate = self.bitrate.map_or(String::new(), |bitrate| format!("-b:a {bitrate}"));
        format!("-c:a {} {exact} {bitrate}", self.codec.name())
    }
}
