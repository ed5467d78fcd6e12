//! The output shows the colours of the source, whatever their pixel formats.
//!
//! Releases of ffmpeg differ in how they convert and tag colours, so CI also runs these tests with the newest one.

use super::media_dir::{MediaDir, failure, transcode};
use forge_event::FailureCode;
use forge_test_support::is_full;
use serde_json::json;

/// Smooth gradients of saturated colours. They survive chroma subsampling, but not a wrong matrix or range.
const GRADIENT: &str = "-f lavfi -i color=s=96x64:d=0.08,format=gbrp,geq=r=255*X/W:g=255*Y/H:b=255-255*X/W";
/// The options that store the gradient in each kind of source.
const RGB: &str = "-c:v png -pix_fmt rgb24 -f mov";
const PALETTE: &str =
    "-vf split[a][b];[a]palettegen=reserve_transparent=0[p];[b][p]paletteuse=dither=none -c:v png -f mov";
const GREY: &str = "-c:v png -pix_fmt gray -f mov";
const JPEG: &str = "-c:v mjpeg -q:v 1 -pix_fmt yuvj420p -f mov";
const FULL_RANGE: &str = "-vf scale=out_range=pc:out_color_matrix=bt709,format=yuv422p -color_range pc \
    -colorspace bt709 -c:v ffv1 -f matroska";
/// A wrong matrix or range gives less than 30 dB.
const PSNR_DB_MIN: f64 = 33.0;

/// Returns the peak signal-to-noise ratio of the output in decibels, with both files decoded to RGB by their own tags.
fn psnr_db(dir: &MediaDir) -> f64 {
    let [expected, found] = ["source", "out"].map(|name| {
        dir.ffmpeg(&format!("-i {name} -vf scale=flags=accurate_rnd+full_chroma_int -pix_fmt rgb24 -f rawvideo raw"));
        dir.read("raw")
    });
    assert!(!found.is_empty() && found.len() == expected.len(), "{} bytes for {}", found.len(), expected.len());
    let squares: f64 = found.iter().zip(&expected).map(|(one, other)| f64::from(one.abs_diff(*other)).powi(2)).sum();
    10.0 * (255.0 * 255.0 * found.len() as f64 / squares).log10()
}

#[test]
fn every_kind_of_source_keeps_its_colours() {
    let Some(dir) = MediaDir::open() else { return };
    let videos = [
        json!({"args": {"crf": 10, "preset": "veryfast", "pix_fmt": "yuv420p"}}),
        json!({"args": {"crf": 10, "preset": "veryfast"}}),
        json!({"codec": "ffv1"}),
        json!({"codec": "libx265", "args": {"crf": 10, "preset": "ultrafast"}}),
        json!({"codec": "libvpx-vp9", "args": {"crf": 10, "preset": 8}}),
        json!({"codec": "libsvtav1", "args": {"crf": 10, "preset": 12}}),
    ];
    for (source, quick_count) in [(RGB, 3), (PALETTE, 1), (GREY, 1), (JPEG, 1), (FULL_RANGE, 1)] {
        dir.ffmpeg(&format!("{GRADIENT} {source} source"));
        for video in videos.iter().take(if is_full() { videos.len() } else { quick_count }) {
            transcode(&dir, "source", json!({"video": video}), &[None]);
            let psnr_db = psnr_db(&dir);
            assert!(psnr_db >= PSNR_DB_MIN, "{psnr_db:.1} dB from `{source}` to {video}");
            if video["codec"].is_null() {
                let tag = dir.probe("out", "stream=color_space");
                assert_ne!(tag, ["color_space=gbr"], "from `{source}` to {video}");
            }
        }
    }
}

#[test]
fn ffv1_keeps_full_range_values_exactly() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(&format!("{GRADIENT} {FULL_RANGE} source"));
    let document = transcode(&dir, "source", json!({"video": {"codec": "ffv1"}, "container": "mkv"}), &[None]);
    assert_eq!((psnr_db(&dir), document.get("warnings")), (f64::INFINITY, None));
}

#[test]
fn container_that_loses_the_colour_matrix_is_refused() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(&format!(
        "{GRADIENT} -vf scale=out_color_matrix=bt709,format=yuv420p -colorspace bt709 -c:v ffv1 source.mkv"
    ));
    let (code, detail) = failure(&dir, "source.mkv", json!({"video": {"codec": "ffv1"}, "container": "mov"}));
    assert!(code == FailureCode::ColoursLost && detail.contains("colour matrix"), "{code}: {detail}");
}
