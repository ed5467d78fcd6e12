//! A video that common players cannot show correctly says so, and any other is quiet.

use super::media_dir::{MediaDir, transcode, warned};
use forge_test_support::is_full;
use serde_json::{Value, json};

const CLIP: &str = "-f lavfi -i testsrc2=s=96x64:d=0.12 -c:v ffv1";
const PQ: &str = "-pix_fmt yuv420p10le -color_primaries bt2020 -color_trc smpte2084 -colorspace bt2020nc";

/// Asserts that there is exactly one warning, which contains `words`, or none if `words` is empty.
fn assert_warning(document: &Value, words: &str) {
    let count = document["warnings"].as_array().map_or(0, Vec::len);
    let is_expected = if words.is_empty() { count == 0 } else { count == 1 && warned(document, words) };
    assert!(is_expected, "expected `{words}`: {document}");
}

#[test]
#[ignore = "encodes real videos"]
fn formats_profiles_and_levels_that_players_refuse_are_reported() {
    let Some(dir) = MediaDir::open() else { return };
    let cases = [
        ("-pix_fmt yuv420p10le", "libx264", json!({}), "at most 8 bits"),
        (PQ, "libx264", json!({"pix_fmt": "yuv420p"}), "HDR in 8-bit `h264`"),
        ("-s 352x288", "libx264", json!({"level": 1}), "frame size exceeds the limit of level 1"),
        ("-pix_fmt yuv422p10le", "libx264", json!({"profile": "high", "level": 4.1}), ""),
        ("-s 176x144", "libx264", json!({"level": 1}), "frame rate exceeds"),
        ("-s 176x144", "libx264", json!({"level": 1.1, "refs": 16}), "reference frames exceeds"),
        ("-s 352x288", "libx264", json!({"level": 1.3, "preset": "veryslow"}), ""),
        ("-pix_fmt yuv420p10le", "libx265", json!({}), ""),
        ("-pix_fmt yuv420p12le", "libx265", json!({}), "at most 10 bits"),
        ("-pix_fmt yuv422p", "libx264", json!({}), "need 4:2:0"),
        ("-pix_fmt gray", "libx265", json!({}), "need 4:2:0"),
        (PQ, "libx264", json!({}), "HDR in 10-bit `h264`"),
        (PQ, "libx265", json!({"profile": "main"}), "HDR in 8-bit `hevc`"),
        (PQ, "libx265", json!({}), ""),
        ("", "libx264", json!({"crf": 0}), "`crf=0` needs"),
        ("", "libx265", json!({"keyint": 1}), "`keyint=1` needs"),
    ];
    for (source, codec, args, words) in cases.iter().take(if is_full() { cases.len() } else { 4 }) {
        dir.ffmpeg(&format!("{CLIP} {source} source.mkv"));
        let document = transcode(&dir, "source.mkv", json!({"video": {"codec": codec, "args": args}}), &[None]);
        assert_warning(&document, words);
        // Apple's players refuse HEVC with ffmpeg's default tag, `hev1`.
        let tag = if *codec == "libx265" { "codec_tag_string=hvc1" } else { "codec_tag_string=avc1" };
        assert_eq!(dir.probe("out", "stream=codec_tag_string"), [tag]);
    }
}

#[test]
#[ignore = "encodes real videos"]
fn a_bitrate_beyond_the_level_is_reported_with_a_cap_that_helps() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=96x64:d=4 -vf noise=alls=40:allf=t -c:v ffv1 source.mkv");
    let mut args = json!({"preset": "veryfast", "crf": 10, "level": 1.1});
    assert_warning(
        &transcode(&dir, "source.mkv", json!({"video": {"args": args}}), &[None]),
        "`maxrate=240k bufsize=240k`",
    );
    args["maxrate"] = json!(240_000);
    args["bufsize"] = json!(240_000);
    let document = transcode(&dir, "source.mkv", json!({"video": {"args": args}}), &[None]);
    assert!(!warned(&document, "level"), "{document}");
}

#[test]
#[ignore = "encodes real videos"]
fn keyframes_that_leave_their_interval_are_reported() {
    let Some(dir) = MediaDir::open() else { return };
    // Frames 9 and 10 have the same timestamp, so the cut cannot come between them.
    dir.ffmpeg(
        r"-f lavfi -i testsrc2=s=96x64:d=0.8 -c:v ffv1 -bsf:v setts=ts=if(eq(N\,10)\,PREV_OUTPTS\,PTS) source.mkv",
    );
    let spec = json!({"video": {"args": {"keyint": 5}, "cell_frames": 10}});
    let document = transcode(&dir, "source.mkv", spec, &[None]);
    assert!(warned(&document, "9 frames, which is not a multiple of `keyint`"), "{document}");
}
