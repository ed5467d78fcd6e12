//! The result document of an `ffmpeg` job.

use super::spec::Spec;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::Metadata;
use forge_spec::fields::{Field, Type, list, optional, required};
use forge_spec::results::format::{counted, rounded_to};
use forge_spec::results::report::{Content, FollowUp, Report, Summary};
use forge_spec::results::{Document, File, Numbers, list_of, unsigned, warnings_field};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The result document of an `ffmpeg` job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FfmpegResult {
    pub output: File,
    pub container: String,
    pub frames: u32,
    /// Width and height, in pixels.
    pub resolution: (u32, u32),
    pub pix_fmt: String,
    /// The unit of timestamps, in seconds, as numerator and denominator.
    pub time_base: (u32, u32),
    /// Presentation timestamp of the first frame, in units of `time_base`.
    pub first_pts: u64,
    /// Presentation timestamp of the last frame, in units of `time_base`.
    pub last_pts: u64,
    pub audio: Vec<AudioSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subtitles: Option<Vec<SubtitleSummary>>,
    pub agent_class: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// An audio track of the output.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct AudioSummary {
    pub track: u16,
    pub codec: String,
    pub channels: u8,
}

/// A subtitle track of the output.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SubtitleSummary {
    pub track: u16,
    pub codec: String,
}

impl Document for FfmpegResult {
    const KIND: &'static str = "ffmpeg";

    fn fields() -> Vec<Field> {
        let track = vec![
            required("track", unsigned(), "Index among the source's tracks of this type."),
            required("codec", Type::String, "Output codec."),
        ];
        let audio = [track.clone(), vec![required("channels", unsigned(), "Number of channels.")]].concat();
        vec![
            required("output", File::describe(), "The transcoded video."),
            required("container", Type::String, "Container format of the output."),
            required("frames", unsigned(), "Number of video frames."),
            required("resolution", list(unsigned(), 2..=2), "Width and height in pixels."),
            required("pix_fmt", Type::String, "Pixel format."),
            required("time_base", list(unsigned(), 2..=2), "Timestamp unit in seconds, as numerator and denominator."),
            required("first_pts", unsigned(), "Presentation timestamp of the first frame."),
            required("last_pts", unsigned(), "Presentation timestamp of the last frame."),
            required("audio", list_of(Type::Object(audio)), "Audio tracks."),
            optional("subtitles", list_of(Type::Object(track)), "Subtitle tracks; absent with `subtitle=drop`."),
            required(
                "agent_class",
                Type::String,
                "The ffmpeg build and CPU class of the agents that encoded the video.",
            ),
            warnings_field(),
        ]
    }

    fn numbers(&self, _spec_json: &[u8]) -> Numbers {
        let (width, height) = self.resolution;
        Numbers::from([
            ("output_bytes".into(), self.output.bytes as f64),
            ("frames".into(), f64::from(self.frames)),
            ("width".into(), f64::from(width)),
            ("height".into(), f64::from(height)),
        ])
    }

    fn summary(&self, _spec_json: &[u8]) -> Summary {
        Summary::count(self.frames.into(), "frame")
    }

    fn report(&self, spec: &Value, metadata: &Metadata) -> Report {
        let mut report = Report { warnings: self.warnings.clone(), ..Report::default() };
        let metadata_field = |name: &str| metadata.get(name).unwrap_or(&Value::Null);
        let codec = metadata_field("codec").as_str().unwrap_or("unknown codec");
        report.caption = format!("Transcoded with {codec} to {}", self.container);
        report.statistic("Video", format!("{codec}, {}", self.summary(&[])));
        report.statistic("Container", &self.container);
        for (label, name, unit) in [("Duration", "seconds", "s"), ("Frame rate", "fps", "fps")] {
            if let Some(value) = metadata_field(name).as_f64() {
                report.statistic(label, format!("{} {unit}", rounded_to(value, 4)));
            }
        }
        report.statistic("Resolution", format!("{} × {}", self.resolution.0, self.resolution.1));
        report.statistic("Pixel format", &self.pix_fmt);
        for AudioSummary { track, codec, channels } in &self.audio {
            report.statistic(format!("Audio {track}"), format!("{codec}, {}", counted((*channels).into(), "channel")));
        }
        for SubtitleSummary { track, codec } in self.subtitles.iter().flatten() {
            report.statistic(format!("Subtitles {track}"), codec);
        }

        let output = report.file("output", "Video", &self.container, self.output);
        report.named_after = Spec::deserialize(spec).ok().map(|spec| spec.input);
        let is_playable = self.container != "mkv" && codec != "ffv1";
        if is_playable {
            report.section("Preview", Content::Video(output));
        }
        let reason = if !is_playable {
            "Browsers cannot play this format."
        } else if codec == "libx265" {
            "Some browsers cannot play H.265."
        } else {
            return report;
        };
        let video = json!({"codec": "libx264", "args": {"pix_fmt": "yuv420p"}});
        let spec = json!({"input": self.output.digest, "video": video, "container": "mp4"});
        report.follow_up = Some(FollowUp { reason, action: "Transcode to H.264 for preview", spec });
        report
    }
}
