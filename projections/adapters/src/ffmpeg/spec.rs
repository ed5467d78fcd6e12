//! The spec of an `ffmpeg` job.

use super::codec::{Audio, AudioCodec, Container, Filter, Quality, Video, VideoCodec};
use super::fields::describe;
use super::source_index::OutputAudio;
use super::source_index::SourceIndex;
use crate::faults::Faults;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Not;
use forge_event::Digest;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A validated spec. Field order defines the canonical JSON.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Spec {
    pub input: Digest,
    video: VideoStream,
    /// `None` selects every source track, in a codec that the container supports.
    audio: Option<Vec<Track>>,
    pub container: Container,
    subtitle: String,
    /// Whether the output keeps the source's timestamps instead of starting at 0.
    pub keep_offset: bool,
    /// Whether a damaged source fails the job instead of producing warnings.
    pub strict: bool,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct VideoStream {
    codec: VideoCodec,
    args: Args,
    filters: Vec<Filter>,
    cell_frames: Option<u32>,
}

/// Encoder options. After validation, exactly one of `crf`, `qp` and `lossless` is set.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
struct Args {
    #[serde(skip_serializing_if = "Option::is_none")]
    crf: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    qp: Option<u8>,
    #[serde(skip_serializing_if = "Not::not")]
    lossless: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    preset: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pix_fmt: Option<String>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Track {
    track: u8,
    codec: AudioCodec,
    #[serde(skip_serializing_if = "Option::is_none")]
    bitrate: Option<u32>,
}

impl Spec {
    /// Parses and validates a submitted spec.
    pub fn read(value: &Value, faults: &mut Faults) -> Option<Spec> {
        let read = describe().read(value, faults);
        for fault in faults.iter_mut().filter(|fault| ["wrong-type", "out-of-range"].contains(&fault.code)) {
            // Report a bad element against the filter as a whole.
            if let Some(name) = ["/scale", "/crop"].into_iter().find(|name| fault.pointer.contains(name)) {
                fault.pointer.truncate(fault.pointer.find(name).map_or(0, |at| at + name.len()));
                fault.code = "out-of-range";
            }
        }
        let mut spec: Spec = read?;
        spec.video.args.check(spec.video.codec, &value["video"]["args"], faults);
        for (i, filter) in spec.video.filters.iter().enumerate() {
            if let Filter::Crop(0, ..) | Filter::Crop(_, 0, ..) = filter {
                let pointer = format!("/spec/video/filters/{i}/crop");
                faults.add(
                    pointer,
                    "out-of-range",
                    "the crop area is empty",
                    "use [width, height, left, top] with a positive width and height",
                );
                return None;
            }
        }
        spec.check_audio(faults);
        spec.check_container(faults);
        Some(spec)
    }

    fn check_audio(&mut self, faults: &mut Faults) {
        let mut tracks: Vec<u8> = Vec::new();
        for (i, Track { track, codec, bitrate }) in self.audio.iter_mut().flatten().enumerate() {
            if tracks.contains(track) {
                let detail = format!("track {track} is listed twice");
                faults.add(format!("/spec/audio/{i}/track"), "duplicate", detail, "remove one of the entries");
            }
            tracks.push(*track);
            if bitrate.is_some() && codec.default_bitrate().is_none() {
                let detail = format!("`{}` does not support `bitrate`", codec.name());
                faults.add(format!("/spec/audio/{i}/bitrate"), "not-applicable", detail, "remove this field");
            }
            *bitrate = bitrate.or(codec.default_bitrate());
        }
    }

    fn check_container(&self, faults: &mut Faults) {
        let (container, codec) = (self.container, self.video.codec);
        let word = container.name();
        if !codec.fits(container) {
            let detail = format!("`{word}` does not support `{}`", codec.name());
            let others = [Container::Mp4, Container::Mov, Container::Mkv].into_iter().filter(|c| codec.fits(*c));
            let others: Vec<&str> = others.map(Container::name).collect();
            let fix = format!("set `container` to {}", others.join(" or "));
            faults.add("/spec/video/codec", "unsupported-codec", detail, &fix);
        }
        for (i, track) in self.audio.iter().flatten().enumerate().filter(|(_, track)| !track.codec.fits(container)) {
            let detail = format!("`{word}` does not support `{}`", track.codec.name());
            let mp4 = container == Container::Mp4;
            let fix = if mp4 { "use flac, aac or libopus" } else { "use pcm_s16le, pcm_s24le or aac" };
            faults.add(format!("/spec/audio/{i}/codec"), "unsupported-codec", detail, fix);
        }
    }

    pub fn codec(&self) -> VideoCodec {
        self.video.codec
    }

    /// Frames per segment, or `None` to derive it from the source's GOP length.
    pub fn cell_frames(&self) -> Option<u32> {
        self.video.cell_frames
    }

    /// Whether text subtitles are copied.
    pub fn copies_subtitles(&self) -> bool {
        self.subtitle == "copy"
    }

    /// Returns the video settings in the form that agents receive.
    pub fn video(&self) -> Video {
        let VideoStream { codec, args, filters, .. } = &self.video;
        let position = |word: &Option<String>, words: &[&str]| {
            let position = words.iter().position(|known| Some(*known) == word.as_deref())?;
            Some(position as u8)
        };
        let quality = args.crf.map(Quality::Crf).or(args.qp.map(Quality::Qp)).unwrap_or(Quality::Lossless);
        let (preset, pix_fmt) =
            (position(&args.preset, codec.presets()), position(&args.pix_fmt, codec.pixel_formats()));
        Video { codec: *codec, quality, preset, pix_fmt, filters: filters.clone() }
    }

    /// Returns the output's audio tracks for this source.
    pub fn output_tracks(&self, index: &SourceIndex) -> Vec<Audio> {
        let codec = AudioCodec::default_for(self.container, self.video.args.lossless);
        let own = |kept: &OutputAudio| Audio { track: kept.track, codec, bitrate: None };
        self.named_tracks().unwrap_or_else(|| index.output_audio.iter().map(own).collect())
    }

    /// Returns the listed audio tracks that are not dropped, or `None` if the spec has no `audio` list.
    pub fn named_tracks(&self) -> Option<Vec<Audio>> {
        let kept = self.audio.as_ref()?.iter().filter(|track| track.codec != AudioCodec::Drop);
        Some(kept.map(|&Track { track, codec, bitrate }| Audio { track, codec, bitrate }).collect())
    }

    /// Whether every stream uses a lossless codec.
    pub fn lossless(&self) -> bool {
        let mut tracks = self.audio.iter().flatten().filter(|track| track.codec != AudioCodec::Drop);
        self.video.args.lossless && tracks.all(|track| track.codec.lossless())
    }

    /// Whether the output depends on the ffmpeg build and the CPU, in which case all shards need the same agent class.
    pub fn depends_on_encoder(&self) -> bool {
        let is_bound = self.container == Container::Mkv || self.copies_subtitles();
        self.video().depends_on_encoder() || !self.lossless() || is_bound
    }
}

impl Args {
    /// Checks for conflicting options and normalizes the rate control. `given` is the JSON as submitted.
    fn check(&mut self, codec: VideoCodec, given: &Value, faults: &mut Faults) {
        let is_given = |name: &&str| !matches!(given[*name], Value::Null | Value::Bool(false));
        let qualities: Vec<&str> = ["crf", "qp", "lossless"].into_iter().filter(is_given).collect();
        if let [first, second, ..] = qualities[..] {
            let detail = format!("`{first}` and `{second}` are mutually exclusive");
            faults.add(format!("/spec/video/args/{second}"), "conflicting", detail, "remove one of them");
        }
        self.crf = self.crf.filter(|_| qualities.is_empty() || qualities[0] == "crf");
        // In 8-bit x264, `qp=0` means lossless.
        if codec == VideoCodec::X264 && self.qp == Some(0) {
            (self.qp, self.lossless) = (None, true);
        }
        if codec == VideoCodec::Ffv1 && !self.lossless {
            let detail = "`ffv1` is always lossless";
            faults.add("/spec/video/args/lossless", "out-of-range", detail, "remove this field");
        }
        if codec == VideoCodec::X264 && self.lossless && self.pix_fmt.iter().any(|format| format.contains("10le")) {
            let detail = "`libx264` is lossless only with 8-bit pixel formats";
            let fix = "use ffv1 or libx265, or an 8-bit `pix_fmt`";
            faults.add("/spec/video/args/pix_fmt", "conflicting", detail, fix);
        }
    }
}
