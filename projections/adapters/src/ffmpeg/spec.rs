//! The spec of an `ffmpeg` job.
//!
//! Only rules that need no knowledge of the source video are checked here. The rest is checked in the job's first
//! stage, where an agent has ffmpeg encode a few frames as a trial.

use super::codec::{AudioCodec, Container, Filter, VideoCodec, Word};
use super::fields::describe;
use super::options::{H264_LEVELS, HEVC_LEVELS, Setting};
use crate::waivers::{Doubts, Tolerance};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Not;
use forge_event::{Digest, FailureCode};
use forge_spec::faults::Faults;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// ffmpeg requires (width + 128)·(height + 128) to be less than this.
const AREA_MAX: u64 = (i32::MAX / 8) as u64;
/// The problems that fail a job unless it waives them.
pub const DOUBTS: Doubts =
    &["audio_unreadable", "colours_lost", "input_damaged", "input_truncated", "not_lossless", "track_dropped"];

/// A validated spec. Field order defines the canonical JSON.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Spec {
    pub input: Digest,
    pub video: Video,
    /// The audio tracks to keep. `None` keeps every source track, encoded with [`Spec::default_audio_codec`].
    pub audio: Option<Vec<Audio>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub downmix: Option<Downmix>,
    pub container: Container,
    pub subtitle: Subtitle,
    /// Whether the output keeps the source's timestamps instead of starting at 0.
    pub keep_offset: bool,
    /// Whether even the defects of the source that ffmpeg repairs fail the job.
    pub strict: bool,
    /// The doubts about the input that the job accepts as warnings, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waive: Vec<FailureCode>,
}

/// How the video is filtered and encoded.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Video {
    pub codec: VideoCodec,
    pub args: Args,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub width: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub height: Option<u32>,
    pub deinterlace: Deinterlace,
    pub filters: Vec<Filter>,
    pub cell_frames: Option<u32>,
}

/// Encoder options. After validation, exactly one of `crf`, `bitrate`, `qp` and `lossless` is set.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Args {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crf: Option<u8>,
    /// The target average bitrate, in bits per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bitrate: Option<u32>,
    #[serde(skip_serializing_if = "Not::not")]
    pub two_pass: bool,
    /// The cap on the bitrate, in bits per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maxrate: Option<u32>,
    /// The rate control buffer's size in bits. After validation, it is set if `maxrate` is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bufsize: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub qp: Option<u8>,
    #[serde(skip_serializing_if = "Not::not")]
    pub lossless: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preset: Option<Word>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pix_fmt: Option<Word>,
    /// The options from the codec's [table](super::options::table) that are set.
    #[serde(flatten)]
    pub options: BTreeMap<String, Setting>,
}

/// Whether to deinterlace, and whether each frame or each field becomes an output frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Deinterlace {
    Off,
    Frame,
    Field,
}

/// The channel layout to which audio is mixed down.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Downmix {
    Mono,
    Stereo,
}

/// Whether the output keeps the source's subtitles.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Subtitle {
    Copy,
    Drop,
}

/// An audio track that the spec selects, and its encoder.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Audio {
    /// Zero-based index among the source's audio tracks.
    pub track: u8,
    pub codec: AudioCodec,
    /// The target bitrate, in bits per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bitrate: Option<u32>,
}

impl Spec {
    /// Parses and validates a submitted spec.
    pub fn read(value: &Value, faults: &mut Faults) -> Option<Spec> {
        let read = describe().read(&with_codec_and_container(value), faults);
        for fault in
            faults.iter_mut().filter(|fault| [FailureCode::WrongType, FailureCode::OutOfRange].contains(&fault.code))
        {
            // Report a bad element against the filter as a whole.
            if let Some(name) = ["/scale", "/crop"].into_iter().find(|name| fault.pointer.contains(name)) {
                fault.pointer.truncate(fault.pointer.find(name).map_or(0, |at| at + name.len()));
                fault.code = FailureCode::OutOfRange;
            }
        }
        for fault in faults.iter_mut().filter(|fault| fault.code == FailureCode::WrongType) {
            if ["/spec/audio", "/spec/audio/0"].contains(&fault.pointer.as_str()) {
                fault.fix = Some(r#"use `audio=[]` for no audio, or `'audio=[{"track":0,"codec":"copy"}]'`"#.into());
            }
        }
        let mut spec: Spec = read?;
        spec.video.args.check(spec.video.codec, &value["video"]["args"], faults);
        spec.video.check_level(faults);
        spec.video.check_segment_length(faults);
        spec.video.check_filters(faults);
        spec.video.check_size(faults);
        spec.check_audio(faults);
        spec.check_container(faults);
        spec.waive.sort_unstable_by_key(|code| code.name());
        spec.waive.dedup();
        Some(spec)
    }

    /// Returns which problems with the input this job accepts.
    pub fn tolerance(&self) -> Tolerance<'_> {
        Tolerance { doubts: DOUBTS, is_strict: self.strict, waived: &self.waive }
    }

    /// Rejects a track that is listed twice, and a bitrate for a codec that takes none.
    fn check_audio(&self, faults: &mut Faults) {
        let listed = self.audio.as_deref().unwrap_or_default();
        for (i, Audio { track, codec, bitrate }) in listed.iter().enumerate() {
            if listed[..i].iter().any(|earlier| earlier.track == *track) {
                let detail = format!("track {track} is listed twice");
                faults.add(
                    format!("/spec/audio/{i}/track"),
                    FailureCode::Duplicate,
                    detail,
                    "remove one of the entries",
                );
            }
            if bitrate.is_some() && !codec.has_bitrate() {
                let detail = format!("`{}` does not support `bitrate`", codec.name());
                faults.add(format!("/spec/audio/{i}/bitrate"), FailureCode::NotApplicable, detail, "remove this field");
            }
        }
    }

    /// Rejects the video and audio codecs that the container cannot hold.
    fn check_container(&self, faults: &mut Faults) {
        let is_royalty_free = matches!(self.video.codec, VideoCodec::Vp9 | VideoCodec::SvtAv1);
        let fix = match self.container {
            Container::Webm if !is_royalty_free => {
                Some("use `video.codec=libvpx-vp9`, `video.codec=libsvtav1` or `container=mkv`")
            }
            // Reject this combination before the trial encode, because SVT-AV1 hangs if the muxer fails.
            Container::Mov if is_royalty_free => Some("use `container=mp4` or `container=mkv`"),
            _ => None,
        };
        if let Some(fix) = fix {
            let detail = format!("`{}` does not support `{}`", self.container.name(), self.video.codec.name());
            faults.add("/spec/video/codec", FailureCode::UnsupportedCodec, detail, fix);
        }
        if self.container != Container::Webm {
            return;
        }
        for (i, audio) in self.audio.iter().flatten().enumerate() {
            if !matches!(audio.codec, AudioCodec::Opus | AudioCodec::Copy | AudioCodec::Drop) {
                let detail = format!("`webm` does not support `{}`", audio.codec.name());
                let fix = "use the codec libopus, or `container=mkv`";
                faults.add(format!("/spec/audio/{i}/codec"), FailureCode::UnsupportedCodec, detail, fix);
            }
        }
    }

    /// Returns the codec to use when the spec has no `audio` list.
    pub fn default_audio_codec(&self) -> AudioCodec {
        match (self.container, self.video.args.lossless) {
            (Container::Webm, _) => AudioCodec::Opus,
            (_, false) => AudioCodec::Aac,
            (Container::Mov, true) => AudioCodec::PcmS24,
            (Container::Mp4 | Container::Mkv, true) => AudioCodec::Flac,
        }
    }
}

/// Fills in the default codec and container, which depend on each other. The codec also selects the fields of
/// `video.args`.
fn with_codec_and_container(spec: &Value) -> Value {
    let mut spec = spec.clone();
    // Assigning into a value of another type would panic. Validation rejects such a spec later.
    if spec.is_object() && (spec["video"].is_null() || spec["video"].is_object()) {
        if spec["video"]["codec"].is_null() {
            spec["video"]["codec"] = json!(if spec["container"] == "webm" { "libvpx-vp9" } else { "libx264" });
        }
        if spec["container"].is_null() && spec["video"]["codec"] == "ffv1" {
            spec["container"] = json!("mkv");
        }
    }
    spec
}

impl Video {
    /// Returns the number of output frames per source frame.
    pub fn frames_per_frame(&self) -> u32 {
        if self.deinterlace == Deinterlace::Field { 2 } else { 1 }
    }

    /// Returns the frame sizes that `filters` scale to.
    pub fn scaled_sizes(&self) -> impl Iterator<Item = (u32, u32)> {
        self.filters.iter().filter_map(|filter| match filter {
            Filter::Scale(width, height) => Some((*width, *height)),
            _ => None,
        })
    }

    /// Returns whether the spec asks for a frame size, with `width`, `height` or a filter.
    pub fn is_resized(&self) -> bool {
        self.width.or(self.height).is_some() || self.scaled_sizes().next().is_some()
    }

    /// Rejects a `level` that the codec's standard does not define.
    fn check_level(&self, faults: &mut Faults) {
        let Some(level) = self.args.level() else { return };
        let h264_levels = H264_LEVELS.map(|(level, _)| level);
        let levels: &[f64] = if self.codec == VideoCodec::X264 { &h264_levels } else { &HEVC_LEVELS };
        if !levels.contains(&level) {
            let names: Vec<String> = levels.iter().map(|level| format!("{level}")).collect();
            let detail = format!("unknown level {level}; expected one of {}", names.join(", "));
            faults.add("/spec/video/args/level", FailureCode::OutOfRange, detail, "use one of these values");
        }
    }

    /// Rejects a segment length (`cell_frames`) that is not a multiple of the keyframe interval, because every segment
    /// starts with a keyframe.
    fn check_segment_length(&self, faults: &mut Faults) {
        if let Some((length, keyint)) = self.cell_frames.zip(self.args.keyint())
            && !length.is_multiple_of(keyint)
        {
            let detail = format!("`cell_frames` must be a multiple of `keyint`, which is {keyint}, got {length}");
            let fix = format!("use `video.cell_frames={}`, or remove it", (length / keyint).max(1) * keyint);
            faults.add("/spec/video/cell_frames", FailureCode::Conflicting, detail, &fix);
        }
    }

    /// Rejects an odd `width` or `height` that the encoder cannot subsample. Nothing is checked if both are given,
    /// because they are then only upper bounds on the size.
    fn check_size(&self, faults: &mut Faults) {
        let last_filter_format = self.filters.iter().rev().find_map(|filter| match filter {
            Filter::Format(format) => Some(format),
            _ => None,
        });
        let format = self.args.pix_fmt.as_ref().or(last_filter_format).map_or("yuv420p", Word::as_str);
        let (name, side, is_subsampled) = match (self.width, self.height) {
            (Some(width), None) => ("width", width, format.starts_with("yuv42")),
            (None, Some(height)) => ("height", height, format.starts_with("yuv420")),
            _ => return,
        };
        if side % 2 == 1 && is_subsampled && !matches!(self.codec, VideoCodec::Vp9 | VideoCodec::Ffv1) {
            let detail = format!("`{}` needs an even {name} with chroma subsampling, got {side}", self.codec.name());
            let has_444 = self.codec.pixel_formats().contains(&"yuv444p");
            let fix = format!("use `video.{name}={}`{}", side - 1, if has_444 { " or `pix_fmt=yuv444p`" } else { "" });
            faults.add(format!("/spec/video/{name}"), FailureCode::OutOfRange, detail, &fix);
        }
    }

    /// Rejects an empty crop, and scaling to a larger frame than ffmpeg allows.
    fn check_filters(&self, faults: &mut Faults) {
        for (i, filter) in self.filters.iter().enumerate() {
            let pointer = |name| format!("/spec/video/filters/{i}/{name}");
            match *filter {
                Filter::Crop(0, ..) | Filter::Crop(_, 0, ..) => {
                    let fix = "use [width, height, left, top] with a positive width and height";
                    faults.add(pointer("crop"), FailureCode::OutOfRange, "the crop area is empty", fix);
                }
                Filter::Scale(width, height) if (u64::from(width) + 128) * (u64::from(height) + 128) >= AREA_MAX => {
                    let detail = format!("frame size {width}x{height} exceeds ffmpeg's limit");
                    let fix = format!("keep (width + 128) * (height + 128) below {AREA_MAX}");
                    faults.add(pointer("scale"), FailureCode::FrameTooLarge, detail, &fix);
                }
                _ => {}
            }
        }
    }
}

impl Args {
    /// Returns the keyframe interval in frames, if it is set.
    pub fn keyint(&self) -> Option<u32> {
        match self.options.get("keyint") {
            Some(Setting::Integer(frames @ 1..)) => Some(*frames),
            _ => None,
        }
    }

    /// Returns the level, such as 4.1, if it is set.
    pub fn level(&self) -> Option<f64> {
        match self.options.get("level") {
            Some(Setting::Number(level)) => Some(*level),
            _ => None,
        }
    }

    /// Returns the name of the profile, if it is set.
    pub fn profile(&self) -> Option<&str> {
        match self.options.get("profile") {
            Some(Setting::Word(name)) => Some(name.as_str()),
            _ => None,
        }
    }

    /// Checks for conflicting options and normalizes the rate control. `given` is the JSON as submitted.
    fn check(&mut self, codec: VideoCodec, given: &Value, faults: &mut Faults) {
        let is_given = |name: &&str| !matches!(given[*name], Value::Null | Value::Bool(false));
        let modes: Vec<&str> = ["crf", "bitrate", "qp", "lossless"].into_iter().filter(is_given).collect();
        if let [first, second, ..] = modes[..] {
            let detail = format!("`{first}` and `{second}` are mutually exclusive");
            faults.add(format!("/spec/video/args/{second}"), FailureCode::Conflicting, detail, "remove one of them");
        }
        // `crf` has a default, which must give way to any other mode.
        if modes.first().is_some_and(|mode| *mode != "crf") {
            self.crf = None;
        }
        let can_be_capped = self.crf.is_some() || self.bitrate.is_some() && codec != VideoCodec::SvtAv1;
        for (name, is_met, needed) in [
            ("two_pass", self.bitrate.is_some(), "`bitrate`"),
            ("bufsize", self.maxrate.is_some(), "`maxrate`"),
            ("maxrate", can_be_capped, if codec == VideoCodec::SvtAv1 { "`crf`" } else { "`crf` or `bitrate`" }),
            ("maxrate", self.bitrate <= self.maxrate, "a `bitrate` that is no higher"),
        ] {
            if is_given(&name) && !is_met {
                faults.add(
                    format!("/spec/video/args/{name}"),
                    FailureCode::Conflicting,
                    format!("`{name}` needs {needed}"),
                    &format!("use {needed}, or remove `{name}`"),
                );
            }
        }
        self.bufsize = self.bufsize.or(self.maxrate.map(|rate| (2 * rate).min(super::rate_control::BITRATE_MAX)));
        // Encoders do not convert the source to fit a profile: they fail, or declare a lower one.
        if self.pix_fmt.is_none()
            && let Some(profile) = self.profile()
        {
            self.pix_fmt = Word::new(if profile.ends_with("10") { "yuv420p10le" } else { "yuv420p" });
        }
        // In x264, `qp=0` means lossless.
        if codec == VideoCodec::X264 && self.qp == Some(0) {
            self.qp = None;
            self.lossless = true;
        }
        if codec == VideoCodec::Ffv1 && !self.lossless {
            let detail = "`ffv1` is always lossless";
            faults.add("/spec/video/args/lossless", FailureCode::OutOfRange, detail, "remove this field");
        }
    }
}
