//! Builds the filters and the encoder options for a segment.

use super::ffprobe::{Frame, SideData, Stream, ratio};
use super::losses::is_rgb;
use super::rate::Rate;
use forge_adapters::ffmpeg::codec::{Container, Filter, VideoCodec, Word};
use forge_adapters::ffmpeg::options::{self, Route};
use forge_adapters::ffmpeg::spec::{Spec, Video};
use serde::{Deserialize, Serialize};

/// The pixel format, colour space and HDR metadata of the source's first frame. Every segment is encoded with these
/// properties.
///
/// An encoder takes them from the first frame it sees. Without this, a source that changes them midway, such as a
/// broadcast with adverts, would produce segments that cannot be joined.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Properties {
    pix_fmt: Word,
    /// ffmpeg's names for the video's colour range, colour matrix, colour primaries and transfer characteristics, in
    /// that order.
    colour: [Word; 4],
    /// SMPTE ST 2086: x and y of green, blue, red and white in units of 0.00002, then the maximum and the minimum
    /// luminance in units of 0.0001 cd/m².
    mastering_display: Option<[u64; 10]>,
    /// The HDR content light levels, in cd/m²: that of the brightest pixel (MaxCLL), and the highest average of a frame
    /// (MaxFALL).
    light_level: Option<[u64; 2]>,
    /// The decoder to use instead of ffmpeg's default. It is set only if the default would ignore the video's alpha
    /// channel.
    pub decoder: Option<Word>,
    /// The output's pixel format. `None` until the first stage's trial encode has determined it.
    pub output_pix_fmt: Option<Word>,
    /// The output's (width, height) and its sample aspect ratio. `None` until the first stage's trial encode has
    /// determined them.
    pub geometry: Option<((u32, u32), (u32, u32))>,
}

impl Properties {
    /// Reads the properties from a video stream and its first frame.
    pub fn of(stream: &Stream, frame: &Frame) -> Properties {
        let side_data = || frame.side_data_list.iter().chain(&stream.side_data_list);
        let colour = [&frame.color_range, &frame.color_space, &frame.color_primaries, &frame.color_transfer];
        Properties {
            pix_fmt: Word::or_unknown(&frame.pix_fmt),
            colour: colour.map(|name| Word::or_unknown(if name == "reserved" { "" } else { name })),
            mastering_display: side_data().find_map(mastering_display),
            light_level: side_data()
                .find_map(|data| Some([data.get("max_content")?.as_u64()?, data.get("max_average")?.as_u64()?])),
            decoder: stream.alpha_decoder().and_then(Word::new),
            output_pix_fmt: None,
            geometry: None,
        }
    }

    /// Returns the ffmpeg filters that give every frame the pixel format and colour properties of the source's first
    /// frame. They run before the deinterlacer.
    pub fn conform(&self) -> String {
        let [mut range, mut matrix, primaries, transfer] = self.colour.each_ref().map(Word::as_str);
        // Since release 7.1, ffmpeg carries the range and the matrix through a conversion. YUV frames would then be
        // tagged `gbr`, and players would read their planes as green, blue and red. So RGB keeps its tags only if it
        // stays RGB. The PNG decoder gives the tag `gbr` to grey frames too.
        if is_rgb(self.pix_fmt.as_str()) {
            if !self.output_pix_fmt.as_ref().is_some_and(|format| is_rgb(format.as_str())) {
                range = "unknown";
                matrix = "unknown";
            }
        } else if matrix == "gbr" {
            matrix = "unknown";
        }
        format!(
            "format={},setparams=range={range}:colorspace={matrix}:color_primaries={primaries}:color_trc={transfer}",
            self.pix_fmt
        )
    }

    /// Returns whether the encode converts RGB to YUV. ffmpeg then uses the BT.601 matrix but does not record that in
    /// the output, so the agent has to.
    fn converts_rgb_to_yuv(&self) -> bool {
        is_rgb(self.pix_fmt.as_str())
            && self.output_pix_fmt.as_ref().is_some_and(|format| format.as_str().starts_with("yuv"))
    }

    /// Returns whether ffmpeg must be told to keep full-range YUV. For FFV1, it would otherwise convert the values to
    /// limited range, which is not lossless. Only Matroska can record the range of FFV1.
    fn must_keep_full_range(&self, spec: &Spec) -> bool {
        let [range, ..] = &self.colour;
        spec.video.codec == VideoCodec::Ffv1
            && spec.container.is_matroska()
            && !spec.video.is_resized()
            && self.pix_fmt.as_str().starts_with("yuv")
            && range.as_str() == "pc"
    }

    /// Returns the ffmpeg filters that run after the deinterlacer: the job's own filters, and scaling to the output's
    /// size.
    pub fn filters(&self, spec: &Spec) -> Vec<String> {
        let video = &spec.video;
        let mut chain: Vec<String> = video.filters.iter().map(Filter::to_filtergraph).collect();
        // To ffmpeg, -2 means the even size that keeps the aspect ratio.
        chain.extend(match (video.width, video.height) {
            (None, None) => None,
            (Some(width), None) => Some(format!("scale={width}:-2")),
            (None, Some(height)) => Some(format!("scale=-2:{height}")),
            (Some(w), Some(h)) => {
                Some(format!("scale={w}:{h}:force_original_aspect_ratio=decrease:force_divisible_by=2"))
            }
        });
        let keeps_full_range = self.must_keep_full_range(spec);
        if let Some(((width, height), (num, den))) = self.geometry {
            let range = if keeps_full_range { ":out_range=pc" } else { "" };
            chain.push(format!("scale={width}:{height}{range},setsar=sar={num}/{den}:max=65535"));
        } else if keeps_full_range {
            chain.push("scale=out_range=pc".into());
        }
        chain
    }

    /// Returns HDR10 metadata as parameters of x264 or x265, which name them differently.
    fn hdr_parameters(&self, display_key: &str, level_key: &str) -> String {
        let display = self.mastering_display.map(|[gx, gy, bx, by, rx, ry, wx, wy, max, min]| {
            format!(":{display_key}=G({gx},{gy})B({bx},{by})R({rx},{ry})WP({wx},{wy})L({max},{min})")
        });
        let level = self.light_level.map(|[content, average]| format!(":{level_key}={content},{average}"));
        display.into_iter().chain(level).collect()
    }

    /// Returns encoder options for reproducible, joinable segments: one thread, closed GOPs and constant headers.
    pub fn encoder(&self, spec: &Spec, rate: Rate<'_>) -> String {
        let codec = spec.video.codec;
        let args = &spec.video.args;
        let preset = rate.preset;
        let if_lossless = |option| if args.lossless { option } else { "" };
        let mut options = vec![format!("-c:v {} -threads 1 -flags +bitexact+global_header", codec.name())];
        if let Some(format) = &args.pix_fmt {
            options.push(format!("-pix_fmt {format}"));
        }
        if self.converts_rgb_to_yuv() {
            options.push("-colorspace smpte170m".into());
        }
        if self.must_keep_full_range(spec) {
            options.push("-color_range pc".into());
        }
        options.extend(rate.options());
        if let Some(qp) = args.qp {
            options.push(format!("-qp {qp}"));
        }
        let (flags, parameters) = table_options(&spec.video, rate);
        options.extend(flags);
        options.push(match codec {
            VideoCodec::X264 => format!(
                "-preset {preset} {} -x264-params stitchable=1{parameters}{}",
                if_lossless("-qp 0"),
                self.hdr_parameters("mastering-display", "cll")
            ),
            VideoCodec::X265 => format!(
                "-preset {preset} -x265-params open-gop=0:info=0:pools=none:frame-threads=1:log-level=error{parameters}{}{}{}{} {}",
                // Left to itself, x265 may meet a level in the High tier, which few hardware decoders support.
                if args.level().is_some() { ":high-tier=0" } else { "" },
                rate.pass.map_or(String::new(), |pass| format!(":pass={pass}:slow-firstpass=0")),
                if_lossless(":lossless=1"),
                self.hdr_parameters("master-display", "max-cll"),
                // Apple's players play H.265 in MP4 or MOV only if it is tagged `hvc1`, which is not ffmpeg's default.
                if matches!(spec.container, Container::Mp4 | Container::Mov) { "-tag:v hvc1" } else { "" }
            ),
            VideoCodec::SvtAv1 => format!("-preset {preset} -svtav1-params lp=1{parameters}"),
            VideoCodec::Vp9 => format!("-cpu-used {preset} -row-mt 0 {}", if_lossless("-lossless 1")),
            VideoCodec::Ffv1 => "-level 3 -g 1 -slicecrc 1".into(),
        });
        options.join(" ")
    }
}

/// Translates the encoder options that the job has set. Returns those that are flags of ffmpeg itself, and those that
/// go into the encoder's parameter string, formatted as `:key=value…`.
fn table_options(video: &Video, rate: Rate<'_>) -> (Vec<String>, String) {
    let mut flags = Vec::new();
    let mut parameters = String::new();
    for (field, route) in options::table(video.codec) {
        let Some(value) = video.args.options.get(field.name) else { continue };
        // A test encode that only measures sizes uses its own preset, with which the job's options may conflict. Of
        // those options, only the keyframe interval matters to the measurement.
        if rate.is_analysis && field.name != "keyint" {
            continue;
        }
        match route {
            Route::Flags(names) => flags.extend(names.iter().map(|name| format!("{name} {value}"))),
            Route::Parameter(key) => parameters += &format!(":{key}={value}"),
        }
    }
    (flags, parameters)
}

/// Returns an HDR display's chromaticities in units of 1/50,000, and then its luminance range in 1/10,000 cd/m².
fn mastering_display(data: &SideData) -> Option<[u64; 10]> {
    let rounded_value = |name: String, unit: u64| {
        let (num, den) = ratio(data.get(&name)?.as_str()?)?;
        (u64::from(num) * unit + u64::from(den / 2)).checked_div(den.into())
    };
    let mut values = Vec::new();
    for point in ["green", "blue", "red", "white_point"] {
        values.push(rounded_value(format!("{point}_x"), 50_000)?);
        values.push(rounded_value(format!("{point}_y"), 50_000)?);
    }
    for bound in ["max", "min"] {
        values.push(rounded_value(format!("{bound}_luminance"), 10_000)?);
    }
    values.try_into().ok()
}
