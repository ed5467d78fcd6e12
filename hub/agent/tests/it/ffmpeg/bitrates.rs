//! Two-pass targets and caps hold across segments.

use super::media_dir::{MediaDir, transcode};
use forge_test_support::is_full;
use serde_json::json;

const NOISY: &str = "-f lavfi -i testsrc2=s=96x64:d=30 -c:v mpeg4 -q:v 2 -vf noise=alls=30:allf=t";

/// Returns the size of each video packet of the output, in bits.
fn packets(dir: &MediaDir) -> Vec<u64> {
    dir.probe("out", "packet=size")
        .iter()
        .filter_map(|line| Some(8 * line.strip_prefix("size=")?.parse::<u64>().ok()?))
        .collect()
}

#[test]
#[ignore = "encodes real videos"]
fn two_passes_meet_the_target_although_a_segment_is_black() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(&format!("{NOISY},drawbox=t=fill:enable='lt(t,15)' source.mp4"));
    let codecs = [("libx264", "veryfast"), ("libvpx-vp9", "5"), ("libx265", "ultrafast"), ("libsvtav1", "12")];
    for (codec, preset) in codecs.into_iter().take(if is_full() { 4 } else { 2 }) {
        let video = json!({"codec": codec, "args": {"preset": preset, "bitrate": 100_000, "two_pass": true}, "cell_frames": 375});
        transcode(&dir, "source.mp4", json!({"video": video}), &[None]);
        let bitrate = packets(&dir).iter().sum::<u64>() / 30;
        assert!(bitrate.abs_diff(100_000) <= 10_000, "{codec}: {bitrate} bit/s");
    }
}

#[test]
#[ignore = "encodes real videos"]
fn a_cap_holds_where_segments_meet() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(&format!("{NOISY} source.mp4"));
    let video = json!({"args": {"preset": "veryfast", "crf": 10, "maxrate": 100_000}, "cell_frames": 150});
    transcode(&dir, "source.mp4", json!({"video": video}), &[None]);
    let packets = packets(&dir);
    let left = packets
        .iter()
        .try_fold(200_000u64, |level, bits| Some((level.checked_sub(*bits)? + 100_000 / 25).min(200_000)));
    assert!(left.is_some(), "the decoder's buffer ran empty");
    assert!(packets.iter().sum::<u64>() / 30 > 70_000, "the cap should be what limits the quality");
}
