//! Follows the frame size through the filter chain, to reject a job whose encoder would refuse the frames.

use super::codec::{Filter, Video, VideoCodec};
use crate::faults::Faults;
use alloc::format;
use alloc::string::String;
use forge_projections::adapter::{Fault, SpecFault};

/// ffmpeg requires (width + 128)·(height + 128) to be less than this.
const AREA_MAX: u64 = (i32::MAX / 8) as u64;
/// Smallest width and height that `libx265` accepts.
const X265_SIDE_MIN: u32 = 16;

/// Format of the source's frames.
#[derive(Clone, Copy, Debug)]
pub struct SourceFormat<'a> {
    pub width: u32,
    pub height: u32,
    pub pix_fmt: &'a str,
}

#[derive(Clone, Copy)]
enum Dimensions {
    Unknown,
    /// Size in the file. Rotation metadata may swap the sides.
    MaybeRotated(u32, u32),
    Known(u32, u32),
}

/// Chroma subsampling, which decides whether sides must be even.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Chroma {
    Unknown,
    Yuv444,
    Yuv422,
    Yuv420,
}

impl Chroma {
    /// Parses ffmpeg's name of a pixel format.
    fn of(format: &str) -> Chroma {
        match () {
            () if format.contains("420") || format.starts_with("nv12") || format.starts_with("p010") => Chroma::Yuv420,
            () if format.contains("422") => Chroma::Yuv422,
            () if format.contains("444") || format.starts_with("gray") => Chroma::Yuv444,
            () => Chroma::Unknown,
        }
    }

    fn word(self) -> &'static str {
        if self == Chroma::Yuv422 { "4:2:2" } else { "4:2:0" }
    }
}

/// Adds faults that the spec alone shows.
pub fn check_spec(video: &Video, faults: &mut Faults) {
    if let Err(fault) = walk(video, None) {
        faults.push(fault);
    }
}

/// Checks again once the source is known.
///
/// # Errors
/// The reason why a filter or the encoder would fail.
pub fn check_source(video: &Video, source: SourceFormat<'_>) -> Result<(), Fault> {
    walk(video, Some(source)).map_err(|SpecFault { pointer, code, detail, fix }| {
        Fault::new(code, format!("{pointer}: {detail}; {}", fix.unwrap_or_default()))
    })
}

fn walk(video: &Video, source: Option<SourceFormat<'_>>) -> Result<(), SpecFault> {
    let mut dimensions =
        source.map_or(Dimensions::Unknown, |source| Dimensions::MaybeRotated(source.width, source.height));
    let mut chroma = source.map_or(Chroma::Unknown, |source| Chroma::of(source.pix_fmt));
    let mut set_at = String::from("/spec/video/codec");
    for (at, filter) in video.filters.iter().enumerate() {
        match *filter {
            Filter::Scale(width, height) => {
                set_at = format!("/spec/video/filters/{at}/scale");
                check_area(&set_at, width, height)?;
                dimensions = Dimensions::Known(width, height);
            }
            Filter::Crop(width, height, left, top) => {
                set_at = format!("/spec/video/filters/{at}/crop");
                check_window(&set_at, dimensions, [left + width, top + height])?;
                dimensions = Dimensions::Known(width, height);
            }
            Filter::Format(format) => chroma = Chroma::of(format.word()),
            Filter::Eq { .. } => {}
        }
    }
    if let Some(place) = video.pix_fmt {
        chroma = Chroma::of(video.codec.pixel_formats()[usize::from(place)]);
    } else if video.codec == VideoCodec::SvtAv1 {
        chroma = Chroma::Yuv420;
    }
    check_encoder(video.codec, &set_at, dimensions, chroma)
}

fn check_area(pointer: &str, width: u32, height: u32) -> Result<(), SpecFault> {
    if (u64::from(width) + 128) * (u64::from(height) + 128) < AREA_MAX {
        return Ok(());
    }
    Err(SpecFault {
        pointer: pointer.into(),
        code: "picture-too-large",
        detail: format!("a picture of {width}x{height} is more than ffmpeg handles"),
        fix: Some(format!("make (width + 128) times (height + 128) less than {AREA_MAX}")),
    })
}

fn check_window(pointer: &str, dimensions: Dimensions, [right, bottom]: [u32; 2]) -> Result<(), SpecFault> {
    let within = |width, height| right <= width && bottom <= height;
    let (width, height, fits) = match dimensions {
        Dimensions::Unknown => return Ok(()),
        Dimensions::Known(width, height) => (width, height, within(width, height)),
        Dimensions::MaybeRotated(width, height) => (width, height, within(width, height) || within(height, width)),
    };
    if fits {
        return Ok(());
    }
    Err(SpecFault {
        pointer: pointer.into(),
        code: "crop-outside-picture",
        detail: format!("the window ends at {right},{bottom}, outside of the picture of {width}x{height}"),
        fix: Some("make left + width and top + height no more than the picture's sides".into()),
    })
}

fn check_encoder(codec: VideoCodec, pointer: &str, dimensions: Dimensions, chroma: Chroma) -> Result<(), SpecFault> {
    let (width, height, turned) = match dimensions {
        Dimensions::Unknown => return Ok(()),
        Dimensions::Known(width, height) => (width, height, false),
        Dimensions::MaybeRotated(width, height) => (width, height, true),
    };
    if codec == VideoCodec::X265 && width.min(height) < X265_SIDE_MIN {
        return Err(SpecFault {
            pointer: pointer.into(),
            code: "picture-too-small",
            detail: format!("`libx265` takes no side below {X265_SIDE_MIN}; these pictures are {width}x{height}"),
            fix: Some(format!("scale to at least {X265_SIDE_MIN}x{X265_SIDE_MIN}, or use libx264")),
        });
    }
    let halves = matches!(codec, VideoCodec::X264 | VideoCodec::X265 | VideoCodec::SvtAv1);
    let odd = match chroma {
        Chroma::Yuv420 => width % 2 == 1 || height % 2 == 1,
        Chroma::Yuv422 => width % 2 == 1 && (!turned || height % 2 == 1),
        Chroma::Yuv444 | Chroma::Unknown => false,
    };
    if !halves || !odd {
        return Ok(());
    }
    let (even_width, even_height) = (width.next_multiple_of(2), height.next_multiple_of(2));
    let other = if codec == VideoCodec::SvtAv1 { "" } else { ", or set `pix_fmt` to yuv444p" };
    Err(SpecFault {
        pointer: pointer.into(),
        code: "odd-sides",
        detail: format!(
            "`{}` takes even sides at {}; these pictures are {width}x{height}",
            codec.word(),
            chroma.word()
        ),
        fix: Some(format!("scale to {even_width}x{even_height} or other even sides{other}")),
    })
}

#[cfg(test)]
mod tests {
    use super::super::codec::{PixelFormat, Quality};
    use super::*;
    use alloc::vec::Vec;

    const SOURCE: SourceFormat<'_> = SourceFormat { width: 160, height: 120, pix_fmt: "yuv420p" };

    fn video(codec: VideoCodec, filters: &[Filter]) -> Video {
        Video { codec, quality: Quality::Crf(23), preset: None, pix_fmt: None, filters: Vec::from(filters) }
    }

    /// Fault codes before and after the source is known.
    fn codes(video: &Video, source: SourceFormat<'_>) -> (Option<&'static str>, Option<&'static str>) {
        let code = |walked: Result<(), SpecFault>| walked.err().map(|refusal| refusal.code);
        (code(walk(video, None)), code(walk(video, Some(source))))
    }

    #[test]
    fn subsampled_formats_need_even_sides() {
        let odd = [Filter::Scale(63, 48)];
        assert_eq!(codes(&video(VideoCodec::X264, &odd), SOURCE), (None, Some("odd-sides")));
        assert_eq!(codes(&video(VideoCodec::SvtAv1, &odd), SOURCE), (Some("odd-sides"), Some("odd-sides")));
        assert_eq!(codes(&video(VideoCodec::Vp9, &odd), SOURCE), (None, None));
        assert_eq!(codes(&video(VideoCodec::Ffv1, &odd), SOURCE), (None, None));
        let said = [Filter::Scale(63, 48), Filter::Format(PixelFormat::Yuv420p)];
        assert_eq!(codes(&video(VideoCodec::X265, &said), SOURCE), (Some("odd-sides"), Some("odd-sides")));
        let whole = Video { pix_fmt: Some(2), ..video(VideoCodec::X264, &said) };
        assert_eq!(codes(&whole, SOURCE), (None, None), "4:4:4 takes any");
        let across = Video { pix_fmt: Some(1), ..video(VideoCodec::X264, &[Filter::Scale(64, 47)]) };
        assert_eq!(codes(&across, SOURCE), (None, None), "4:2:2 shares colours across only");
        let source = SourceFormat { width: 161, ..SOURCE };
        assert_eq!(codes(&video(VideoCodec::X264, &[]), source), (None, Some("odd-sides")));
    }

    #[test]
    fn crop_windows_must_lie_within_the_frame() {
        let crop = |w, h, x, y| video(VideoCodec::Ffv1, &[Filter::Crop(w, h, x, y)]);
        assert_eq!(codes(&crop(400, 400, 0, 0), SOURCE), (None, Some("crop-outside-picture")));
        assert_eq!(codes(&crop(100, 100, 61, 0), SOURCE), (None, Some("crop-outside-picture")));
        assert_eq!(codes(&crop(100, 100, 60, 20), SOURCE), (None, None));
        assert_eq!(codes(&crop(120, 160, 0, 0), SOURCE), (None, None), "the picture may be turned");
        let scaled = video(VideoCodec::Ffv1, &[Filter::Scale(64, 48), Filter::Crop(64, 48, 1, 0)]);
        assert_eq!(codes(&scaled, SOURCE).0, Some("crop-outside-picture"));
    }

    #[test]
    fn frames_must_have_a_supported_size() {
        let huge = video(VideoCodec::Ffv1, &[Filter::Scale(16_384, 16_384)]);
        assert_eq!(codes(&huge, SOURCE).0, Some("picture-too-large"));
        assert_eq!(codes(&video(VideoCodec::Ffv1, &[Filter::Scale(16_384, 8192)]), SOURCE), (None, None));
        assert_eq!(codes(&video(VideoCodec::X265, &[Filter::Scale(64, 8)]), SOURCE).0, Some("picture-too-small"));
    }
}
