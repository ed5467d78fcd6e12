//! Field descriptions for `ffmpeg` specs, including the `video.args` of each codec.

use super::codec::{AudioCodec, Container, PIXEL_FORMATS, VideoCodec};
use super::options;
use super::spec::DOUBTS;
use crate::waivers;
use alloc::vec;
use alloc::vec::Vec;
use forge_spec::fields::{Field, Kind, Type, Variant, between, list, optional, required, with_default};
use serde_json::{Value, json};

/// Maximum width or height that a spec can ask for, in pixels.
const SIDE_MAX: u64 = 16_384;
const SEGMENT_FRAMES_MAX: u64 = 100_000;
const TRACKS_MAX: usize = 32;
const FILTERS_MAX: usize = 16;

const INPUT: &str = "blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85";

/// Describes the fields of this kind's spec, for validation and documentation.
pub fn describe() -> Kind {
    let side = || Type::Integer(2..=SIDE_MAX);
    let video = vec![
        with_default("codec", Type::Enum(&VideoCodec::NAMES), "libx264", "Video encoder. For `webm`, the default is `libvpx-vp9`."),
        optional("args", Type::Variants, "Encoder options. They depend on the codec; see below."),
        optional("width", side(), "Scales to this width after `filters`, keeping the aspect ratio. With `height`, scales to the largest size that fits both.").unit("pixels"),
        optional("height", side(), "Scales to this height after `filters`, keeping the aspect ratio. H.264, HEVC and AV1 need an even size, unless `pix_fmt` has no chroma subsampling.").unit("pixels"),
        with_default("deinterlace", Type::Enum(&["off", "frame", "field"]), "off", "Deinterlaces with `bwdif` before `filters`. `frame` keeps the frame rate; `field` outputs a frame per field, which doubles it."),
        with_default("filters", list(Type::Choice(filters()), 0..=FILTERS_MAX), json!([]), "Filter chain, applied in order. Each item is an object with exactly one filter."),
        optional("cell_frames", Type::Integer(1..=SEGMENT_FRAMES_MAX), "Length of the independently encoded segments, each of which starts with a keyframe. Must be a multiple of any `keyint`. Defaults to about 250 frames, or fewer to spread a short video over more agents. A video has at most 1,000 segments.").unit("frames"),
    ];
    let track = vec![
        required("track", Type::Integer(0..=255), "Zero-based index of the audio track in the source."),
        required(
            "codec",
            Type::Enum(&AudioCodec::NAMES),
            "Audio encoder. `copy` passes the stream through without re-encoding, and `drop` omits it.",
        ),
        optional(
            "bitrate",
            Type::Integer(6_000..=1_536_000),
            "Target bitrate for `aac` or `libopus`. By default, the encoder derives it from the number of channels.",
        )
        .unit("bit/s"),
    ];
    Kind {
        name: "ffmpeg",
        summary: "Transcodes a video. Requires agents with `ffmpeg` and `ffprobe` on their `PATH`. The output has the \
            same frames, timestamps, tracks and metadata as a single ffmpeg run with `-map 0`.",
        fields: vec![
            required("input", Type::Blob, "Source video."),
            with_default("video", Type::Object(video), json!({}), "Video encoding settings."),
            optional(
                "audio",
                list(Type::Object(track), 0..=TRACKS_MAX),
                "Audio tracks to include; `[]` (in the CLI also `none`) for no audio. Defaults to every source track, as AAC, as Opus in `webm`, or \
                with lossless video as FLAC (PCM in `mov`).",
            ),
            optional(
                "downmix",
                Type::Enum(&["mono", "stereo"]),
                "Mixes down every re-encoded audio track that has more channels than this layout.",
            ),
            with_default(
                "container",
                Type::Enum(&Container::NAMES),
                "mp4",
                "Output container. For `ffv1`, the default is `mkv`.",
            ),
            with_default(
                "subtitle",
                Type::Enum(&["copy", "drop"]),
                "copy",
                "Whether to keep subtitles. Text subtitles are converted if the container requires it.",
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
                "Also fail on defects that ffmpeg repairs: timestamp jumps, duplicate timestamps and gaps in the audio.",
            ),
            waivers::field(DOUBTS),
        ],
        variants: VideoCodec::ALL.into_iter().map(args).collect(),
        example: example("libx264"),
    }
}

fn example(codec: &str) -> Value {
    json!({"input": INPUT, "video": {"codec": codec}, "container": "mkv"})
}

/// Describes the filters that `video.filters` can list.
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
        optional("format", Type::Enum(&PIXEL_FORMATS), "Converts to this pixel format."),
        optional("eq", Type::Object(colors), "Adjusts brightness, contrast, saturation and gamma."),
    ]
}

/// Describes the fields of `video.args` for one codec.
fn args(codec: VideoCodec) -> Variant {
    let mut fields = Vec::new();
    if let Some((default, max)) = codec.crf() {
        let meaning = "Constant rate factor; lower means higher quality.";
        fields.push(with_default("crf", Type::Integer(0..=max), default, meaning));
        let bits = || Type::Integer(10_000..=super::rate_control::BITRATE_MAX.into());
        let meaning = "Target average bitrate. Replaces `crf`. The CLI also accepts `200k` or `2.5M`.";
        fields.push(optional("bitrate", bits(), meaning).unit("bit/s"));
        let meaning = "Analyse the whole video first, to meet `bitrate` closely and at an even quality.";
        fields.push(with_default("two_pass", Type::Boolean, false, meaning));
        let meaning = "Cap on the bitrate, together with `crf` or (except for `libsvtav1`) `bitrate`.";
        fields.push(optional("maxrate", bits(), meaning).unit("bit/s"));
        let meaning = "Size of the decoder's buffer, which absorbs peaks above `maxrate`. Defaults to twice `maxrate`.";
        fields.push(optional("bufsize", bits(), meaning).unit("bit"));
        if codec != VideoCodec::Vp9 {
            fields.push(optional("qp", Type::Integer(0..=max), "Constant quantization parameter. Replaces `crf`."));
        }
    }
    match codec {
        VideoCodec::SvtAv1 => {}
        VideoCodec::Ffv1 => {
            fields.push(with_default("lossless", Type::Boolean, true, "Always true, because FFV1 is a lossless codec."))
        }
        _ => fields.push(with_default("lossless", Type::Boolean, false, "Encode losslessly. Replaces `crf`.")),
    }
    if let Some((default, presets)) = codec.presets() {
        let meaning = "Trade-off between encoding speed and compression.";
        fields.push(with_default("preset", Type::Enum(presets), default, meaning));
    }
    fields.push(optional(
        "pix_fmt",
        Type::Enum(codec.pixel_formats()),
        "Output pixel format. Defaults to the source's, or the closest that the encoder supports.",
    ));
    fields.extend(options::table(codec).into_iter().map(|(field, _)| field));
    Variant {
        object: "/video/args",
        selector: "/video/codec",
        value: codec.name(),
        summary: "",
        fields,
        example: example(codec.name()),
    }
}
