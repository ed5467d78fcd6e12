//! Field descriptions for `ffmpeg` specs, including the `video.args` of each codec.

use super::codec::{AudioCodec, Container, PixelFormat, Quality, VideoCodec};
use crate::fields::{Field, Kind, Type, Variant, between, list, optional, required, with_default};
use alloc::vec;
use alloc::vec::Vec;
use serde_json::{Value, json};

/// Maximum width or height, in pixels.
const SIDE_MAX: u64 = 16_384;
const SEGMENT_FRAMES_MAX: u64 = 100_000;
const TRACKS_MAX: usize = 32;
const FILTERS_MAX: usize = 16;

const INPUT: &str = "blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85";

pub fn describe() -> Kind {
    let video = vec![
        required("codec", Type::Enum(&VideoCodec::NAMES), "Video encoder. `mp4` does not support `ffv1`; `mov` does not support `libsvtav1` or `libvpx-vp9`."),
        optional("args", Type::Variants, "Encoder options. They depend on the codec; see below."),
        with_default("filters", list(Type::Choice(filters()), 0..=FILTERS_MAX), json!([]), "Filter chain, applied in order. Each item is an object with exactly one filter."),
        optional("cell_frames", Type::Integer(1..=SEGMENT_FRAMES_MAX), "Length of the independently encoded segments. Defaults to the source's longest GOP, clamped to between 2 and 10 seconds.").unit("frames"),
    ];
    let track = vec![
        required("track", Type::Integer(0..=255), "Zero-based index of the audio track in the source."),
        required(
            "codec",
            Type::Enum(&AudioCodec::NAMES),
            "Audio encoder. `copy` passes the stream through without re-encoding, and `drop` omits it. `mp4` does not support PCM; `mov` does not support `flac` or `libopus`.",
        ),
        optional(
            "bitrate",
            Type::Integer(6_000..=510_000),
            "Target bitrate for `aac` (default 128,000) or `libopus` (default 96,000).",
        )
        .unit("bit/s"),
    ];
    Kind {
        name: "ffmpeg",
        summary: "Transcodes a video. Requires agents with `ffmpeg` and `ffprobe` on their `PATH`. \
            The output has the same timestamps as a single ffmpeg run and, with a lossless codec, the same pixels.",
        fields: vec![
            required("input", Type::Blob, "Source video."),
            required("video", Type::Object(video), "Video encoding settings."),
            optional(
                "audio",
                list(Type::Object(track), 0..=TRACKS_MAX),
                "Audio tracks to include; `[]` for none. Defaults to every source track, in a codec that the container supports.",
            ),
            required("container", Type::Enum(&Container::NAMES), "Output container."),
            with_default(
                "subtitle",
                Type::Enum(&["drop", "copy"]),
                "drop",
                "Whether to drop subtitles or copy them. Only text subtitles can be copied.",
            ),
            with_default(
                "keep_offset",
                Type::Boolean,
                false,
                "Preserve the source's start time instead of shifting the output to start at 0.",
            ),
            with_default(
                "strict",
                Type::Boolean,
                false,
                "Fail on a damaged source instead of transcoding it with warnings.",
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
    let color = |name, default: f64, min, max| {
        with_default(name, between(min, max), default, "Same as in ffmpeg's `eq` filter.")
    };
    let colors = vec![
        color("brightness", 0.0, -1.0, 1.0),
        color("contrast", 1.0, -10.0, 10.0),
        color("saturation", 1.0, 0.0, 3.0),
        color("gamma", 1.0, 0.1, 10.0),
    ];
    vec![
        optional("scale", list(side(), 2..=2), "Scales to `[width, height]`.").unit("pixels"),
        optional("crop", list(Type::Integer(0..=SIDE_MAX), 4..=4), "Crops to `[width, height, left, top]`.")
            .unit("pixels"),
        optional("format", Type::Enum(&PixelFormat::NAMES), "Converts to this pixel format."),
        optional("eq", Type::Object(colors), "Adjusts brightness, contrast, saturation and gamma."),
    ]
}

fn args(codec: VideoCodec) -> Variant {
    let (quality, preset) = codec.defaults();
    let mut fields = Vec::new();
    if codec.crf_max() > 0 {
        let crf = Type::Integer(0..=codec.crf_max());
        let meaning = "Constant rate factor; lower means higher quality. Mutually exclusive with `qp` and `lossless`.";
        fields.push(match quality {
            Quality::Crf(default) => with_default("crf", crf, default, meaning),
            _ => optional("crf", crf, meaning),
        });
    }
    if codec.has_qp() {
        fields.push(optional(
            "qp",
            Type::Integer(0..=codec.crf_max()),
            "Constant quantization parameter. Replaces `crf`.",
        ));
    }
    if codec.has_lossless() {
        let is_default = quality == Quality::Lossless;
        let meaning = if is_default { "Always true." } else { "Encode losslessly. Replaces `crf`." };
        fields.push(with_default("lossless", Type::Boolean, is_default, meaning));
    }
    if let Some(default) = preset {
        fields.push(with_default(
            "preset",
            Type::Enum(codec.presets()),
            default,
            "Trade-off between encoding speed and compression.",
        ));
    }
    fields.push(optional(
        "pix_fmt",
        Type::Enum(codec.pixel_formats()),
        "Output pixel format. Defaults to the source's.",
    ));
    Variant {
        object: "/video/args",
        selector: "/video/codec",
        value: codec.name(),
        summary: "",
        fields,
        example: example(codec.name()),
    }
}
