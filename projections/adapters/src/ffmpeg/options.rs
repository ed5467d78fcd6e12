//! The encoder options that each codec allows besides its rate control.
//!
//! No option names a file, changes the number of threads, or makes one segment of the video depend on another.

use super::codec::{VideoCodec, Word};
use alloc::vec;
use alloc::vec::Vec;
use core::fmt;
use forge_spec::fields::{Field, Type, between, optional};
use serde::{Deserialize, Serialize};

const KEYINT_MAX: u64 = 10_000;

/// The levels of H.264, each with its maximum bitrate in the Main profile, in kbit/s. Source: ITU-T H.264, table A-1.
pub const H264_LEVELS: [(f64, u64); 19] = [
    (1.0, 64),
    (1.1, 192),
    (1.2, 384),
    (1.3, 768),
    (2.0, 2_000),
    (2.1, 4_000),
    (2.2, 4_000),
    (3.0, 10_000),
    (3.1, 14_000),
    (3.2, 20_000),
    (4.0, 20_000),
    (4.1, 50_000),
    (4.2, 50_000),
    (5.0, 135_000),
    (5.1, 240_000),
    (5.2, 240_000),
    (6.0, 240_000),
    (6.1, 480_000),
    (6.2, 800_000),
];
/// The levels that HEVC (H.265) defines. Source: ITU-T H.265, table A.8.
pub const HEVC_LEVELS: [f64; 13] = [1.0, 2.0, 2.1, 3.0, 3.1, 4.0, 4.1, 5.0, 5.1, 5.2, 6.0, 6.1, 6.2];

/// The value of an encoder option. It can only be a boolean, a number or a plain name, so a spec cannot use it to
/// inject another option or a path into ffmpeg's command line.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Setting {
    Switch(bool),
    Integer(u32),
    Number(f64),
    Word(Word),
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Setting::Switch(is_on) => u8::from(*is_on).fmt(f),
            Setting::Integer(value) => value.fmt(f),
            Setting::Number(value) => value.fmt(f),
            Setting::Word(word) => word.fmt(f),
        }
    }
}

/// How an encoder option from the spec is passed on ffmpeg's command line.
#[derive(Clone, Copy, Debug)]
pub enum Route {
    /// The value is passed after each of these ffmpeg flags, such as `-tune`.
    Flags(&'static [&'static str]),
    /// The value is passed under this key in the encoder's own parameter list, such as `-x264-params`.
    Parameter(&'static str),
}

/// Returns the options that a spec can set for a codec, each with how it is passed to ffmpeg.
pub fn table(codec: VideoCodec) -> Vec<(Field, Route)> {
    use Route::{Flags, Parameter};

    let integer = |name, range, meaning| optional(name, Type::Integer(range), meaning);
    let switch = |name, meaning| optional(name, Type::Boolean, meaning);
    let choice = |name, values, meaning| optional(name, Type::Enum(values), meaning);

    // Given an interval of 1, SVT-AV1 marks only the first frame as a keyframe.
    let intervals = if codec == VideoCodec::SvtAv1 { 2..=KEYINT_MAX } else { 1..=KEYINT_MAX };
    let keyint = integer(
        "keyint",
        intervals,
        "Keyframe interval. The independently encoded segments of the video are whole multiples of it.",
    )
    .unit("frames");
    let min_keyint = integer(
        "min_keyint",
        1..=KEYINT_MAX,
        "Minimum distance from the previous keyframe at which a scene cut gets a new keyframe.",
    )
    .unit("frames");
    let scenecut = integer("scenecut", 0..=100, "How readily a scene cut gets a keyframe. Use 0 for a fixed interval.");
    let tune = |values| choice("tune", values, "Adapts the preset to a type of content or a goal.");
    let profile =
        |values| choice("profile", values, "Highest profile that the stream may need. Sets the default `pix_fmt`.");
    let level = optional("level", between(1.0, 6.2), "Level that the stream declares, such as 4.1.");
    let bframes = integer("bframes", 0..=16, "Maximum number of consecutive B-frames.");
    let refs = |max| integer("refs", 1..=max, "Number of reference frames.");
    let aq_mode =
        |max| integer("aq_mode", 0..=max, "Adaptive quantization mode, as the encoder numbers them. 0 turns it off.");
    let aq_strength = optional("aq_strength", between(0.0, 3.0), "Strength of adaptive quantization.");
    let tile_columns = integer("tile_columns", 0..=4, "Base-2 logarithm of the number of tile columns.");
    let tile_rows = integer("tile_rows", 0..=2, "Base-2 logarithm of the number of tile rows.");

    match codec {
        VideoCodec::X264 => vec![
            (keyint, Parameter("keyint")),
            (min_keyint, Parameter("min-keyint")),
            (scenecut, Parameter("scenecut")),
            (
                tune(&["film", "animation", "grain", "stillimage", "fastdecode", "zerolatency", "psnr", "ssim"]),
                Flags(&["-tune"]),
            ),
            (profile(&["baseline", "main", "high", "high10"]), Flags(&["-profile:v"])),
            // With these flags, ffmpeg lowers the preset's number of reference frames to what the level allows.
            (level, Flags(&["-level"])),
            (refs(16), Flags(&["-refs"])),
            (bframes, Parameter("bframes")),
            (aq_mode(3), Parameter("aq-mode")),
            (aq_strength, Parameter("aq-strength")),
        ],
        VideoCodec::X265 => vec![
            (keyint, Parameter("keyint")),
            (min_keyint, Parameter("min-keyint")),
            (scenecut, Parameter("scenecut")),
            (tune(&["animation", "grain", "fastdecode", "zerolatency", "psnr", "ssim"]), Flags(&["-tune"])),
            (profile(&["main", "main10"]), Flags(&["-profile:v"])),
            (level, Parameter("level-idc")),
            (refs(6), Parameter("ref")),
            (bframes, Parameter("bframes")),
            (aq_mode(4), Parameter("aq-mode")),
            (aq_strength, Parameter("aq-strength")),
            (switch("sao", "Sample adaptive offset, a filter that also smooths fine detail."), Parameter("sao")),
        ],
        VideoCodec::SvtAv1 => vec![
            (keyint, Parameter("keyint")),
            (integer("tune", 0..=1, "Optimizes for visual quality (0) or PSNR (1)."), Parameter("tune")),
            (integer("film_grain", 0..=50, "Strength of synthesized film grain."), Parameter("film-grain")),
            (
                switch("film_grain_denoise", "With `film_grain`, denoises the source first."),
                Parameter("film-grain-denoise"),
            ),
            (tile_columns, Parameter("tile-columns")),
            (tile_rows, Parameter("tile-rows")),
        ],
        VideoCodec::Vp9 => vec![
            // Equal bounds keep libvpx from adding keyframes at scene cuts.
            (keyint, Flags(&["-g", "-keyint_min"])),
            (tune(&["film"]), Flags(&["-tune-content"])),
            (aq_mode(4), Flags(&["-aq-mode"])),
            (tile_columns, Flags(&["-tile-columns"])),
            (tile_rows, Flags(&["-tile-rows"])),
        ],
        VideoCodec::Ffv1 => vec![
            (
                choice("slices", &["4", "6", "9", "12", "16", "24", "30"], "Number of slices per frame."),
                Flags(&["-slices"]),
            ),
            (choice("coder", &["rice", "range_def", "range_tab"], "Entropy coder."), Flags(&["-coder"])),
            (integer("context", 0..=1, "Small (0) or large (1) context model."), Flags(&["-context"])),
        ],
    }
}
