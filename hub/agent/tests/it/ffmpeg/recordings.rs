//! Real-world recordings: concatenated, corrupt, starting mid-GOP, or with wrapping timestamps.

use super::media_dir::{MediaDir, failure, transcode, warned};
use forge_event::FailureCode;
use forge_test_support::is_full;
use serde_json::{Value, json};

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
    json!({"video": {"codec": codec, "args": args, "cell_frames": 40}, "container": container})
}

/// Like [`spec`], for a source with corrupt packets.
fn damaged_spec(codec: &str, container: &str) -> Value {
    let mut spec = spec(codec, container);
    spec["waive"] = json!(["audio_unreadable", "input_damaged"]);
    spec
}

/// Returns the MD5 of each decoded frame.
fn frames(dir: &MediaDir, name: &str) -> Vec<String> {
    dir.ffmpeg(&format!("-v quiet -i {name} -map 0:v:0 -fps_mode passthrough -f framemd5 list"));
    let list = String::from_utf8(dir.read("list")).expect("UTF-8");
    list.lines().filter(|l| !l.starts_with('#')).map(|l| l.rsplit(',').next().expect("a checksum").into()).collect()
}

/// Returns the frame intervals in milliseconds.
fn steps(dir: &MediaDir, name: &str) -> Vec<i128> {
    let frames = dir.frames(name);
    frames.windows(2).map(|pair| (pair[1].0 - pair[0].0) / 720_720).collect()
}

/// Returns the failure code and message of a `strict` job.
fn strict_failure(dir: &MediaDir, source: &str, mut spec: Value) -> (FailureCode, String) {
    spec["strict"] = json!(true);
    failure(dir, source, spec)
}

#[test]
#[ignore = "encodes real videos"]
fn joined_recordings_continue_without_a_gap() {
    let Some(dir) = MediaDir::open() else { return };
    record(&dir, "a.ts", 1, 440, "");
    // Like an advert in a broadcast, this part has another frame size and other colours.
    record(&dir, "b.ts", 1, 880, "-output_ts_offset 3600 -s 64x48 -colorspace bt709");
    join(&dir, &["a.ts", "b.ts", "a.ts"]);
    // The continuity counters jump at each join, which ffmpeg cannot tell from lost packets.
    let document = transcode(&dir, "joined.ts", damaged_spec("libx264", "mp4"), &[None]);
    assert!(document["frames"] == 75 && warned(&document, "2 timestamp jumps"), "{document}");
    assert!(steps(&dir, "out").iter().all(|ms| (1..=120).contains(ms)), "timestamps are continuous");
    let seconds = dir.count("out", 0) as f64 / 48_000.0;
    assert!((seconds - 3.0).abs() < 0.25, "{seconds} s of audio");
    let (code, detail) = strict_failure(&dir, "joined.ts", spec(EXACT, "mov"));
    assert!(code == FailureCode::NonMonotonicTimestamps && detail.contains("jumps"), "{code}: {detail}");
}

#[test]
#[ignore = "encodes real videos"]
fn the_output_starts_at_0_unless_keep_offset_is_set() {
    let Some(dir) = MediaDir::open() else { return };
    // The 33-bit MPEG clock wraps in the middle of this recording.
    record(&dir, "wrap.ts", 2, 440, "-output_ts_offset 95441.3");
    let document = transcode(&dir, "wrap.ts", spec(EXACT, "mov"), &[None]);
    dir.ffmpeg("-i wrap.ts -fps_mode passthrough -enc_time_base:v 1:90000 -movie_timescale 90000 -c:v ffv1 -c:a pcm_s24le single.mov");
    assert_eq!((dir.frames("out"), document.get("warnings")), (dir.frames("single.mov"), None));
    record(&dir, "late.ts", 2, 440, "-output_ts_offset 36000 -af asetpts=PTS+0.7/TB");
    let mut kept = spec(EXACT, "mov");
    kept["keep_offset"] = json!(true);
    transcode(&dir, "late.ts", kept, &[None]);
    assert_eq!(dir.frames("out"), dir.frames("late.ts"));
    assert!((dir.audio_start_us("out", 0) - dir.audio_start_us("late.ts", 0)).abs() <= 21, "within a sample");
}

#[test]
#[ignore = "encodes real videos"]
fn lost_packets_lose_only_their_own_frames() {
    let Some(dir) = MediaDir::open() else { return };
    record(&dir, "whole.ts", 3, 440, "");
    let whole = dir.read("whole.ts");
    let packets: Vec<&[u8]> = whole.chunks(PACKET).collect();
    let middle = packets.len() / 2;
    // Remove three packets from the middle. Also remove the first eighth, so that the recording starts between
    // keyframes.
    dir.write("lost.ts", [&packets[packets.len() / 8..middle], &packets[middle + 3..]].concat().concat());
    let document = transcode(&dir, "lost.ts", damaged_spec(EXACT, "mov"), &[None]);
    assert_eq!(frames(&dir, "out"), frames(&dir, "lost.ts"));
    assert!(warned(&document, "undecodable") && warned(&document, "corrupt packet"), "{document}");
    assert_eq!(failure(&dir, "lost.ts", spec(EXACT, "mov")).0, FailureCode::InputDamaged);
}

#[test]
#[ignore = "encodes real videos"]
fn a_single_undecodable_frame_is_reported_where_packets_come_in_pairs() {
    let Some(dir) = MediaDir::open() else { return };
    // Each case is a codec and the index of the packet to corrupt. Packet 40 tests a boundary: it is the first of the
    // second segment.
    let cases = [("mpeg4", 40), ("libx264 -flags +ildct", 45), ("libvpx", 13)];
    for (codec, packet) in cases.into_iter().take(if is_full() { 3 } else { 1 }) {
        dir.ffmpeg(&format!("-f lavfi -i testsrc2=s=96x64:d=2 -c:v {codec} -g 25 -bf 0 whole.mkv"));
        dir.ffmpeg(&format!(r"-i whole.mkv -c copy -bsf:v noise=amount=eq(n\,{packet}) source.mkv"));
        let document = transcode(&dir, "source.mkv", damaged_spec(EXACT, "mov"), &[None]);
        assert!(document["frames"] == 49 && warned(&document, "decoding errors"), "{codec}: {document}");
    }
}

#[test]
#[ignore = "encodes real videos"]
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
    let document = transcode(&dir, "quiet.ts", damaged_spec(EXACT, "mov"), &[None]);
    assert!(warned(&document, "audio track 0 has 1 gap"), "{document}");
    let seconds = dir.count("out", 0) as f64 / 48_000.0;
    assert!((seconds - 3.0).abs() < 0.1, "{seconds} s");
}

#[test]
#[ignore = "encodes real videos"]
fn frames_with_equal_timestamps_are_kept() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=64x48:r=25:d=2 -c:v libx264 -preset ultrafast -bf 0 even.mkv");
    dir.ffmpeg("-i even.mkv -c copy -bsf:v setts=ts=floor(N/2)*80 pairs.mkv");
    let document = transcode(&dir, "pairs.mkv", spec(EXACT, "mov"), &[None]);
    assert!(warned(&document, "25 duplicate timestamps"), "{document}");
    assert_eq!(frames(&dir, "out"), frames(&dir, "even.mkv"));
    assert_eq!(strict_failure(&dir, "pairs.mkv", spec(EXACT, "mov")).0, FailureCode::NonMonotonicTimestamps);
}

#[test]
#[ignore = "encodes real videos"]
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
    let channels = |name: &str| dir.probe(name, "stream=channels");
    for (codec, container, same) in
        [("libopus", "mkv", false), ("aac", "mp4", true)].into_iter().take(if is_full() { 2 } else { 1 })
    {
        let mut spec = spec("libx264", container);
        spec["audio"] = (0..4).map(|track| json!({"track": track, "codec": codec})).collect();
        transcode(&dir, "source.mov", spec, &[None]);
        assert_eq!(channels("out")[..3], channels("source.mov")[..3], "{codec}");
        assert_eq!(channels("out") == channels("source.mov"), same, "opus has no 2.1");
    }
}

#[test]
#[ignore = "encodes real videos"]
fn leading_cover_art_is_not_selected_as_the_video() {
    let Some(dir) = MediaDir::open() else { return };
    let cover = "-f lavfi -i color=s=128x128:r=1:d=1";
    let video = "-f lavfi -i testsrc2=s=64x48:r=10:d=1";
    dir.ffmpeg(&format!("{cover} {video} -map 0 -map 1 -c:v ffv1 covered.mkv"));
    assert_eq!(transcode(&dir, "covered.mkv", spec(EXACT, "mov"), &[None])["frames"], 10);
}
