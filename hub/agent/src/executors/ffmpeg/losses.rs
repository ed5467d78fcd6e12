//! Compares the output of the trial encode with the source, and warns about anything that ffmpeg dropped silently
//! or that common players cannot show.

use super::ffprobe::{Frame, Media, Stream};
use super::findings::Findings;
use super::tool;
use crate::runner::Scratch;
use forge_adapters::ffmpeg::codec::{Filter, VideoCodec};
use forge_adapters::ffmpeg::outline::{Role, Track};
use forge_adapters::ffmpeg::spec::{Deinterlace, Spec};
use forge_event::FailureCode;
use forge_kernels::host::Stop;

/// The kinds of video metadata (ffmpeg's "side data") whose loss matters to viewers. Each pair has a substring of
/// ffmpeg's name for it, and the name to use in a warning.
const SIDE_DATA: [(&str, &str); 8] = [
    ("Mastering display", "HDR mastering display metadata"),
    ("Content light level", "HDR content light level"),
    ("HDR Dynamic", "dynamic HDR metadata"),
    ("Dolby Vision", "Dolby Vision metadata"),
    ("Closed Captions", "closed captions"),
    ("Spherical", "spherical video metadata"),
    ("Stereo", "stereoscopic 3D metadata"),
    ("ICC", "ICC profile"),
];

/// Groups of pixel formats that store the same values in different layouts, so that converting within a group loses
/// nothing.
const EQUIVALENT: [&[&str]; 8] = [
    &["rgb24", "bgr24", "rgb0", "bgr0", "0rgb", "0bgr", "gbrp"],
    &["rgba", "bgra", "argb", "abgr", "gbrap", "pal8"],
    &["rgb48le", "rgb48be", "gbrp16le"],
    &["rgba64le", "rgba64be", "gbrap16le"],
    &["gray16le", "gray16be"],
    &["yuv420p", "yuvj420p", "nv12", "nv21"],
    &["yuv422p", "yuvj422p", "uyvy422", "yuyv422"],
    &["yuv444p", "yuvj444p"],
];

/// ffmpeg's names for the colour matrix that it assumes if a video has no tag.
const BT_601: [&str; 2] = ["bt470bg", "smpte170m"];
/// The primaries and transfer characteristics of ordinary SDR video, which looks about the same without these tags.
const ORDINARY_COLOURS: [&str; 5] = ["bt709", "bt470bg", "bt470m", "smpte170m", "iec61966-2-1"];

/// The limits that an H.264 level imposes. Each pair has the text with which x264 reports that the limit is exceeded,
/// and the name for the limit in the warning to the user.
const LEVEL_LIMITS: [(&str, &str); 3] =
    [("frame MB size", "frame size"), ("MB rate", "frame rate"), ("DPB size", "number of reference frames")];

/// Returns whether a pixel format has an alpha channel.
pub fn has_alpha(format: &str) -> bool {
    ["yuva", "ayuv", "gbrap", "rgba", "bgra", "argb", "abgr", "ya8", "ya16"]
        .iter()
        .any(|start| format.starts_with(start))
}

/// Returns whether a pixel format is RGB or has a palette.
pub fn is_rgb(format: &str) -> bool {
    ["rgb", "bgr", "gbr", "pal8"].iter().any(|name| format.contains(name))
}

/// Returns the bits per sample, from a name such as `yuv422p10le` or `rgb48be`.
fn depth(format: &str) -> u32 {
    let Some(name) = format.strip_suffix("le").or(format.strip_suffix("be")) else { return 8 };
    let ends = [("9", 9), ("10", 10), ("12", 12), ("14", 14), ("16", 16), ("48", 16), ("64", 16), ("32", 32)];
    ends.into_iter().find(|(end, _)| name.ends_with(end)).map_or(8, |(_, bits)| bits)
}

/// Returns how many colour (chroma) samples a pixel format has for every four pixels: 4 for RGB and 4:4:4, 2 for 4:2:2,
/// and 1 for anything else.
fn chroma(format: &str) -> u32 {
    if is_rgb(format) || format.contains("444") {
        4
    } else if format.contains("422") {
        2
    } else {
        1
    }
}

fn is_full_range(frame: &Frame) -> bool {
    frame.color_range == "pc" || frame.pix_fmt.starts_with("yuvj")
}

/// Returns whether a stream or its frame has side data whose type contains `name`.
fn has_side_data((stream, frame): (&Stream, &Frame), name: &str) -> bool {
    let all = stream.side_data_list.iter().chain(&frame.side_data_list);
    all.filter_map(|data| data.get("side_data_type")?.as_str()).any(|kind| kind.contains(name))
}

/// Compares the source's video stream and first frame with those of a short test encode, and adds a warning for each
/// thing that was lost, such as metadata, colour depth or transparency.
///
/// # Errors
/// Fails with `colours_lost` or `not_lossless`, unless the job waives them.
pub fn of_video(
    source: (&Stream, &Frame),
    output: (&Stream, &Frame),
    spec: &Spec,
    findings: &mut Findings<'_>,
) -> Result<(), Stop> {
    let video = &spec.video;
    let (_, before) = source;
    let (_, after) = output;
    let from = before.pix_fmt.as_str();
    let to = after.pix_fmt.as_str();
    let loses_range = is_full_range(before) && !is_full_range(after) && from.starts_with("yuv");
    // Losing the full-range colour flag is harmless if the video was resized, because ffmpeg's scaler then also
    // converts the pixel values to limited range.
    let is_scaled = video.is_resized()
        && u64::from(before.width) * u64::from(before.height) != u64::from(after.width) * u64::from(after.height);
    let lost_side_data =
        SIDE_DATA.iter().filter(|(name, _)| has_side_data(source, name) && !has_side_data(output, name));
    let is_specified = |value: &str| !["", "unknown", "reserved"].contains(&value);
    let is_lost = |before: &str, after: &str| is_specified(before) && !is_specified(after);
    let codec = video.codec.name();
    let container = spec.container.name();
    let lacks = |name: &str| {
        format!("the output lacks the source's {name}, which ffmpeg does not write for `{codec}` in `{container}`")
    };
    for (_, name) in lost_side_data {
        findings.warn(lacks(name));
    }
    if loses_range && from == to && !is_scaled {
        findings.loss(FailureCode::ColoursLost, lacks("full-range flag"))?;
    }
    // Grey has no matrix, although decoders present grey H.264 as YUV.
    let is_grey = video.args.pix_fmt.as_ref().is_some_and(|format| format.as_str().starts_with("gray"))
        || video
            .filters
            .iter()
            .any(|filter| matches!(filter, Filter::Format(format) if format.as_str().starts_with("gray")));
    let has_matrix = from.starts_with("yuv") && to.starts_with("yuv") && !is_grey;
    if has_matrix && is_lost(&before.color_space, &after.color_space) && !BT_601.contains(&before.color_space.as_str())
    {
        findings.loss(FailureCode::ColoursLost, lacks("colour matrix"))?;
    }
    for (name, tag, output_tag) in [
        ("colour primaries", &before.color_primaries, &after.color_primaries),
        ("transfer characteristics", &before.color_transfer, &after.color_transfer),
    ] {
        if !is_lost(tag, output_tag) {
            continue;
        }
        if ORDINARY_COLOURS.contains(&tag.as_str()) {
            findings.warn(lacks(name));
        } else {
            findings.loss(FailureCode::ColoursLost, lacks(name))?;
        }
    }

    let is_same = from == to || !loses_range && EQUIVALENT.iter().any(|set| set.contains(&from) && set.contains(&to));
    let is_requested =
        video.filters.iter().any(|filter| matches!(filter, Filter::Format(format) if format.as_str() == to));
    if video.args.lossless && !is_same && !is_requested {
        let message = format!("the output is not lossless: the pixel format was converted from {from} to {to}");
        let loses_values = loses_range
            || (is_rgb(from) && !is_rgb(to))
            || (has_alpha(from) && !has_alpha(to))
            || depth(to) < depth(from)
            || chroma(to) < chroma(from);
        if loses_values && video.args.pix_fmt.is_none() {
            findings.loss(FailureCode::NotLossless, message)?;
        } else {
            findings.warn(message);
        }
    } else if (depth(to) < depth(from) || chroma(to) < chroma(from)) && !is_requested && video.args.pix_fmt.is_none() {
        findings.warn(format!(
            "the pixel format was reduced from {from}, which `{}` does not support, to {to}",
            video.codec.name()
        ));
    }
    if !video.args.lossless {
        of_playback(output, video.codec, is_requested || video.args.pix_fmt.is_some(), findings);
    }
    if has_alpha(from) && !has_alpha(to) {
        let fix = "to keep it, use `ffv1`, or `libvpx-vp9` in `webm` or `mkv`, without `pix_fmt`";
        findings.warn(format!("the source's alpha channel (transparency) was dropped; {fix}"));
    }
    if before.interlaced_frame == 1 && video.deinterlace == Deinterlace::Off && video.codec != VideoCodec::Ffv1 {
        let fix = "to deinterlace it, use `video.deinterlace=frame` or `video.deinterlace=field`";
        findings.warn(format!("the source is interlaced, but was encoded as progressive video; {fix}"));
    }
    Ok(())
}

/// Warns if common players would refuse the output or show it in the wrong colours. If the user has chosen the pixel
/// format (`is_format_chosen`), there is no warning about that format being uncommon.
fn of_playback(
    (stream, frame): (&Stream, &Frame),
    codec: VideoCodec,
    is_format_chosen: bool,
    findings: &mut Findings<'_>,
) {
    let format = frame.pix_fmt.as_str();
    let depth_max = if codec == VideoCodec::X264 { 8 } else { 10 };
    let is_common_format = format.contains("420") && depth(format) <= depth_max;
    let is_hdr = ["smpte2084", "arib-std-b67"].contains(&frame.color_transfer.as_str());
    if is_hdr && (codec == VideoCodec::X264 || depth(format) < 10) {
        findings.warn(format!(
            "the output is HDR in {}-bit `{}`, which many players refuse or show with washed-out colours; use \
            `video.codec=libx265 pix_fmt=yuv420p10le`, or tone-map the source to SDR first",
            depth(format),
            stream.codec_name
        ));
    } else if !is_common_format && !is_format_chosen {
        let common = if is_hdr { "yuv420p10le" } else { "yuv420p" };
        findings.warn(format!(
            "the output's pixel format is {format}, but many players and browsers need 4:2:0 with at most {depth_max} \
            bits; for those, use `pix_fmt={common}`"
        ));
    }
    let cause = match stream.profile.as_str() {
        "High 4:4:4 Predictive" => "crf=0",
        "Rext" => "keyint=1",
        _ => return,
    };
    if is_common_format {
        let profile = &stream.profile;
        findings.warn(format!("`{cause}` needs the {profile} profile, which many players lack; use a higher value"));
    }
}

/// Returns a warning if x264 has logged, in the last run of ffmpeg, that the video exceeds the spec's `level`. That run
/// must have logged warnings.
///
/// # Errors
/// Fails if the log cannot be opened.
pub fn exceeded_level(spec: &Spec, scratch: &Scratch) -> Result<Option<String>, Stop> {
    let Some(level) = spec.video.args.level() else { return Ok(None) };
    for (message, limit) in LEVEL_LIMITS {
        if tool::is_logged(&[message], scratch)? {
            return Ok(Some(format!(
                "the {limit} exceeds the limit of level {level}, so hardware decoders may refuse the video; use a \
                higher `level`"
            )));
        }
    }
    Ok(None)
}

/// Warns if the output has lost subtitle styles, cover art or attachments, which some muxers ignore.
pub fn of_tracks(tracks: &[Track], output: &Media, spec: &Spec, findings: &mut Findings<'_>) {
    for Track { role, codec, number, .. } in tracks {
        if matches!(role, Role::Subtitle { is_converted: true }) && ["ass", "ssa"].contains(&codec.as_str()) {
            let fix = "to keep them, use `container=mkv`";
            findings.warn(format!("subtitle track {number} lost its positions and effects; {fix}"));
        }
    }

    let covers = output.streams.iter().filter(|stream| stream.is_cover()).count();
    let attachments = output.streams.iter().filter(|stream| stream.codec_type == "attachment").count();
    let planned = |role: Role| tracks.iter().filter(|track| track.role == role).count();
    // ffprobe lists cover art as an ordinary attachment if it does not know the image type, so attachments beyond the
    // planned number count as covers.
    let lacks_covers = covers + attachments.saturating_sub(planned(Role::Attachment)) < planned(Role::Cover);
    let container = spec.container.name();
    if lacks_covers {
        findings.warn(format!("dropped the cover art, which ffmpeg cannot write to `{container}`"));
    }
    if attachments < planned(Role::Attachment) {
        findings.warn(format!("dropped the attachments, which ffmpeg cannot write to `{container}`"));
    }
}
