//! Transcodes with the installed ffmpeg and compares the output with a single ffmpeg run.

mod bitrates;
mod colours;
mod footprint;
mod media_dir;
mod options;
mod playback;
mod recordings;
mod tracks;

use forge_event::FailureCode;
use forge_test_support::is_full;
use media_dir::{MediaDir, failure, transcode, warned};
use serde_json::json;

const OPEN_GOP: &str = "-f lavfi -i testsrc2=s=96x64:r=30000/1001:d=3 -f lavfi -i sine=440:r=48000:d=3 \
    -c:v libx264 -preset veryfast -x264-params open-gop=1:keyint=24:bframes=3:b-adapt=0 -c:a aac";

fn times(dir: &MediaDir, name: &str) -> Vec<i128> {
    dir.frames(name).into_iter().map(|(at, _)| at).collect()
}

#[test]
fn lossless_output_equals_a_single_run_however_it_is_sharded() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(&format!("{OPEN_GOP} source.mp4"));
    dir.ffmpeg("-i source.mp4 -vf scale=-2:32 -c:v ffv1 -c:a pcm_s16le single.mov");
    // With 46 frames per segment, the second segment starts at frames that depend on the previous group of pictures (an
    // open GOP). They are lost unless decoding starts at an earlier keyframe.
    let spec = json!({"video": {"codec": "ffv1", "height": 32, "cell_frames": 46},
        "audio": [{"track": 0, "codec": "pcm_s16le"}], "container": "mov"});
    let document = transcode(&dir, "source.mp4", spec, &[Some(2), None]);
    assert_eq!(dir.frames("out"), dir.frames("single.mov"));
    assert_eq!(dir.samples("out", 0), dir.samples("single.mov", 0));
    assert_eq!((&document["frames"], document.get("warnings")), (&json!(90), None));
    assert_eq!((&document["first_pts"], &document["last_pts"]), (&json!(0), &json!(89 * 1001)));
    assert_eq!((&document["time_base"], &document["resolution"]), (&json!([1, 30000]), &json!([48, 32])));
    assert_eq!(document["audio"], json!([{"track": 0, "codec": "pcm_s16le", "channels": 1}]));
}

#[test]
fn timestamps_and_audio_are_those_of_a_single_run_in_every_codec_and_container() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(&format!("{OPEN_GOP} source.mp4"));
    let cases = [
        ("libx264", "veryfast", "mkv", "aac"),
        ("libvpx-vp9", "8", "webm", "libopus"),
        ("libx264", "veryfast", "mov", "aac"),
        ("libx265", "ultrafast", "mkv", "flac"),
        ("libsvtav1", "12", "mp4", "libopus"),
    ];
    for (codec, preset, container, audio) in cases.into_iter().take(if is_full() { 5 } else { 2 }) {
        let spec = json!({"video": {"codec": codec, "args": {"preset": preset}, "cell_frames": 46},
            "audio": [{"track": 0, "codec": audio}], "container": container});
        assert_eq!(transcode(&dir, "source.mp4", spec, &[None]).get("warnings"), None, "{codec}");
        let single = format!("single.{container}");
        let option = if codec == "libvpx-vp9" { "-cpu-used" } else { "-preset" };
        dir.ffmpeg(&format!("-i source.mp4 -c:v {codec} {option} {preset} -c:a {audio} -flags:a +bitexact {single}"));
        assert_eq!(times(&dir, "out"), times(&dir, &single), "{codec} in {container}");
        assert_eq!(dir.samples("out", 0), dir.samples(&single, 0), "{codec} in {container}");
    }
}

#[test]
fn a_clip_equals_a_single_run() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(&format!("{OPEN_GOP} source.mp4"));
    for container in ["mp4", "mkv"] {
        let single = format!("single.{container}");
        dir.ffmpeg(&format!("-i source.mp4 -c:v libx264 -c:a aac -flags:a +bitexact {single}"));
        let document = transcode(&dir, "source.mp4", json!({"container": container}), &[None]);
        assert_eq!((&document["frames"], document.get("warnings")), (&json!(90), None), "{container}");
        assert_eq!(times(&dir, "out"), times(&dir, &single), "{container}");
        assert_eq!(dir.samples("out", 0), dir.samples(&single, 0), "{container}");
    }
}

#[test]
#[ignore = "encodes real videos"]
fn variable_frame_rates_and_edit_lists_are_exact() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(
        "-f lavfi -i testsrc2=s=96x64:r=25:d=4 -vf select='not(eq(mod(n,7),3))*not(between(n,48,70))' \
        -fps_mode passthrough -c:v libx264 -preset veryfast -bf 0 -g 20 whole.mp4",
    );
    // An edit list hides the first frames, and the last one is held for two seconds.
    dir.ffmpeg(r"-ss 0.4 -i whole.mp4 -c copy -bsf:v setts=pts=PTS:dts=DTS:duration=if(gt(PTS*TB\,3.55)\,2/TB\,DURATION) source.mp4");
    let document = transcode(&dir, "source.mp4", json!({"video": {"cell_frames": 31}}), &[None]);
    assert_eq!((times(&dir, "out"), document.get("warnings")), (times(&dir, "source.mp4"), None));
    assert_eq!(dir.probe("out", "format=duration"), dir.probe("source.mp4", "format=duration"));
}

#[test]
#[ignore = "encodes real videos"]
fn every_frame_of_every_source_format_is_encoded_once() {
    let Some(dir) = MediaDir::open() else { return };
    let open_gop = "-c:v libx264 -x264-params open-gop=1:keyint=12:b-adapt=0";
    let cases = [
        ("h264.avi", open_gop),
        ("mpeg2.ts", "-c:v mpeg2video -bf 2 -g 12"),
        ("raw.h264", open_gop),
        ("h264.ts", open_gop),
        ("h264.mkv", open_gop),
        ("h264.flv", open_gop),
        ("mpeg2.vob", "-c:v mpeg2video -bf 2 -g 12"),
        ("mpeg4.avi", "-c:v mpeg4 -bf 2"),
        ("mpeg4.ts", "-c:v mpeg4 -bf 2"),
        ("hevc.ts", "-c:v libx265 -preset ultrafast -x265-params keyint=12:log-level=none"),
        ("refresh.mp4", "-c:v libx264 -x264-params intra-refresh=1:keyint=12"),
        ("windows.wmv", "-c:v wmv2"),
        ("animation.gif", ""),
    ];
    for (source, options) in cases.into_iter().take(if is_full() { cases.len() } else { 3 }) {
        dir.ffmpeg(&format!("-f lavfi -i testsrc2=s=96x64:r=30000/1001:d=3 {options} {source}"));
        let document = transcode(&dir, source, json!({"video": {"codec": "ffv1", "cell_frames": 47}}), &[None]);
        let pixels = |name: &str| dir.frames(name).into_iter().map(|(_, md5)| md5).collect::<Vec<_>>();
        assert_eq!(pixels("out"), pixels(source), "{source}");
        let is_sequential = ["raw.h264", "animation.gif"].contains(&source);
        assert_eq!(warned(&document, "on one agent"), is_sequential, "{source}: {document}");
        assert_eq!(document["warnings"].get(usize::from(is_sequential)), None, "{source}");
    }
}

#[test]
#[ignore = "encodes real videos"]
fn deinterlacing_is_seamless() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=96x64:r=50:d=1.6 -vf interlace -c:v libx264 -flags +ildct -g 20 source.mp4");
    for mode in ["field", "frame"].into_iter().take(if is_full() { 2 } else { 1 }) {
        dir.ffmpeg(&format!("-i source.mp4 -vf bwdif=mode=send_{mode} -c:v ffv1 single.mkv"));
        let spec = json!({"video": {"codec": "ffv1", "deinterlace": mode, "cell_frames": 20}});
        assert_eq!(transcode(&dir, "source.mp4", spec, &[None]).get("warnings"), None);
        assert_eq!(dir.frames("out"), dir.frames("single.mkv"), "{mode}");
    }
}

#[test]
#[ignore = "encodes real videos"]
fn default_segments_do_not_bloat_slides() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i smptehdbars=s=160x90:r=10:d=50 -vf noise=alls=30:allf=u -preset ultrafast -crf 18 -g 20 source.mp4");
    dir.ffmpeg("-i source.mp4 single.mp4");
    transcode(&dir, "source.mp4", json!({}), &[None]);
    let bytes = dir.read("out").len();
    let single = dir.read("single.mp4").len();
    assert!(bytes * 10 <= single * 11, "{bytes} bytes, but a single run has {single}");
}

#[test]
#[ignore = "encodes real videos"]
fn a_target_bitrate_is_met() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=96x64:d=20 -vf noise=alls=20:allf=t -c:v mpeg4 -q:v 2 source.mp4");
    let video = json!({"args": {"preset": "ultrafast", "bitrate": 200_000}, "cell_frames": 250});
    let document = transcode(&dir, "source.mp4", json!({"video": video}), &[None]);
    assert!(dir.read("out").len().abs_diff(500_000) < 50_000 && document.get("warnings").is_none(), "{document}");
}

#[test]
fn unreadable_inputs_and_references_are_rejected() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=64x48:d=1 -c:v mpeg4 -movflags faststart whole.mp4");
    dir.write("half.mp4", &dir.read("whole.mp4")[..dir.read("whole.mp4").len() / 2]);
    dir.write("noise", [7; 3000]);
    dir.write("stream.sdp", "v=0\nc=IN IP4 127.0.0.1\nm=video 5004 RTP/AVP 96\n");
    dir.ffmpeg("-f lavfi -i sine=d=0.1 -f lavfi -i color=s=8x8:d=0.04 -map 0 -map 1 -c:v png -disposition:v attached_pic song.m4a");
    for (source, code) in [
        ("half.mp4", FailureCode::InputTruncated),
        ("noise", FailureCode::InputUnreadable),
        ("stream.sdp", FailureCode::InputIsAPlaylist),
        ("song.m4a", FailureCode::NoVideo),
    ] {
        assert_eq!(failure(&dir, source, json!({})).0, code, "{source}");
    }
    let waived = json!({"waive": ["input_damaged", "input_truncated"]});
    assert!(warned(&transcode(&dir, "half.mp4", waived, &[None]), "truncated"));
}

#[test]
#[ignore = "encodes real videos"]
fn transparency_is_kept_or_its_loss_is_reported() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i color=red@0.4:s=96x64:r=10:d=1,format=rgba -c:v libvpx-vp9 -pix_fmt yuva420p source.webm");
    for (container, args, alpha) in [
        ("webm", json!({"lossless": true}), 102),
        ("webm", json!({"pix_fmt": "yuv420p"}), 255),
        ("mp4", json!({}), 255),
    ] {
        let spec = json!({"video": {"codec": "libvpx-vp9", "args": args, "cell_frames": 5}, "container": container});
        let document = transcode(&dir, "source.webm", spec, &[None]);
        dir.ffmpeg("-c:v libvpx-vp9 -i out -pix_fmt rgba -f rawvideo pixels");
        assert_eq!((dir.read("pixels").pop(), warned(&document, "alpha")), (Some(alpha), alpha == 255), "{document}");
    }
}

#[test]
#[ignore = "encodes real videos"]
fn a_conversion_from_rgb_is_labelled_and_reported() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc=s=96x64:d=0.2 -c:v png -pix_fmt rgb48be source.mov");
    let document = transcode(&dir, "source.mov", json!({}), &[None]);
    assert!(warned(&document, "reduced from rgb48be") && warned(&document, "need 4:2:0"), "{document}");
    assert_eq!(dir.probe("out", "stream=color_space"), ["color_space=smpte170m"]);
}
