//! What the output keeps besides the frames: tracks, flags, metadata and colour.

use super::media_dir::{MediaDir, failure, transcode, warned};
use forge_event::FailureCode;
use forge_test_support::is_full;
use serde_json::{Value, json};

const CUES: &str = "1\n00:00:00,333 --> 00:00:00,601\nHello\n\n2\n00:00:00,601 --> 00:00:00,900\ntwo lines,\n“ü”\n\n";
const TAGS: &str = ";FFMETADATA1\ntitle=Müggelsee\n[CHAPTER]\nTIMEBASE=1/1000\nSTART=0\nEND=400\ntitle=Hin\n\
    [CHAPTER]\nTIMEBASE=1/1000\nSTART=400\nEND=1000\ntitle=Zurück\n";
const KEPT: &str = "stream=codec_type:stream_disposition=default,comment,forced,attached_pic:\
    stream_tags=title,language,filename:format_tags=title:chapter=start_time:chapter_tags=title";

fn fast(container: &str) -> Value {
    json!({"video": {"args": {"preset": "ultrafast"}}, "container": container})
}

/// Creates a Matroska file with every type of stream.
fn rich(dir: &MediaDir) {
    dir.write("cues.srt", CUES);
    dir.write("tags", TAGS);
    dir.write("font.ttf", "not really a font");
    // Blu-ray bitmap subtitles: two end-of-display-set segments.
    let segment = |ticks: u32| [b"PG", &ticks.to_be_bytes()[..], &[0; 4], &[0x80, 0, 0]].concat();
    dir.write("bitmaps.sup", [segment(9000), segment(45_000)].concat());
    dir.ffmpeg("-f lavfi -i color=s=32x32 -frames:v 1 cover.png");
    dir.ffmpeg(
        "-f lavfi -i sine=r=48000:d=1 -f lavfi -i testsrc2=s=64x48:d=1 -i cues.srt -i bitmaps.sup -f ffmetadata -i tags \
        -map 0 -map 1 -map 0 -map 2 -map 3 -map_metadata 4 -c:v mpeg4 -c:a:0 dca -ac:a:0 6 -c:a:1 flac -c:s copy \
        -strict -2 -disposition:a:0 comment -metadata:s:a:0 title=Commentary -disposition:a:1 default \
        -metadata:s:a:1 language=jpn -disposition:s:0 forced -metadata:s:v title=Main -metadata:s:v language=ger \
        -disposition:v default -attach font.ttf -metadata:s:t:0 mimetype=font/ttf -attach cover.png \
        -metadata:s:t:1 mimetype=image/png source.mkv",
    );
}

#[test]
#[ignore = "encodes real videos"]
fn matroska_keeps_every_track_flag_and_tag() {
    let Some(dir) = MediaDir::open() else { return };
    rich(&dir);
    let mut spec = fast("mkv");
    spec["audio"] = json!([{"track": 0, "codec": "copy"}, {"track": 1, "codec": "flac"}]);
    // The first job is transcoded as a clip, and the second is joined from segments.
    for cell_frames in [json!(null), json!(13)] {
        spec["video"]["cell_frames"] = cell_frames;
        let document = transcode(&dir, "source.mkv", spec.clone(), &[None]);
        assert_eq!(document.get("warnings"), None, "{spec}");
        assert_eq!(dir.probe("out", KEPT), dir.probe("source.mkv", KEPT), "{spec}");
        assert_eq!(dir.samples("out", 0), dir.samples("source.mkv", 0), "{spec}");
        assert_eq!(dir.cues("out", 0), CUES, "{spec}");
        assert_eq!(document["subtitles"][1], json!({"track": 1, "codec": "hdmv_pgs_subtitle"}));
    }
}

#[test]
#[ignore = "encodes real videos"]
fn other_containers_keep_what_they_can_and_warn_about_the_rest() {
    let Some(dir) = MediaDir::open() else { return };
    rich(&dir);
    let webm = json!({"video": {"args": {"preset": 8}}, "container": "webm"});
    for (mut spec, codecs) in [(fast("mp4"), "aac h264 aac mov_text"), (webm, "opus vp9 opus webvtt")]
        .into_iter()
        .take(if is_full() { 2 } else { 1 })
    {
        spec["downmix"] = json!("stereo");
        let (code, detail) = failure(&dir, "source.mkv", spec.clone());
        assert!(code == FailureCode::TrackDropped && detail.contains("subtitle track 1"), "{code}: {detail}");
        spec["waive"] = json!(["track_dropped"]);
        let document = transcode(&dir, "source.mkv", spec, &[None]);
        let found = dir.probe("out", "stream=codec_name").join(" ").replace("codec_name=", "");
        assert!(found.starts_with(codecs), "{found}");
        assert_eq!(found.contains("png"), !warned(&document, "cover art"), "{found}: {document}");
        assert!(
            warned(&document, "subtitle track 1 (`hdmv_pgs_subtitle`)") && warned(&document, "attachments"),
            "{document}"
        );
        let kept = dir.probe("out", "stream=channels:chapter_tags=title:format_tags=title");
        assert_eq!(kept, ["channels=2", "channels=1", "TAG:title=Hin", "TAG:title=Zurück", "TAG:title=Müggelsee"]);
        // In WebM, all tracks are delayed to make room for the Opus encoder's initial padding. Shift the expected
        // subtitle times by the first frame's time, which is in units of 1/720,720 ms.
        let start_ms = dir.frames("out")[0].0 / 720_720;
        let cue = format!("00:00:00,{} --> 00:00:00,{}\ntwo lines,\n“ü”", 601 + start_ms, 900 + start_ms);
        assert!(dir.cues("out", 0).contains(&cue), "{}", dir.cues("out", 0));
    }
}

#[test]
fn the_trial_rejects_what_ffmpeg_would() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=64x48:d=0.2 -f lavfi -i sine=d=0.2 -c:v mpeg4 -c:a aac source.mp4");
    for (spec, expected, message) in [
        (json!({"video": {"filters": [{"scale": [63, 48]}]}}), FailureCode::EncodeFailed, "divisible by 2"),
        (json!({"audio": [{"track": 1, "codec": "aac"}]}), FailureCode::NoSuchTrack, "audio track 1"),
        (
            json!({"audio": [{"track": 0, "codec": "copy"}], "container": "webm"}),
            FailureCode::UnsupportedCodec,
            "`aac`",
        ),
    ] {
        let (code, detail) = failure(&dir, "source.mp4", spec);
        assert!(code == expected && detail.contains(message), "{code}: {detail}");
    }
}

#[test]
#[ignore = "encodes real videos"]
fn lossless_output_has_the_pixels_of_the_source_or_is_refused() {
    let Some(dir) = MediaDir::open() else { return };
    let clip = "-f lavfi -i testsrc=s=64x48:r=10:d=0.3";
    dir.ffmpeg(&format!(
        "{clip} -c:v qtrle -pix_fmt rgb24 rgb.mov -c:v mjpeg -pix_fmt yuvj422p jpeg.avi \
        -vf scale=out_range=pc -pix_fmt yuv420p10le -color_range pc full.mp4"
    ));
    let pixels = |name: &str| {
        dir.ffmpeg(&format!("-i {name} -pix_fmt rgb24 -f md5 sum"));
        dir.read("sum")
    };
    let ffv1 = json!({"codec": "ffv1"});
    let x264 = json!({"args": {"lossless": true}});
    let cases =
        [("full.mp4", &ffv1, true), ("rgb.mov", &x264, false), ("rgb.mov", &ffv1, true), ("jpeg.avi", &ffv1, true)];
    for (source, video, must_be_exact) in cases.into_iter().take(if is_full() { 4 } else { 2 }) {
        let mut spec = json!({"video": video});
        if !must_be_exact {
            assert_eq!(failure(&dir, source, spec.clone()).0, FailureCode::NotLossless, "{source}");
            spec["waive"] = json!(["not_lossless"]);
        }
        let document = transcode(&dir, source, spec, &[None]);
        assert_eq!(pixels("out") == pixels(source), must_be_exact, "{source}");
        assert_eq!(warned(&document, "not lossless"), !must_be_exact, "{source}: {document}");
    }
}

#[test]
#[ignore = "encodes real videos"]
fn the_range_warning_appears_only_if_the_levels_change() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i color=0xe0e0e0:s=64x48:d=0.08 -vf scale=out_range=pc -pix_fmt yuv420p10le -color_range pc full.mp4");
    let level = |name: &str| {
        dir.ffmpeg(&format!("-i {name} -frames:v 1 -pix_fmt rgb24 -f rawvideo raw"));
        dir.read("raw")[0]
    };
    let mut untagged = json!({"video": {"codec": "ffv1"}, "container": "mov"});
    assert_eq!(failure(&dir, "full.mp4", untagged.clone()).0, FailureCode::ColoursLost);
    untagged["waive"] = json!(["colours_lost"]);
    for spec in [json!({"video": {"height": 24}}), untagged] {
        let document = transcode(&dir, "full.mp4", spec, &[None]);
        assert_eq!(warned(&document, "full-range"), level("out").abs_diff(0xe0) > 8, "{document}");
    }
}

#[test]
#[ignore = "encodes real videos"]
fn hdr_metadata_and_rotation_survive_scaling() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(
        "-f lavfi -i testsrc2=s=192x128:d=0.2 -pix_fmt yuv420p10le -c:v libx265 -preset ultrafast -x265-params \
        log-level=none:max-cll=1000,400:master-display=G(13250,34500)B(7500,3000)R(34000,16000)WP(15635,16450)L(10000000,1) \
        -color_primaries bt2020 -color_trc smpte2084 -colorspace bt2020nc upright.mp4",
    );
    // Turn the identity matrix of the track header by 90 degrees.
    let mut file = dir.read("upright.mp4");
    let matrix = file.windows(4).rposition(|name| name == b"tkhd").expect("a track header") + 44;
    file[matrix..matrix + 20].copy_from_slice(&[0, 1 << 16, 0, -1 << 16, 0].map(i32::to_be_bytes).concat());
    dir.write("source.mp4", file);
    let video =
        json!({"codec": "libx265", "args": {"preset": "ultrafast"}, "width": 96, "height": 96, "cell_frames": 3});
    let document = transcode(&dir, "source.mp4", json!({"video": video}), &[None]);
    assert_eq!((&document["resolution"], document.get("warnings")), (&json!([64, 96]), None));
    let hdr = |name: &str| {
        let lines = dir.probe(name, "frame=color_primaries,color_transfer:frame_side_data");
        let names = ["color_", "red_", "white_", "max_"];
        lines.into_iter().filter(|line| names.iter().any(|name| line.starts_with(name))).take(9).collect::<Vec<_>>()
    };
    assert!(hdr("out").contains(&"max_content=1000".into()), "{:?}", hdr("out"));
    assert_eq!(hdr("out"), hdr("source.mp4"));
}

#[test]
#[ignore = "encodes real videos"]
fn audio_with_dense_timestamps_keeps_every_sample() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(
        "-f lavfi -i testsrc2=s=64x48:d=1 -f lavfi -i sine=d=1 -c:v mpeg4 -c:a aac -bsf:a setts=ts=TS*0.98 source.mp4",
    );
    dir.ffmpeg("-i source.mp4 -c:v ffv1 -c:a pcm_s24le single.mov");
    transcode(&dir, "source.mp4", json!({"video": {"codec": "ffv1"}, "container": "mov"}), &[None]);
    assert_eq!(dir.samples("out", 0), dir.samples("single.mov", 0));
}
