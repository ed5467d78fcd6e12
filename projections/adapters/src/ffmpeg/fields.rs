//! The fields of an `ffmpeg` spec, and of `video.args` for each codec.

use super::codec::{AudioCodec, Container, PixelFormat, Quality, VideoCodec};
use crate::fields::{Field, Kind, Type, Variant, between, list, optional, required, with_default};
use alloc::vec;
use alloc::vec::Vec;
use serde_json::{Value, json};

/// Largest width or height. Units: pixels.
const SIDE_MAX: u64 = 16_384;
const CELL_FRAMES_MAX: u64 = 100_000;
const TRACKS_MAX: usize = 32;
const FILTERS_MAX: usize = 16;

const INPUT: &str = "blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85";

pub fn describe() -> Kind {
    let video = vec![
        required("codec", Type::Enum(&VideoCodec::WORDS), "Video encoder. `mp4` cannot hold `ffv1`; `mov` holds neither `libsvtav1` nor `libvpx-vp9`."),
        optional("args", Type::Variants, "Options of the encoder, below."),
        with_default("filters", list(Type::Object(filters()), 0..=FILTERS_MAX), json!([]), "Applied to each frame, in this order. Each item has one field."),
        optional("cell_frames", Type::Integer(1..=CELL_FRAMES_MAX), "Length of the pieces that are encoded independently. Without it 2 seconds, or the longest distance of the source's key frames.").unit("frames"),
    ];
    let track = vec![
        required("track", Type::Integer(0..=255), "Number of the source's audio track, from 0."),
        required(
            "codec",
            Type::Enum(&AudioCodec::WORDS),
            "Audio encoder; `copy` keeps the source's data, `drop` leaves the track out. `mp4` cannot hold PCM, `mov` neither `flac` nor `libopus`.",
        ),
        optional("bitrate", Type::Integer(6_000..=510_000), "For `aac` (without it 128,000) and `libopus` (96,000).")
            .unit("bit/s"),
    ];
    Kind {
        name: "ffmpeg",
        summary: "Transcodes a video. This needs agents with `ffmpeg` and `ffprobe` on their `PATH`. \
                  The time stamps are those of a single run of ffmpeg, and so are the pixels if the codec is lossless.",
        fields: vec![
            required("input", Type::Blob, "The video."),
            required("video", Type::Object(video), "The video stream."),
            optional(
                "audio",
                list(Type::Object(track), 0..=TRACKS_MAX),
                "The audio tracks of the output; `[]` for none. Without it every track of the source, in a codec that suits the container.",
            ),
            required("container", Type::Enum(&Container::WORDS), "Format of the output."),
            with_default("subtitle", Type::Enum(&["drop", "copy"]), "drop", "`copy` keeps text subtitles."),
            with_default(
                "keep_offset",
                Type::Boolean,
                false,
                "Keeps the time stamps of the source. Otherwise the output starts at 0.",
            ),
            with_default(
                "strict",
                Type::Boolean,
                false,
                "Rejects damaged sources that could only be transcoded with warnings.",
            ),
        ],
        variants: VideoCodec::ALL.into_iter().map(args).collect(),
        example: example("libx264"),
    }
}

fn example(codec: &str) -> Value {
    json!({"input": INPUT, "video": {"codec": codec}, "container": "mkv"})
}

fn filters() -> Vec<Field> {
    let side = || Type::Integer(1..=SIDE_MAX);
    let colour = |name, default: f64, min, max| with_default(name, between(min, max), default, "As in ffmpeg.");
    let colours = vec![
        colour("brightness", 0.0, -1.0, 1.0),
        colour("contrast", 1.0, -10.0, 10.0),
        colour("saturation", 1.0, 0.0, 3.0),
        colour("gamma", 1.0, 0.1, 10.0),
    ];
    vec![
        optional("scale", list(side(), 2..=2), "Scales to width and height.").unit("pixels"),
        optional("crop", list(Type::Integer(0..=SIDE_MAX), 4..=4), "Crops to width, height, left, top.").unit("pixels"),
        optional("format", Type::Enum(&PixelFormat::WORDS), "Converts to a pixel format."),
        optional("eq", Type::Object(colours), "Changes the colours."),
    ]
}

fn args(codec: VideoCodec) -> Variant {
    let (quality, preset) = codec.defaults();
    let mut fields = Vec::new();
    if codec.crf_max() > 0 {
        let crf = Type::Integer(0..=codec.crf_max());
        let meaning = "Quality; lower is better. Excludes `qp` and `lossless`.";
        fields.push(match quality {
            Quality::Crf(default) => with_default("crf", crf, default, meaning),
            _ => optional("crf", crf, meaning),
        });
    }
    if codec.has_qp() {
        fields.push(optional("qp", Type::Integer(0..=codec.crf_max()), "Constant quantiser, in place of `crf`."));
    }
    if codec.has_lossless() {
        let is_default = quality == Quality::Lossless;
        let meaning = if is_default { "Always true." } else { "Keeps every pixel, in place of `crf`." };
        fields.push(with_default("lossless", Type::Boolean, is_default, meaning));
    }
    if let Some(default) = preset {
        fields.push(with_default("preset", Type::Enum(codec.presets()), default, "Speed of the encoder."));
    }
    fields.push(optional("pix_fmt", Type::Enum(codec.pixel_formats()), "Pixel format. Without it that of the source."));
    Variant {
        object: "/video/args",
        selector: "/video/codec",
        value: codec.word(),
        summary: "",
        fields,
        example: example(codec.word()),
    }
}
