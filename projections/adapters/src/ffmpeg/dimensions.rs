//! Tracks the frame size through the filter chain to reject jobs that a filter or the encoder would fail on.

use super::codec::{Filter, Video, VideoCodec};
use crate::faults::Faults;
use alloc::format;
use alloc::string::String;
use forge_projections::adapter::{Fault, SpecFault};

/// ffmpeg requires (width + 128)·(height + 128) to be less than this.
const AREA_MAX: u64 = (i32::MAX / 8) as u64;
/// Minimum width and height for `libx265`.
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
    /// The coded size. Rotation metadata may swap width and height.
    MaybeRotated(u32, u32),
    Known(u32, u32),
}

/// Chroma subsampling, which determines whether the dimensions must be even.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Chroma {
    Unknown,
    Yuv444,
    Yuv422,
    Yuv420,
}

impl Chroma {
    /// Derives the subsampling from an ffmpeg pixel format name.
    fn of(format: &str) -> Chroma {
        match () {
            () if format.contains("420") || format.starts_with("nv12") || format.starts_with("p010") => Chroma::Yuv420,
            () if format.contains("422") => Chroma::Yuv422,
            () if format.contains("444") || format.starts_with("gray") => Chroma::Yuv444,
            () => Chroma::Unknown,
        }
    }

    fn name(self) -> &'static str {
        if self == Chroma::Yuv422 { "4:2:2" } else { "4:2:0" }
    }
}

/// Reports the errors that can be detected without the source.
pub fn check_spec(video: &Video, faults: &mut Faults) {
    if let Err(fault) = walk(video, None) {
        faults.push(fault);
    }
}

/// Repeats the check with the probed source format.
///
/// # Errors
/// Fails if a filter or the encoder would reject the frames.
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
            Filter::Format(format) => chroma = Chroma::of(format.name()),
            Filter::Eq { .. } => {}
        }
    }
    if let Some(position) = video.pix_fmt {
        chroma = Chroma::of(video.codec.pixel_formats()[usize::from(position)]);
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
        code: "frame-too-large",
        detail: format!("frame size {width}x{height} exceeds ffmpeg's limit"),
        fix: Some(format!("keep (width + 128) * (height + 128) below {AREA_MAX}")),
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
        code: "crop-out-of-bounds",
        detail: format!("the crop area extends to ({right}, {bottom}), outside the {width}x{height} frame"),
        fix: Some("keep left + width and top + height within the frame size".into()),
    })
}

fn check_encoder(codec: VideoCodec, pointer: &str, dimensions: Dimensions, chroma: Chroma) -> Result<(), SpecFault> {
    let (width, height, maybe_rotated) = match dimensions {
        Dimensions::Unknown => return Ok(()),
        Dimensions::Known(width, height) => (width, height, false),
        Dimensions::MaybeRotated(width, height) => (width, height, true),
    };
    if codec == VideoCodec::X265 && width.min(height) < X265_SIDE_MIN {
        return Err(SpecFault {
            pointer: pointer.into(),
            code: "frame-too-small",
            detail: format!(
                "`libx265` requires frames of at least {X265_SIDE_MIN}x{X265_SIDE_MIN}, got {width}x{height}"
            ),
            fix: Some(format!("scale to at least {X265_SIDE_MIN}x{X265_SIDE_MIN}, or use libx264")),
        });
    }
    let needs_even = matches!(codec, VideoCodec::X264 | VideoCodec::X265 | VideoCodec::SvtAv1);
    let odd = match chroma {
        Chroma::Yuv420 => width % 2 == 1 || height % 2 == 1,
        Chroma::Yuv422 => width % 2 == 1 && (!maybe_rotated || height % 2 == 1),
        Chroma::Yuv444 | Chroma::Unknown => false,
    };
    if !needs_even || !odd {
        return Ok(());
    }
    let (even_width, even_height) = (width.next_multiple_of(2), height.next_multiple_of(2));
    let other = if codec == VideoCodec::SvtAv1 { "" } else { ", or set `pix_fmt` to yuv444p" };
    Err(SpecFault {
        pointer: pointer.into(),
        code: "odd-dimensions",
        detail: format!(
            "`{}` requires even dimensions with {} chroma subsampling, got {width}x{height}",
            codec.name(),
            chroma.name()
        ),
        fix: Some(format!("scale to an even size such as {even_width}x{even_height}{other}")),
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

    /// Returns the error codes without and with the source format.
    fn codes(video: &Video, source: SourceFormat<'_>) -> (Option<&'static str>, Option<&'static str>) {
        let code = |walked: Result<(), SpecFault>| walked.err().map(|fault| fault.code);
        (code(walk(video, None)), code(walk(video, Some(source))))
    }

    #[test]
    fn subsampled_formats_need_even_dimensions() {
        let odd = [Filter::Scale(63, 48)];
        assert_eq!(codes(&video(VideoCodec::X264, &odd), SOURCE), (None, Some("odd-dimensions")));
        assert_eq!(codes(&video(VideoCodec::SvtAv1, &odd), SOURCE), (Some("odd-dimensions"), Some("odd-dimensions")));
        assert_eq!(codes(&video(VideoCodec::Vp9, &odd), SOURCE), (None, None));
        assert_eq!(codes(&video(VideoCodec::Ffv1, &odd), SOURCE), (None, None));
        let explicit = [Filter::Scale(63, 48), Filter::Format(PixelFormat::Yuv420p)];
        assert_eq!(
            codes(&video(VideoCodec::X265, &explicit), SOURCE),
            (Some("odd-dimensions"), Some("odd-dimensions"))
        );
        let yuv444 = Video { pix_fmt: Some(2), ..video(VideoCodec::X264, &explicit) };
        assert_eq!(codes(&yuv444, SOURCE), (None, None), "4:4:4 allows any size");
        let yuv422 = Video { pix_fmt: Some(1), ..video(VideoCodec::X264, &[Filter::Scale(64, 47)]) };
        assert_eq!(codes(&yuv422, SOURCE), (None, None), "4:2:2 is only subsampled horizontally");
        let source = SourceFormat { width: 161, ..SOURCE };
        assert_eq!(codes(&video(VideoCodec::X264, &[]), source), (None, Some("odd-dimensions")));
    }

    #[test]
    fn crop_area_must_lie_within_the_frame() {
        let crop = |w, h, x, y| video(VideoCodec::Ffv1, &[Filter::Crop(w, h, x, y)]);
        assert_eq!(codes(&crop(400, 400, 0, 0), SOURCE), (None, Some("crop-out-of-bounds")));
        assert_eq!(codes(&crop(100, 100, 61, 0), SOURCE), (None, Some("crop-out-of-bounds")));
        assert_eq!(codes(&crop(100, 100, 60, 20), SOURCE), (None, None));
        assert_eq!(codes(&crop(120, 160, 0, 0), SOURCE), (None, None), "the source may be rotated");
        let scaled = video(VideoCodec::Ffv1, &[Filter::Scale(64, 48), Filter::Crop(64, 48, 1, 0)]);
        assert_eq!(codes(&scaled, SOURCE).0, Some("crop-out-of-bounds"));
    }

    #[test]
    fn frames_must_have_a_supported_size() {
        let huge = video(VideoCodec::Ffv1, &[Filter::Scale(16_384, 16_384)]);
        assert_eq!(codes(&huge, SOURCE).0, Some("frame-too-large"));
        assert_eq!(codes(&video(VideoCodec::Ffv1, &[Filter::Scale(16_384, 8192)]), SOURCE), (None, None));
        assert_eq!(codes(&video(VideoCodec::X265, &[Filter::Scale(64, 8)]), SOURCE).0, Some("frame-too-small"));
    }
}
