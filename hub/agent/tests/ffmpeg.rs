//! Transcodes with the installed ffmpeg, and compares the output with that of a single ffmpeg run.

mod media_folder;
mod recordings;

use forge_adapters::ffmpeg::Ffmpeg;
use forge_adapters::ffmpeg::stages::{PAYLOAD_FORMAT, Payload, ProbeOptions, Task};
use forge_agent::executors::ffmpeg;
use forge_conformance::{MemoryBlobs, MemoryHost};
use forge_event::Digest;
use forge_kernels::host::Stop;
use forge_projections::adapter::Adapter;
use media_folder::{MediaFolder, bench, is_full, transcode};
use serde_json::{Value, json};

const OPEN_GOP: &str = "-f lavfi -i testsrc2=s=160x120:r=30000/1001:d=3 -f lavfi -i sine=440:r=48000:d=3 \
    -f lavfi -i sine=880:r=44100:d=3 -map 0 -map 1 -map 2 -c:v libx264 -preset veryfast \
    -x264-params open-gop=1:keyint=24:bframes=3:b-adapt=0 -c:a aac -video_track_timescale 30000 source.mp4";

#[test]
fn lossless_output_equals_a_single_run() {
    let Some(folder) = MediaFolder::open() else {
        return;
    };
    folder.ffmpeg(OPEN_GOP);
    folder.ffmpeg("-i source.mp4 -map 0 -vf scale=96:64 -c:v ffv1 -c:a pcm_s16le single.mov");
    let all: &[(_, &[_])] = &[(17, &[Some(1), Some(2), None]), (48, &[Some(1), Some(5)]), (1000, &[None])];
    let few: &[(_, &[_])] = &[(17, &[Some(2), None]), (1000, &[None])];
    for (cell, groupings) in if is_full() { all } else { few } {
        let spec = json!({"video": {"codec": "ffv1", "filters": [{"scale": [96, 64]}], "cell_frames": cell},
            "audio": [{"track": 0, "codec": "pcm_s16le"}, {"track": 1, "codec": "pcm_s16le"}], "container": "mov"});
        let document = transcode(&folder, "source.mp4", spec, groupings);
        assert_eq!(folder.pictures("out"), folder.pictures("single.mov"), "cells of {cell}");
        for track in 0..2 {
            assert_eq!(folder.samples("out", track), folder.samples("single.mov", track), "cells of {cell}");
        }
        assert_eq!((&document["frames"], &document["agent_class"]), (&json!(90), &Value::Null));
        assert_eq!((&document["first_pts"], &document["last_pts"]), (&json!(0), &json!(89 * 1001)));
        assert_eq!(document["time_base"], json!([1, 30000]));
        assert_eq!(
            document["audio"][0],
            json!({"track": 0, "codec": "pcm_s16le", "samples": folder.count("single.mov", 0)})
        );
    }
}

/// Runs a lossy job. Time stamps must be exact, and audio as long as in a single run.
fn keeps_times(folder: &MediaFolder, source: &str, spec: Value, groupings: &[Option<u64>], single: &str) -> Value {
    let document = transcode(folder, source, spec, groupings);
    folder
        .ffmpeg(&format!("-copyts -i {source} -map 0:v:0 -map 0:a? -fps_mode passthrough -enc_time_base -1 {single}"));
    let times = |name: &str| folder.pictures(name).into_iter().map(|(at, _)| at).collect::<Vec<_>>();
    assert_eq!(times("out"), times(source));
    assert_eq!(document["frames"], times(source).len());
    assert!(document["agent_class"].as_str().is_some_and(|class| class.starts_with("ffmpeg-")));
    document
}

#[test]
fn time_stamps_are_exact_in_every_codec_and_container() {
    let Some(folder) = MediaFolder::open() else {
        return;
    };
    folder.ffmpeg(OPEN_GOP);
    let both = |codec: &str| json!([{"track": 0, "codec": codec}, {"track": 1, "codec": codec}]);
    let single = "-c:v libx264 -preset ultrafast -c:a aac -b:a 128k -flags:a +bitexact single.mp4";
    let groupings: &[_] = if is_full() { &[Some(1), None] } else { &[Some(1)] };
    for (container, groupings) in [("mp4", groupings), ("mov", &[None])] {
        let spec = json!({"video": {"codec": "libx264", "args": {"preset": "ultrafast"}, "cell_frames": 31},
            "audio": both("aac"), "container": container});
        keeps_times(&folder, "source.mp4", spec, groupings, single);
        for track in 0..2 {
            assert_eq!(folder.samples("out", track), folder.samples("single.mp4", track));
            assert_eq!(folder.heard_from("out", track), folder.heard_from("single.mp4", track));
        }
    }
    let video = |codec: &str, preset: &str| json!({"codec": codec, "args": {"preset": preset}, "cell_frames": 40});
    let codecs = [("libx265", "ultrafast", "flac"), ("libsvtav1", "12", "libopus"), ("libvpx-vp9", "8", "copy")];
    for (codec, preset, audio) in codecs.into_iter().take(if is_full() { 3 } else { 1 }) {
        let spec = json!({"video": video(codec, preset), "audio": both(audio), "container": "mp4"});
        keeps_times(&folder, "source.mp4", spec, &[None], single);
    }
}

#[test]
fn time_bases_with_a_numerator_are_exact() {
    let Some(folder) = MediaFolder::open() else { return };
    folder.ffmpeg("-f lavfi -i testsrc2=s=96x64:r=30000/1001:d=1 -c:v mpeg4 -bf 2 source.avi");
    let spec = json!({"video": {"codec": "ffv1", "cell_frames": 11}, "container": "mov", "keep_offset": true});
    let document = transcode(&folder, "source.avi", spec, &[Some(1), None]);
    assert_eq!(document["time_base"], json!([1001, 30000]));
    assert_eq!(folder.pictures("out"), folder.pictures("source.avi"));
}

#[test]
fn variable_frame_rates_and_edit_lists_are_exact() {
    let Some(folder) = MediaFolder::open() else { return };
    folder.ffmpeg(
        "-f lavfi -i testsrc2=s=160x120:r=25:d=4 -vf select='not(eq(mod(n,7),3))*not(eq(mod(n,11),5))' \
        -fps_mode passthrough -c:v libx264 -preset veryfast -g 20 vfr.mp4",
    );
    folder.ffmpeg("-f lavfi -i testsrc2=s=160x120:r=25:d=4 -c:v libx264 -preset veryfast -g 1000 -x264-params bframes=2 whole.mp4");
    folder.ffmpeg("-ss 1 -i whole.mp4 -c copy onekey.mp4");
    let single = "-c:v libx264 -preset ultrafast single.mp4";
    let spec =
        json!({"video": {"codec": "libx264", "args": {"preset": "superfast"}, "cell_frames": 13}, "container": "mp4"});
    let groupings: &[_] = if is_full() { &[Some(1), Some(3)] } else { &[Some(3)] };
    assert_eq!(keeps_times(&folder, "vfr.mp4", spec.clone(), groupings, single)["frames"], 78);
    assert_eq!(keeps_times(&folder, "onekey.mp4", spec, &[Some(1), None], single)["frames"], 75);
}

#[test]
fn transport_streams_keep_their_offset_and_late_audio() {
    let Some(folder) = MediaFolder::open() else { return };
    folder.ffmpeg(
        "-f lavfi -i testsrc2=s=160x120:r=25:d=3 -itsoffset 0.7 -f lavfi -i sine=440:r=48000:d=2 -map 0 -map 1 \
        -c:v libx264 -preset veryfast -g 20 -c:a aac -output_ts_offset 36000 -f mpegts late.ts",
    );
    let single = "-c:v libx264 -preset ultrafast -c:a pcm_s16le single.mov";
    for (audio, same_as) in [("pcm_s16le", "single.mov"), ("copy", "late.ts")] {
        let spec = json!({"video": {"codec": "libx264", "args": {"preset": "superfast"}, "cell_frames": 13},
            "audio": [{"track": 0, "codec": audio}], "container": "mov", "keep_offset": true});
        let groupings: &[_] = if is_full() { &[Some(1), Some(2)] } else { &[Some(2)] };
        let document = keeps_times(&folder, "late.ts", spec, groupings, single);
        assert_eq!((&document["time_base"], &document["first_pts"]), (&json!([1, 90000]), &json!(3_240_126_000u64)));
        assert!((folder.heard_from("out", 0) - folder.heard_from("late.ts", 0)).abs() <= 21, "within a sample");
        assert_eq!(folder.samples("out", 0), folder.samples(same_as, 0));
    }
}

#[test]
fn matroska_times_are_rounded_to_milliseconds() {
    let Some(folder) = MediaFolder::open() else { return };
    folder.ffmpeg(OPEN_GOP);
    let spec = json!({"video": {"codec": "ffv1", "cell_frames": 31}, "audio": [{"track": 1, "codec": "flac"}], "container": "mkv"});
    let document = transcode(&folder, "source.mp4", spec, &[Some(1), None]);
    assert_eq!(document["agent_class"], Value::Null);
    let (source, out) = (folder.pictures("source.mp4"), folder.pictures("out"));
    assert_eq!(source.len(), out.len());
    for ((due, pixels), (found, same)) in source.iter().zip(&out) {
        assert!(pixels == same && (due - found).abs() * 2000 <= 720_720_000);
    }
    folder.ffmpeg("-i source.mp4 -map 0:a:1 -c:a flac single.mkv");
    assert_eq!(folder.samples("out", 0), folder.samples("single.mkv", 0));
}

const FIRST: &str = "1\n00:00:00,333 --> 00:00:00,901\nHello\n\n2\n00:00:00,901 --> 00:00:01,000\nat once\n\n\
    3\n00:00:01,001 --> 00:00:03,007\ntwo lines,\nthe second “ü”\n\n";
const SECOND: &str = "1\n00:00:00,000 --> 00:00:01,999\nHallo\n\n";

/// Two seconds of video and audio with subtitles in two languages, the second of which is the default.
fn subtitled(folder: &MediaFolder) {
    folder.write("first.srt", FIRST);
    folder.write("second.srt", SECOND);
    folder.ffmpeg(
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
    let Some(folder) = MediaFolder::open() else {
        return;
    };
    subtitled(&folder);
    assert_eq!((folder.cues("source.mkv", 0), folder.cues("source.mkv", 1)), (FIRST.into(), SECOND.into()));
    let containers: [(_, _, &[_]); 3] =
        [("mp4", "mov_text", &[None]), ("mkv", "subrip", &[None]), ("mov", "mov_text", &[Some(1), None])];
    for (container, codec, groupings) in containers.into_iter().take(if is_full() { 3 } else { 2 }) {
        let document = transcode(&folder, "source.mkv", with_subtitles(container), groupings);
        let told = json!([{"track": 0, "codec": codec, "cues": 3}, {"track": 1, "codec": codec, "cues": 1}]);
        assert_eq!(document["subtitles"], told);
        assert_eq!(folder.subtitles("out"), [format!("{codec},0,eng"), format!("{codec},1,ger")], "{container}");
        assert_eq!((folder.cues("out", 0), folder.cues("out", 1)), (FIRST.into(), SECOND.into()), "{container}");
    }
}

#[test]
fn subtitles_stay_in_sync_with_the_video() {
    let Some(folder) = MediaFolder::open() else { return };
    subtitled(&folder);
    let late = |cues: &str| cues.replace("00:00:", "02:00:");
    folder.ffmpeg("-copyts -i source.mkv -map 0 -c copy -output_ts_offset 7200 late.mkv");
    // An edit list cuts the beginning; QuickTime's samples are copied unchanged.
    folder.ffmpeg("-i source.mkv -map 0:v -map 0:s:0 -c copy -c:s mov_text whole.mp4");
    folder.ffmpeg("-ss 0.5 -i whole.mp4 -map 0 -c copy cut.mp4");
    for container in if is_full() { &["mov", "mkv"][..] } else { &["mov"] } {
        let mut spec = with_subtitles(container);
        assert_eq!(transcode(&folder, "late.mkv", spec.clone(), &[None])["first_pts"], 0);
        assert_eq!(folder.cues("out", 0), FIRST, "{container}");
        spec["keep_offset"] = json!(true);
        assert_eq!(transcode(&folder, "late.mkv", spec, &[None])["first_pts"], 7_200_000);
        assert_eq!(folder.cues("out", 0), late(FIRST), "{container}");
    }
    // Outputs in both subtitle formats can be used as sources again.
    transcode(&folder, "whole.mp4", silent("mkv"), &[None]);
    assert_eq!(folder.cues("out", 0), FIRST);
    transcode(&folder, "cut.mp4", silent("mov"), &[None]);
    let shown = folder.spans("cut.mp4").into_iter().map(|(start, end)| (start.max(0), end)).filter(|(_, end)| *end > 0);
    assert_eq!(folder.spans("out"), shown.collect::<Vec<_>>());
    assert!(folder.spans("cut.mp4")[0].0 < 0, "the edit list moves a cue before time 0");
    let (code, detail) = ends(&folder, "cut.mp4", "mkv");
    assert!(code == "negative-pts" && detail.contains("subtitle track 0"), "{code}: {detail}");
}

/// Failure code and explanation of a job that copies subtitles.
fn ends(folder: &MediaFolder, source: &str, container: &str) -> (&'static str, String) {
    let blobs = MemoryBlobs::default();
    let input = blobs.keep(&folder.read(source));
    bench(&blobs, input, silent(container), &[]).job(None, false).expect_err("the job fails")
}

#[test]
fn unsupported_subtitles_are_rejected() {
    let Some(folder) = MediaFolder::open() else { return };
    subtitled(&folder);
    // Image subtitles of a Blu-ray: two segments that each end a set.
    let segment = |ticks: u32| [b"PG", &ticks.to_be_bytes()[..], &[0; 4], &[0x80, 0, 0]].concat();
    folder.write("pictures.sup", [segment(9000), segment(90_000)].concat());
    folder.ffmpeg("-i source.mkv -i pictures.sup -map 0:v -map 0:s:0 -map 1 -c copy pictures.mkv");
    for container in ["mp4", "mkv"] {
        let (code, detail) = ends(&folder, "pictures.mkv", container);
        assert_eq!(code, "container-refuses-codec");
        assert!(detail.contains("`hdmv_pgs_subtitle`, which subtitle track 1 is"), "{detail}");
    }
    let overlap = "1\n00:00:00,100 --> 00:00:00,900\none\n\n2\n00:00:00,800 --> 00:00:01,500\nmeanwhile\n\n";
    folder.write("overlap.srt", overlap);
    folder
        .ffmpeg("-i source.mkv -i overlap.srt -map 0:v -map 1 -map 0:s:1 -c copy -c:s:0 ass -c:s:1 webvtt overlap.mkv");
    let (code, detail) = ends(&folder, "overlap.mkv", "mp4");
    assert_eq!(code, "cues-overlap");
    assert!(detail.contains("track 0: cue 1 begins at 800 ms, before the one ahead ends at 900 ms"), "{detail}");
    assert!(Ffmpeg.is_permanent(code));
    let document = transcode(&folder, "overlap.mkv", silent("mkv"), &[None]);
    let told = json!([{"track": 0, "codec": "ass", "cues": 2}, {"track": 1, "codec": "webvtt", "cues": 1}]);
    assert_eq!(document["subtitles"], told);
    assert_eq!((folder.cues("out", 0), folder.cues("out", 1)), (folder.cues("overlap.mkv", 0), SECOND.into()));
}

#[test]
fn subtitle_tracks_without_cues_are_left_out() {
    let Some(folder) = MediaFolder::open() else { return };
    subtitled(&folder);
    folder.ffmpeg("-i source.mkv -map 0:v -map 0:s -t 0.3 -c copy quiet.mkv");
    assert_eq!(folder.subtitles("quiet.mkv").len(), 2);
    for (container, codec) in [("mov", "mov_text"), ("mkv", "subrip")] {
        let document = transcode(&folder, "quiet.mkv", silent(container), &[None]);
        let told = json!([{"track": 0, "codec": codec, "cues": 0}, {"track": 1, "codec": codec, "cues": 1}]);
        assert_eq!(document["subtitles"], told);
        assert_eq!(folder.subtitles("out"), [format!("{codec},1,ger")]);
        assert_eq!(folder.cues("out", 0), folder.cues("quiet.mkv", 1));
    }
}

/// Failure code of the probe.
fn refused(bytes: &[u8]) -> &'static str {
    let blobs = MemoryBlobs::default();
    let input = blobs.keep(bytes);
    let options = ProbeOptions { strict: true, ..ProbeOptions::default() };
    let work = Payload { format: PAYLOAD_FORMAT, agent_class: String::new(), task: Task::Probe { input, options } };
    match ffmpeg::run(&work.encode(), &mut MemoryHost::new(&blobs)) {
        Err(Stop::Failed { code, detail }) => {
            assert!(Ffmpeg.is_permanent(code), "{code}: {detail}");
            code
        }
        other => panic!("the probe is refused: {other:?}"),
    }
}

#[test]
fn incomplete_inputs_are_rejected() {
    let Some(folder) = MediaFolder::open() else { return };
    let index = "-f lavfi -i testsrc2=s=64x48:r=25:d=1 -c:v libx264 -preset ultrafast";
    folder.ffmpeg(&format!("{index} video.mp4"));
    folder.ffmpeg("-i video.mp4 -c copy -movflags faststart moov_first.mp4");
    let half = |name: &str| {
        let bytes = folder.read(name);
        bytes[..bytes.len() / 2].to_vec()
    };
    assert_eq!(refused(&half("video.mp4")), "input-unreadable");
    assert_eq!(refused(&half("moov_first.mp4")), "input-truncated");
    assert_eq!(refused(&[7; 3000]), "input-unreadable");
    assert_eq!(refused(b"#EXTM3U\n#EXT-X-TARGETDURATION:2\n#EXTINF:2,\n/etc/hostname\n"), "input-is-a-playlist");
    assert_eq!(refused(b"ffconcat version 1.0\nfile /etc/hostname\n"), "input-is-a-playlist");
    folder.ffmpeg("-f lavfi -i testsrc2=s=64x48 -frames:v 1 picture.png");
    assert_eq!(refused(&folder.read("picture.png")), "format-not-taken");
    folder.ffmpeg("-f lavfi -i sine=d=1 -i picture.png -map 0 -map 1 -c:v png -disposition:v attached_pic cover.m4a");
    assert_eq!(refused(&folder.read("cover.m4a")), "no-video");
    folder.ffmpeg(&format!("{index} -movflags frag_keyframe+empty_moov fragments.mp4"));
    let fragments = folder.read("fragments.mp4");
    let first = fragments.windows(4).position(|name| name == b"moof").expect("a fragment") - 4;
    assert_eq!(refused(&fragments[..first]), "no-frames");
    folder.ffmpeg(&format!("{index} small.ts"));
    folder.ffmpeg("-f lavfi -i testsrc2=s=96x64:r=25:d=1 -c:v libx264 -preset ultrafast large.ts");
    std::fs::write(folder.path("list"), "file small.ts\nfile large.ts\n").expect("a file");
    folder.ffmpeg("-f concat -i list -c copy both.ts");
    assert_eq!(refused(&folder.read("both.ts")), "resolution-changes");
    folder.ffmpeg("-i video.mp4 -c copy -bsf:v setts=pts=floor(PTS/1024)*1024:dts=floor(PTS/1024)*1024 twice.mkv");
    assert_eq!(refused(&folder.read("twice.mkv")), "times-not-ascending");
}

#[test]
fn an_agent_of_another_class_rejects_the_shard() {
    if MediaFolder::open().is_none() {
        return;
    }
    let task = Task::Probe { input: Digest::of(b""), options: ProbeOptions::default() };
    let work = Payload { format: PAYLOAD_FORMAT, agent_class: "ffmpeg-0".into(), task };
    let blobs = MemoryBlobs::default();
    let stop = ffmpeg::run(&work.encode(), &mut MemoryHost::new(&blobs)).expect_err("another class");
    assert!(matches!(stop, Stop::Failed { code: "agent-class-differs", .. }));
    assert!(!Ffmpeg.is_permanent("agent-class-differs"), "another agent may take it");
    assert_eq!(ffmpeg::run(b"what", &mut MemoryHost::new(&blobs)), Err(Stop::BadPayload));
}
