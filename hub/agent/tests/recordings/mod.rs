//! Real-world recordings: concatenated, corrupt, starting mid-GOP, or with wrapping timestamps.

use super::media_dir::{MediaDir, bench, is_full, transcode};
use forge_conformance::MemoryBlobs;
use serde_json::{Value, json};
use std::process::Command;

/// Size of an MPEG-TS packet.
const PACKET: usize = 188;
/// A lossless codec, so that frames can be compared.
const EXACT: &str = "ffv1";

/// Creates a transport stream with a test pattern and a sine tone.
fn record(dir: &MediaDir, name: &str, seconds: u32, tone: u32, more: &str) {
    dir.ffmpeg(&format!(
        "-f lavfi -i testsrc2=s=96x64:r=25:d={seconds} -f lavfi -i sine={tone}:r=48000:d={seconds} \
        -c:v libx264 -preset veryfast -g 25 -c:a aac {more} -f mpegts {name}"
    ));
}

fn join(dir: &MediaDir, names: &[&str]) {
    dir.write("joined.ts", names.iter().flat_map(|name| dir.read(name)).collect::<Vec<u8>>());
}

fn spec(codec: &str, container: &str) -> Value {
    let args = if codec == EXACT { json!({}) } else { json!({"preset": "ultrafast"}) };
    json!({"video": {"codec": codec, "args": args, "cell_frames": 20}, "container": container})
}

/// Returns the MD5 of each decoded frame.
fn frames(dir: &MediaDir, name: &str) -> Vec<String> {
    dir.ffmpeg(&format!("-v quiet -i {name} -map 0:v:0 -fps_mode passthrough -f framemd5 list"));
    let list = String::from_utf8(dir.read("list")).expect("UTF-8");
    list.lines().filter(|l| !l.starts_with('#')).map(|l| l.rsplit(',').next().expect("a checksum").into()).collect()
}

/// Returns ffprobe's output lines for `entries`.
fn probe(dir: &MediaDir, name: &str, entries: &str) -> Vec<String> {
    let args = ["-v", "error", "-show_entries", entries, "-of", "default=nw=1"];
    let output = Command::new("ffprobe").args(args).arg(dir.path(name)).output().expect("ffprobe starts");
    String::from_utf8(output.stdout).expect("UTF-8").lines().map(String::from).collect()
}

/// Returns the frame intervals in milliseconds.
fn steps(dir: &MediaDir, name: &str) -> Vec<i128> {
    let frames = dir.frames(name);
    frames.windows(2).map(|pair| (pair[1].0 - pair[0].0) / 720_720).collect()
}

fn warned(document: &Value, word: &str) -> bool {
    let warnings = document["warnings"].as_array().map(Vec::as_slice).unwrap_or_default();
    warnings.iter().any(|warning| warning.as_str().expect("a string").contains(word))
}

/// Returns the failure code and message of a `strict` job.
fn strict_failure(dir: &MediaDir, source: &str, mut spec: Value) -> (&'static str, String) {
    let blobs = MemoryBlobs::default();
    let input = blobs.keep(&dir.read(source));
    spec["strict"] = json!(true);
    bench(&blobs, input, spec, &[]).job(None, false).expect_err("the job fails")
}

#[test]
fn joined_recordings_continue_without_a_gap() {
    let Some(dir) = MediaDir::open() else { return };
    record(&dir, "a.ts", 2, 440, "");
    record(&dir, "b.ts", 1, 880, "-output_ts_offset 3600");
    let cases: [(&[&str], _, &[_]); 2] = [
        (&["a.ts", "b.ts", "a.ts"], "2 timestamp disc", &[Some(1), None]),
        (&["b.ts", "b.ts"], "1 timestamp disc", &[None]),
    ];
    for (names, jumps, groupings) in cases.into_iter().take(if is_full() { 2 } else { 1 }) {
        join(&dir, names);
        let document = transcode(&dir, "joined.ts", spec(EXACT, "mov"), groupings);
        assert_eq!(frames(&dir, "out"), frames(&dir, "joined.ts"));
        assert_eq!(document["first_pts"], 0);
        assert!(warned(&document, jumps), "{document}");
        assert!(steps(&dir, "out").iter().all(|ms| (1..=120).contains(ms)), "timestamps are continuous");
        // Audio and video end together.
        let (frames, samples) = (document["frames"].as_f64(), document["audio"][0]["samples"].as_f64());
        let apart = frames.expect("a number") / 25.0 - samples.expect("a number") / 48_000.0;
        assert!(apart.abs() < 0.25, "{apart} s apart");
    }
    let (code, detail) = strict_failure(&dir, "joined.ts", spec(EXACT, "mov"));
    assert!(code == "non-monotonic-timestamps" && detail.contains("discontinuit"), "{code}: {detail}");
}

#[test]
fn the_output_starts_at_0_unless_keep_offset_is_set() {
    let Some(dir) = MediaDir::open() else { return };
    // The 33-bit MPEG clock wraps in the middle of the first recording.
    record(&dir, "wrap.ts", 2, 440, "-output_ts_offset 95441.3");
    record(&dir, "late.ts", 2, 440, "-output_ts_offset 36000");
    for (source, container, starts) in [("wrap.ts", "mov", 95441), ("late.ts", "mkv", 36000)] {
        let document = transcode(&dir, source, spec(EXACT, container), &[Some(1)]);
        assert_eq!((&document["frames"], &document["first_pts"]), (&json!(50), &json!(0)), "{source}");
        assert_eq!(document.get("warnings"), None, "a start offset is not a defect");
        assert_eq!(frames(&dir, "out"), frames(&dir, source));
        assert_eq!(probe(&dir, "out", "format=start_time"), ["start_time=0.000000"], "{source} in {container}");
        let mut kept = spec(EXACT, "mov");
        kept["keep_offset"] = json!(true);
        let first = transcode(&dir, source, kept, &[None])["first_pts"].as_u64().expect("a number");
        assert!((starts..starts + 3).contains(&(first / 90_000)), "{first}");
    }
}

#[test]
fn lost_packets_lose_only_their_own_frames() {
    let Some(dir) = MediaDir::open() else { return };
    record(&dir, "whole.ts", 3, 440, "");
    let whole = dir.read("whole.ts");
    let packets: Vec<&[u8]> = whole.chunks(PACKET).collect();
    let middle = packets.len() / 2;
    dir.write("lost.ts", [&packets[..middle], &packets[middle + 3..]].concat().concat());
    // A recording that starts mid-GOP.
    dir.write("tail.ts", packets[packets.len() / 8..].concat());
    let cases: [(_, &[_]); 2] = [("lost.ts", &[Some(1), None]), ("tail.ts", &[None])];
    for (source, groupings) in cases {
        let document = transcode(&dir, source, spec(EXACT, "mov"), groupings);
        assert_eq!(frames(&dir, "out"), frames(&dir, source), "{source}");
        assert!(warned(&document, "at ") && document["frames"].as_u64() > Some(45), "{source}: {document}");
        assert_eq!(document["first_pts"], 0, "{source}");
        let (code, detail) = strict_failure(&dir, source, spec(EXACT, "mov"));
        assert!(code == "input-damaged" && detail.contains("ffmpeg: "), "{code}: {detail}");
    }
}

#[test]
fn audio_gaps_become_silence() {
    let Some(dir) = MediaDir::open() else { return };
    record(&dir, "whole.ts", 3, 440, "-streamid 1:300");
    let whole = dir.read("whole.ts");
    let is_audio = |packet: &&[u8]| u16::from_be_bytes([packet[1], packet[2]]) & 0x1fff == 300;
    let audio = whole.chunks(PACKET).filter(is_audio).count();
    let mut position = 0;
    let kept = whole.chunks(PACKET).filter(|packet| {
        position += usize::from(is_audio(packet));
        !is_audio(packet) || !(audio / 3..audio / 2).contains(&position)
    });
    dir.write("quiet.ts", kept.collect::<Vec<_>>().concat());
    let document = transcode(&dir, "quiet.ts", spec(EXACT, "mov"), &[None]);
    assert!(warned(&document, "audio track 0 has 1 gap"), "{document}");
    let seconds = document["audio"][0]["samples"].as_f64().expect("a number") / 48_000.0;
    assert!((seconds - 3.0).abs() < 0.1, "{seconds} s");
}

#[test]
fn frames_with_equal_timestamps_are_kept() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=64x48:r=25:d=2 -c:v libx264 -preset ultrafast -bf 0 even.mkv");
    dir.ffmpeg("-i even.mkv -c copy -bsf:v setts=ts=floor(N/2)*80 pairs.mkv");
    let cases: [(_, &[_]); 2] = [(EXACT, &[Some(1), None]), ("libx264", &[None])];
    for (codec, groupings) in cases {
        let document = transcode(&dir, "pairs.mkv", spec(codec, "mov"), groupings);
        assert_eq!(document["frames"], 50);
        assert!(warned(&document, "retimed 25 frames"), "{document}");
        assert_eq!(steps(&dir, "out"), [40; 49]);
    }
    assert_eq!(strict_failure(&dir, "pairs.mkv", spec(EXACT, "mov")).0, "non-monotonic-timestamps");
}

#[test]
fn unsupported_channel_layouts_are_mixed_like_ffmpeg() {
    let Some(dir) = MediaDir::open() else {
        return;
    };
    let layouts = ["5.1(side)", "quad", "7.1", "2.1"];
    let audio: String = layouts
        .iter()
        .map(|layout| format!(" -f lavfi -i anoisesrc=d=0.2:r=48000:a=0.1,aformat=channel_layouts={layout}"))
        .collect();
    dir.ffmpeg(&format!(
        "-f lavfi -i testsrc2=s=64x48:r=25:d=0.2{audio} -map 0 -map 1 -map 2 -map 3 -map 4 -c:v ffv1 -c:a pcm_s16le source.mov"
    ));
    let channels = |name: &str| probe(&dir, name, "stream=channels");
    for (codec, container, same) in [("libopus", "mkv", false), ("aac", "mp4", true)] {
        let mut spec = spec("libx264", container);
        spec["audio"] = (0..4).map(|track| json!({"track": track, "codec": codec})).collect();
        transcode(&dir, "source.mov", spec, &[None]);
        assert_eq!(channels("out")[..3], channels("source.mov")[..3], "{codec}");
        assert_eq!(channels("out") == channels("source.mov"), same, "opus has no 2.1");
    }
}

#[test]
fn audio_tags_and_chapters_are_kept_by_default() {
    let Some(dir) = MediaDir::open() else { return };
    dir.write(
        "tags",
        ";FFMETADATA1\ntitle=Ferien am Müggelsee\nlocation=+52.4350+013.6500/\n[CHAPTER]\nTIMEBASE=1/1000\nSTART=0\nEND=400\n\
        title=Hin\n[CHAPTER]\nTIMEBASE=1/1000\nSTART=400\nEND=1000\ntitle=Zurück\n",
    );
    dir.ffmpeg(
        "-f lavfi -i testsrc2=s=64x48:r=25:d=1 -f lavfi -i sine=440:d=1 -f lavfi -i sine=880:d=1 -f ffmetadata -i tags \
        -map 0 -map 1 -map 2 -map_metadata 3 -c:v libx264 -preset ultrafast -c:a aac -metadata:s:a:0 language=ger \
        -metadata:s:a:1 language=jpn -metadata creation_time=2024-07-01T10:00:00Z source.mov",
    );
    let output =
        |name: &str| probe(&dir, name, "format_tags=title,location,creation_time:stream_tags=language").join("\n");
    for (container, codec, audio) in [("mp4", "libx264", "aac"), ("mov", EXACT, "pcm_s24le"), ("mkv", EXACT, "flac")] {
        let document = transcode(&dir, "source.mov", spec(codec, container), &[None]);
        let tracks = document["audio"].as_array().expect("tracks");
        assert!(tracks.len() == 2 && tracks.iter().all(|track| track["codec"] == audio), "{document}");
        assert_eq!(document["agent_class"].is_null(), codec == EXACT);
        let found = output("out");
        for expected in ["ger", "jpn", "=Ferien am Müggelsee", "=+52.4350+013.6500/", "=2024-07-01T10:00:00.000000Z"] {
            assert!(found.contains(expected), "{container} lacks {expected}: {found}");
        }
        let chapters = probe(&dir, "out", "chapter=start_time:chapter_tags=title");
        assert_eq!(chapters, ["start_time=0.000000", "TAG:title=Hin", "start_time=0.400000", "TAG:title=Zurück"]);
    }
}

#[test]
fn leading_cover_art_is_not_selected_as_the_video() {
    let Some(dir) = MediaDir::open() else { return };
    let (cover, video) = ("-f lavfi -i color=s=128x128:r=1:d=1", "-f lavfi -i testsrc2=s=64x48:r=10:d=1");
    dir.ffmpeg(&format!("{cover} {video} -map 0 -map 1 -c:v ffv1 covered.mkv"));
    assert_eq!(transcode(&dir, "covered.mkv", spec(EXACT, "mov"), &[None])["frames"], 10);
}
