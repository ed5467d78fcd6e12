//! Transcodes with the installed ffmpeg and compares the output with a single ffmpeg run.

mod footprint;
mod media_dir;
mod recordings;

use forge_adapters::ffmpeg::Ffmpeg;
use forge_adapters::ffmpeg::stages::{FORMAT, Payload, ProbeOptions, Task};
use forge_agent::executors::ffmpeg;
use forge_conformance::{MemoryBlobs, MemoryHost};
use forge_event::Digest;
use forge_kernels::host::Stop;
use forge_projections::adapter::Adapter;
use media_dir::{MediaDir, bench, is_full, transcode};
use serde_json::{Value, json};

const OPEN_GOP: &str = "-f lavfi -i testsrc2=s=160x120:r=30000/1001:d=3 -f lavfi -i sine=440:r=48000:d=3 \
    -f lavfi -i sine=880:r=44100:d=3 -map 0 -map 1 -map 2 -c:v libx264 -preset veryfast \
    -x264-params open-gop=1:keyint=24:bframes=3:b-adapt=0 -c:a aac -video_track_timescale 30000 source.mp4";

#[test]
fn lossless_output_equals_a_single_run() {
    let Some(dir) = MediaDir::open() else {
        return;
    };
    dir.ffmpeg(OPEN_GOP);
    dir.ffmpeg("-i source.mp4 -map 0 -vf scale=96:64 -c:v ffv1 -c:a pcm_s16le single.mov");
    let all: &[(_, &[_])] = &[(17, &[Some(1), Some(2), None]), (48, &[Some(1), Some(5)]), (1000, &[None])];
    let few: &[(_, &[_])] = &[(17, &[Some(2), None]), (1000, &[None])];
    for (segment, groupings) in if is_full() { all } else { few } {
        let spec = json!({"video": {"codec": "ffv1", "filters": [{"scale": [96, 64]}], "cell_frames": segment},
            "audio": [{"track": 0, "codec": "pcm_s16le"}, {"track": 1, "codec": "pcm_s16le"}], "container": "mov"});
        let document = transcode(&dir, "source.mp4", spec, groupings);
        assert_eq!(dir.frames("out"), dir.frames("single.mov"), "segments of {segment}");
        for track in 0..2 {
            assert_eq!(dir.samples("out", track), dir.samples("single.mov", track), "segments of {segment}");
        }
        assert_eq!((&document["frames"], &document["agent_class"]), (&json!(90), &Value::Null));
        assert_eq!((&document["first_pts"], &document["last_pts"]), (&json!(0), &json!(89 * 1001)));
        assert_eq!(document["time_base"], json!([1, 30000]));
        assert_eq!(
            document["audio"][0],
            json!({"track": 0, "codec": "pcm_s16le", "samples": dir.count("single.mov", 0)})
        );
    }
}

/// Runs a lossy job and asserts that every timestamp is preserved.
fn keeps_times(dir: &MediaDir, source: &str, spec: Value, groupings: &[Option<u64>], single: &str) -> Value {
    let document = transcode(dir, source, spec, groupings);
    dir.ffmpeg(&format!("-copyts -i {source} -map 0:v:0 -map 0:a? -fps_mode passthrough -enc_time_base -1 {single}"));
    let times = |name: &str| dir.frames(name).into_iter().map(|(at, _)| at).collect::<Vec<_>>();
    assert_eq!(times("out"), times(source));
    assert_eq!(document["frames"], times(source).len());
    assert!(document["agent_class"].as_str().is_some_and(|class| class.starts_with("ffmpeg-")));
    document
}

#[test]
fn timestamps_are_exact_in_every_codec_and_container() {
    let Some(dir) = MediaDir::open() else {
        return;
    };
    dir.ffmpeg(OPEN_GOP);
    let both = |codec: &str| json!([{"track": 0, "codec": codec}, {"track": 1, "codec": codec}]);
    let single = "-c:v libx264 -preset ultrafast -c:a aac -b:a 128k -flags:a +bitexact single.mp4";
    let groupings: &[_] = if is_full() { &[Some(1), None] } else { &[Some(1)] };
    for (container, groupings) in [("mp4", groupings), ("mov", &[None])] {
        let spec = json!({"video": {"codec": "libx264", "args": {"preset": "ultrafast"}, "cell_frames": 31},
            "audio": both("aac"), "container": container});
        keeps_times(&dir, "source.mp4", spec, groupings, single);
        for track in 0..2 {
            assert_eq!(dir.samples("out", track), dir.samples("single.mp4", track));
            assert_eq!(dir.audio_start_us("out", track), dir.audio_start_us("single.mp4", track));
        }
    }
    let video = |codec: &str, preset: &str| json!({"codec": codec, "args": {"preset": preset}, "cell_frames": 40});
    let codecs = [("libx265", "ultrafast", "flac"), ("libsvtav1", "12", "libopus"), ("libvpx-vp9", "8", "copy")];
    for (codec, preset, audio) in codecs.into_iter().take(if is_full() { 3 } else { 1 }) {
        let spec = json!({"video": video(codec, preset), "audio": both(audio), "container": "mp4"});
        keeps_times(&dir, "source.mp4", spec, &[None], single);
    }
}

#[test]
fn time_bases_with_a_numerator_are_exact() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=96x64:r=30000/1001:d=1 -c:v mpeg4 -bf 2 source.avi");
    let spec = json!({"video": {"codec": "ffv1", "cell_frames": 11}, "container": "mov", "keep_offset": true});
    let document = transcode(&dir, "source.avi", spec, &[Some(1), None]);
    assert_eq!(document["time_base"], json!([1001, 30000]));
    assert_eq!(dir.frames("out"), dir.frames("source.avi"));
}

#[test]
fn variable_frame_rates_and_edit_lists_are_exact() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(
        "-f lavfi -i testsrc2=s=160x120:r=25:d=4 -vf select='not(eq(mod(n,7),3))*not(eq(mod(n,11),5))' \
        -fps_mode passthrough -c:v libx264 -preset veryfast -g 20 vfr.mp4",
    );
    dir.ffmpeg("-f lavfi -i testsrc2=s=160x120:r=25:d=4 -c:v libx264 -preset veryfast -g 1000 -x264-params bframes=2 whole.mp4");
    dir.ffmpeg("-ss 1 -i whole.mp4 -c copy onekey.mp4");
    let single = "-c:v libx264 -preset ultrafast single.mp4";
    let spec =
        json!({"video": {"codec": "libx264", "args": {"preset": "superfast"}, "cell_frames": 13}, "container": "mp4"});
    let groupings: &[_] = if is_full() { &[Some(1), Some(3)] } else { &[Some(3)] };
    assert_eq!(keeps_times(&dir, "vfr.mp4", spec.clone(), groupings, single)["frames"], 78);
    assert_eq!(keeps_times(&dir, "onekey.mp4", spec, &[Some(1), None], single)["frames"], 75);
}

#[test]
fn transport_streams_keep_their_offset_and_late_audio() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(
        "-f lavfi -i testsrc2=s=160x120:r=25:d=3 -itsoffset 0.7 -f lavfi -i sine=440:r=48000:d=2 -map 0 -map 1 \
        -c:v libx264 -preset veryfast -g 20 -c:a aac -output_ts_offset 36000 -f mpegts late.ts",
    );
    let single = "-c:v libx264 -preset ultrafast -c:a pcm_s16le single.mov";
    for (audio, same_as) in [("pcm_s16le", "single.mov"), ("copy", "late.ts")] {
        let spec = json!({"video": {"codec": "libx264", "args": {"preset": "superfast"}, "cell_frames": 13},
            "audio": [{"track": 0, "codec": audio}], "container": "mov", "keep_offset": true});
        let groupings: &[_] = if is_full() { &[Some(1), Some(2)] } else { &[Some(2)] };
        let document = keeps_times(&dir, "late.ts", spec, groupings, single);
        assert_eq!((&document["time_base"], &document["first_pts"]), (&json!([1, 90000]), &json!(3_240_126_000u64)));
        assert!((dir.audio_start_us("out", 0) - dir.audio_start_us("late.ts", 0)).abs() <= 21, "within a sample");
        assert_eq!(dir.samples("out", 0), dir.samples(same_as, 0));
    }
}

#[test]
fn matroska_times_are_rounded_to_milliseconds() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(OPEN_GOP);
    let spec = json!({"video": {"codec": "ffv1", "cell_frames": 31}, "audio": [{"track": 1, "codec": "flac"}], "container": "mkv"});
    let document = transcode(&dir, "source.mp4", spec, &[Some(1), None]);
    assert_eq!(document["agent_class"], Value::Null);
    let (source, out) = (dir.frames("source.mp4"), dir.frames("out"));
    assert_eq!(source.len(), out.len());
    for ((expected, pixels), (found, same)) in source.iter().zip(&out) {
        assert!(pixels == same && (expected - found).abs() * 2000 <= 720_720_000);
    }
    dir.ffmpeg("-i source.mp4 -map 0:a:1 -c:a flac single.mkv");
    assert_eq!(dir.samples("out", 0), dir.samples("single.mkv", 0));
}

const FIRST: &str = "1\n00:00:00,333 --> 00:00:00,901\nHello\n\n2\n00:00:00,901 --> 00:00:01,000\nat once\n\n\
    3\n00:00:01,001 --> 00:00:03,007\ntwo lines,\nthe second “ü”\n\n";
const SECOND: &str = "1\n00:00:00,000 --> 00:00:01,999\nHallo\n\n";

/// Creates a two-second video with audio and two subtitle tracks. The second track is the default.
fn subtitled(dir: &MediaDir) {
    dir.write("first.srt", FIRST);
    dir.write("second.srt", SECOND);
    dir.ffmpeg(
        "-f lavfi -i testsrc2=s=64x48:r=30000/1001:d=2 -f lavfi -i sine=440:r=44100:d=2 -i first.srt -i second.srt \
        -map 0 -map 1 -map 2 -map 3 -c:v libx264 -preset ultrafast -c:a pcm_s16le -c:s subrip \
        -metadata:s:s:0 language=eng -metadata:s:s:1 language=ger -disposition:s:1 default source.mkv",
    );
}

fn with_subtitles(container: &str) -> Value {
    let video = if container == "mp4" { "libx264" } else { "ffv1" };
    let audio = if container == "mp4" { "aac" } else { "pcm_s16le" };
    let args = if container == "mp4" { json!({"preset": "ultrafast"}) } else { json!({}) };
    json!({"video": {"codec": video, "args": args, "cell_frames": 40}, "audio": [{"track": 0, "codec": audio}],
        "container": container, "subtitle": "copy"})
}

fn silent(container: &str) -> Value {
    let mut spec = with_subtitles(container);
    spec["audio"] = json!([]);
    spec
}

#[test]
fn text_subtitles_are_copied_to_every_container() {
    let Some(dir) = MediaDir::open() else {
        return;
    };
    subtitled(&dir);
    assert_eq!((dir.cues("source.mkv", 0), dir.cues("source.mkv", 1)), (FIRST.into(), SECOND.into()));
    let containers: [(_, _, &[_]); 3] =
        [("mp4", "mov_text", &[None]), ("mkv", "subrip", &[None]), ("mov", "mov_text", &[Some(1), None])];
    for (container, codec, groupings) in containers.into_iter().take(if is_full() { 3 } else { 2 }) {
        let document = transcode(&dir, "source.mkv", with_subtitles(container), groupings);
        let expected = json!([{"track": 0, "codec": codec, "cues": 3}, {"track": 1, "codec": codec, "cues": 1}]);
        assert_eq!(document["subtitles"], expected);
        assert_eq!(dir.subtitles("out"), [format!("{codec},0,eng"), format!("{codec},1,ger")], "{container}");
        assert_eq!((dir.cues("out", 0), dir.cues("out", 1)), (FIRST.into(), SECOND.into()), "{container}");
    }
}

#[test]
fn subtitles_stay_in_sync_with_the_video() {
    let Some(dir) = MediaDir::open() else { return };
    subtitled(&dir);
    let late = |cues: &str| cues.replace("00:00:", "02:00:");
    dir.ffmpeg("-copyts -i source.mkv -map 0 -c copy -output_ts_offset 7200 late.mkv");
    // An edit list trims the start, and the timed text samples are copied verbatim.
    dir.ffmpeg("-i source.mkv -map 0:v -map 0:s:0 -c copy -c:s mov_text whole.mp4");
    dir.ffmpeg("-ss 0.5 -i whole.mp4 -map 0 -c copy cut.mp4");
    for container in if is_full() { &["mov", "mkv"][..] } else { &["mov"] } {
        let mut spec = with_subtitles(container);
        assert_eq!(transcode(&dir, "late.mkv", spec.clone(), &[None])["first_pts"], 0);
        assert_eq!(dir.cues("out", 0), FIRST, "{container}");
        spec["keep_offset"] = json!(true);
        assert_eq!(transcode(&dir, "late.mkv", spec, &[None])["first_pts"], 7_200_000);
        assert_eq!(dir.cues("out", 0), late(FIRST), "{container}");
    }
    // Converts timed text to SubRip, then copies timed text as is.
    transcode(&dir, "whole.mp4", silent("mkv"), &[None]);
    assert_eq!(dir.cues("out", 0), FIRST);
    transcode(&dir, "cut.mp4", silent("mov"), &[None]);
    let shown = dir.spans("cut.mp4").into_iter().map(|(start, end)| (start.max(0), end)).filter(|(_, end)| *end > 0);
    assert_eq!(dir.spans("out"), shown.collect::<Vec<_>>());
    assert!(dir.spans("cut.mp4")[0].0 < 0, "the edit list moves a cue before time 0");
    let (code, detail) = subtitle_failure(&dir, "cut.mp4", "mkv");
    assert!(code == "negative-pts" && detail.contains("subtitle track 0"), "{code}: {detail}");
}

/// Returns the failure code and message of a job that copies subtitles.
fn subtitle_failure(dir: &MediaDir, source: &str, container: &str) -> (&'static str, String) {
    let blobs = MemoryBlobs::default();
    let input = blobs.keep(&dir.read(source));
    bench(&blobs, input, silent(container), &[]).job(None, false).expect_err("the job fails")
}

#[test]
fn unsupported_subtitles_are_rejected() {
    let Some(dir) = MediaDir::open() else { return };
    subtitled(&dir);
    // Blu-ray PGS bitmap subtitles: two end-of-display-set segments.
    let segment = |ticks: u32| [b"PG", &ticks.to_be_bytes()[..], &[0; 4], &[0x80, 0, 0]].concat();
    dir.write("frames.sup", [segment(9000), segment(90_000)].concat());
    dir.ffmpeg("-i source.mkv -i frames.sup -map 0:v -map 0:s:0 -map 1 -c copy frames.mkv");
    for container in ["mp4", "mkv"] {
        let (code, detail) = subtitle_failure(&dir, "frames.mkv", container);
        assert_eq!(code, "unsupported-codec");
        assert!(detail.contains("subtitle track 1 is `hdmv_pgs_subtitle`"), "{detail}");
    }
    let overlap = "1\n00:00:00,100 --> 00:00:00,900\none\n\n2\n00:00:00,800 --> 00:00:01,500\nmeanwhile\n\n";
    dir.write("overlap.srt", overlap);
    dir.ffmpeg("-i source.mkv -i overlap.srt -map 0:v -map 1 -map 0:s:1 -c copy -c:s:0 ass -c:s:1 webvtt overlap.mkv");
    let (code, detail) = subtitle_failure(&dir, "overlap.mkv", "mp4");
    assert_eq!(code, "cues-overlap");
    assert!(detail.contains("track 0: cue 1 starts at 800 ms, before the previous cue ends at 900 ms"), "{detail}");
    assert!(Ffmpeg.is_permanent(code));
    let document = transcode(&dir, "overlap.mkv", silent("mkv"), &[None]);
    let expected = json!([{"track": 0, "codec": "ass", "cues": 2}, {"track": 1, "codec": "webvtt", "cues": 1}]);
    assert_eq!(document["subtitles"], expected);
    assert_eq!((dir.cues("out", 0), dir.cues("out", 1)), (dir.cues("overlap.mkv", 0), SECOND.into()));
}

#[test]
fn subtitle_tracks_without_cues_are_omitted() {
    let Some(dir) = MediaDir::open() else { return };
    subtitled(&dir);
    dir.ffmpeg("-i source.mkv -map 0:v -map 0:s -t 0.3 -c copy quiet.mkv");
    assert_eq!(dir.subtitles("quiet.mkv").len(), 2);
    for (container, codec) in [("mov", "mov_text"), ("mkv", "subrip")] {
        let document = transcode(&dir, "quiet.mkv", silent(container), &[None]);
        let expected = json!([{"track": 0, "codec": codec, "cues": 0}, {"track": 1, "codec": codec, "cues": 1}]);
        assert_eq!(document["subtitles"], expected);
        assert_eq!(dir.subtitles("out"), [format!("{codec},1,ger")]);
        assert_eq!(dir.cues("out", 0), dir.cues("quiet.mkv", 1));
    }
}

/// Returns the failure code of a strict probe.
fn strict_failure(bytes: &[u8]) -> &'static str {
    let blobs = MemoryBlobs::default();
    let input = blobs.keep(bytes);
    let options = ProbeOptions { strict: true, ..ProbeOptions::default() };
    let work = Payload { format: FORMAT, agent_class: String::new(), task: Task::Probe { input, options } };
    match ffmpeg::run(&work.encode(), &mut MemoryHost::new(&blobs)) {
        Err(Stop::Failed { code, detail }) => {
            assert!(Ffmpeg.is_permanent(code), "{code}: {detail}");
            code
        }
        other => panic!("expected the probe to fail, got {other:?}"),
    }
}

#[test]
fn incomplete_inputs_are_rejected() {
    let Some(dir) = MediaDir::open() else { return };
    let index = "-f lavfi -i testsrc2=s=64x48:r=25:d=1 -c:v libx264 -preset ultrafast";
    dir.ffmpeg(&format!("{index} video.mp4"));
    dir.ffmpeg("-i video.mp4 -c copy -movflags faststart moov_first.mp4");
    let half = |name: &str| {
        let bytes = dir.read(name);
        bytes[..bytes.len() / 2].to_vec()
    };
    assert_eq!(strict_failure(&half("video.mp4")), "input-unreadable");
    assert_eq!(strict_failure(&half("moov_first.mp4")), "input-truncated");
    assert_eq!(strict_failure(&[7; 3000]), "input-unreadable");
    assert_eq!(strict_failure(b"#EXTM3U\n#EXT-X-TARGETDURATION:2\n#EXTINF:2,\n/etc/hostname\n"), "input-is-a-playlist");
    assert_eq!(strict_failure(b"ffconcat version 1.0\nfile /etc/hostname\n"), "input-is-a-playlist");
    dir.ffmpeg("-f lavfi -i testsrc2=s=64x48 -frames:v 1 still.png");
    assert_eq!(strict_failure(&dir.read("still.png")), "unsupported-format");
    dir.ffmpeg("-f lavfi -i sine=d=1 -i still.png -map 0 -map 1 -c:v png -disposition:v attached_pic cover.m4a");
    assert_eq!(strict_failure(&dir.read("cover.m4a")), "no-video");
    dir.ffmpeg(&format!("{index} -movflags frag_keyframe+empty_moov fragments.mp4"));
    let fragments = dir.read("fragments.mp4");
    let first = fragments.windows(4).position(|name| name == b"moof").expect("a fragment") - 4;
    assert_eq!(strict_failure(&fragments[..first]), "no-frames");
    dir.ffmpeg(&format!("{index} small.ts"));
    dir.ffmpeg("-f lavfi -i testsrc2=s=96x64:r=25:d=1 -c:v libx264 -preset ultrafast large.ts");
    std::fs::write(dir.path("list"), "file small.ts\nfile large.ts\n").expect("a file");
    dir.ffmpeg("-f concat -i list -c copy both.ts");
    assert_eq!(strict_failure(&dir.read("both.ts")), "resolution-changes");
    dir.ffmpeg("-i video.mp4 -c copy -bsf:v setts=pts=floor(PTS/1024)*1024:dts=floor(PTS/1024)*1024 twice.mkv");
    assert_eq!(strict_failure(&dir.read("twice.mkv")), "non-monotonic-timestamps");
}

#[test]
fn an_agent_of_another_class_rejects_the_shard() {
    if MediaDir::open().is_none() {
        return;
    }
    let task = Task::Probe { input: Digest::of(b""), options: ProbeOptions::default() };
    let work = Payload { format: FORMAT, agent_class: "ffmpeg-0".into(), task };
    let blobs = MemoryBlobs::default();
    let stop = ffmpeg::run(&work.encode(), &mut MemoryHost::new(&blobs)).expect_err("another class");
    assert!(matches!(stop, Stop::Failed { code: "agent-class-differs", .. }));
    assert!(!Ffmpeg.is_permanent("agent-class-differs"), "another agent can run the shard");
    assert_eq!(ffmpeg::run(b"what", &mut MemoryHost::new(&blobs)), Err(Stop::BadPayload));
}
