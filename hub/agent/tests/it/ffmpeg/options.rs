//! Encoder options have their effect, and keyframes line up across the renditions of a ladder.

use super::media_dir::{MediaDir, transcode, warned};
use Evidence::{Header, Keyframes, Log, Record, SameAs, Stream};
use forge_adapters::ffmpeg::codec::VideoCodec;
use forge_adapters::ffmpeg::options;
use forge_test_support::is_full;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// How the output shows an option.
#[derive(Debug)]
enum Evidence {
    /// The frames that are keyframes.
    Keyframes(&'static [usize]),
    /// An entry that ffprobe shows of the stream.
    Stream(&'static str),
    /// A setting in the record that x264 writes into the stream.
    Record(&'static str),
    /// A syntax element of the bitstream, with its value.
    Header(&'static str),
    /// Part of the decoder's log.
    Log(&'static str),
    /// The option leaves no record, but the packets are those of ffmpeg with these arguments.
    SameAs(&'static str),
}

impl Evidence {
    fn is_shown(&self, dir: &MediaDir) -> bool {
        match *self {
            Keyframes(frames) => keyframes(dir, "out") == frames,
            Stream(entry) => dir.probe("out", "stream=profile,level,has_b_frames").iter().any(|line| line == entry),
            Record(setting) => String::from_utf8_lossy(&dir.read("out")).contains(&format!(" {setting}")),
            Header(element) => {
                let (name, value) = element.split_once('=').expect("a name and a value");
                let trace = dir.log("-i out -c copy -bsf:v trace_headers -f null -");
                trace.lines().any(|line| line.contains(&format!(" {name} ")) && line.ends_with(&format!("= {value}")))
            }
            Log(text) => dir.log("-v debug -debug pict -i out -frames:v 1 -f null -").contains(text),
            SameAs(arguments) => {
                dir.ffmpeg(&format!("-i source.mkv -threads 1 -flags +bitexact {arguments} single.mkv"));
                dir.probe("out", "packet=size") == dir.probe("single.mkv", "packet=size")
            }
        }
    }
}

/// Returns the positions of the keyframes, in the order of presentation.
fn keyframes(dir: &MediaDir, name: &str) -> Vec<usize> {
    let frames = dir.probe(name, "frame=key_frame");
    let flags = frames.iter().filter(|line| line.starts_with("key_frame="));
    flags.enumerate().filter(|(_, flag)| *flag == "key_frame=1").map(|(position, _)| position).collect()
}

/// Checks each case on a clip with a scene cut at frame 13: its evidence appears only with the options, and a second
/// encode is identical. The cases must cover the codec's table. Only the first runs unless `FORGE_FULL` is set.
fn check(codec: VideoCodec, size: &str, base: Value, cases: &[(Value, Evidence)]) {
    let table: BTreeSet<&str> = options::table(codec).iter().map(|(field, _)| field.name).collect();
    let names = cases.iter().flat_map(|(args, _)| args.as_object().expect("an object").keys());
    assert_eq!(names.map(String::as_str).collect::<BTreeSet<_>>(), table);

    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg(&format!(
        "-f lavfi -i testsrc2=s={size}:d=0.52 -f lavfi -i smptebars=s={size}:d=0.44 \
        -filter_complex concat,noise=alls=8:allf=t -c:v ffv1 source.mkv"
    ));
    let encode = |options: &Value, groupings: &[Option<u64>]| {
        let mut args = base.clone();
        args.as_object_mut().expect("an object").extend(options.as_object().expect("an object").clone());
        let spec = json!({"video": {"codec": codec.name(), "args": args}, "container": "mkv"});
        transcode(&dir, "source.mkv", spec, groupings);
    };
    let cases = if is_full() { cases } else { &cases[..1] };
    encode(&json!({}), &[None]);
    for (_, evidence) in cases {
        assert!(!evidence.is_shown(&dir), "{evidence:?} appears without any option");
    }
    for (options, evidence) in cases {
        // This runs the job twice, and compares the digests of the outputs.
        encode(options, &[None, None]);
        assert!(evidence.is_shown(&dir), "{options} lacks {evidence:?}; keyframes: {:?}", keyframes(&dir, "out"));
    }
}

#[test]
#[ignore = "encodes real videos"]
fn x264_options_have_their_effect() {
    let cases = [
        (json!({"level": 4.1}), Stream("level=41")),
        (json!({"keyint": 10, "scenecut": 0}), Keyframes(&[0, 10, 20])),
        (json!({"keyint": 10}), Keyframes(&[0, 10, 13, 23])),
        (json!({"min_keyint": 5}), Keyframes(&[0, 13])),
        (json!({"tune": "film"}), Record("deblock=1:-1:-1")),
        (json!({"profile": "baseline"}), Stream("profile=Constrained Baseline")),
        (json!({"profile": "high10"}), Stream("profile=High 10")),
        (json!({"refs": 5}), Record("ref=5")),
        (json!({"bframes": 7}), Record("bframes=7")),
        (json!({"aq_mode": 3}), Record("aq=3:")),
        (json!({"aq_strength": 0.7}), Record("aq=1:0.70")),
    ];
    check(VideoCodec::X264, "96x64", json!({"preset": "veryfast"}), &cases);
}

#[test]
#[ignore = "encodes real videos"]
fn x265_options_have_their_effect() {
    let cases = [
        (json!({"level": 4.1}), Stream("level=123")),
        (json!({"keyint": 10, "scenecut": 0}), Keyframes(&[0, 10, 20])),
        (json!({"keyint": 10}), Keyframes(&[0, 10, 13, 23])),
        (json!({"min_keyint": 5}), Keyframes(&[0, 13])),
        (json!({"tune": "fastdecode"}), Header("pps_deblocking_filter_disabled_flag=1")),
        (json!({"profile": "main10"}), Stream("profile=Main 10")),
        (json!({"refs": 5}), Header("num_ref_idx_l0_active_minus1=3")),
        (json!({"bframes": 0}), Stream("has_b_frames=0")),
        (
            json!({"aq_mode": 3}),
            SameAs("-c:v libx265 -preset veryfast -x265-params open-gop=0:pools=none:log-level=none:aq-mode=3"),
        ),
        (
            json!({"aq_strength": 2}),
            SameAs("-c:v libx265 -preset veryfast -x265-params open-gop=0:pools=none:log-level=none:aq-strength=2"),
        ),
        (json!({"sao": false}), Header("sample_adaptive_offset_enabled_flag=0")),
    ];
    check(VideoCodec::X265, "96x64", json!({"preset": "veryfast"}), &cases);
}

#[test]
#[ignore = "encodes real videos"]
fn av1_options_have_their_effect() {
    let cases = [
        (json!({"film_grain": 8}), Header("film_grain_params_present=1")),
        (json!({"keyint": 10}), Keyframes(&[0, 10, 20])),
        (json!({"tune": 0}), SameAs("-c:v libsvtav1 -preset 12 -crf 35 -svtav1-params lp=1:tune=0")),
        (
            json!({"film_grain": 8, "film_grain_denoise": false}),
            SameAs("-c:v libsvtav1 -preset 12 -crf 35 -svtav1-params lp=1:film-grain=8:film-grain-denoise=0"),
        ),
        (json!({"tile_columns": 1}), Header("tile_cols_log2=1")),
        (json!({"tile_rows": 1}), Header("tile_rows_log2=1")),
    ];
    check(VideoCodec::SvtAv1, "128x128", json!({"preset": 12}), &cases);
}

#[test]
#[ignore = "encodes real videos"]
fn vp9_options_have_their_effect() {
    let cases = [
        (json!({"keyint": 10}), Keyframes(&[0, 10, 20])),
        (json!({"tune": "film"}), SameAs("-c:v libvpx-vp9 -cpu-used 5 -crf 32 -b:v 0 -tune-content film")),
        (json!({"aq_mode": 1}), Header("segmentation_enabled=1")),
        (json!({"tile_columns": 0}), Header("tile_cols_log2=0")),
        (json!({"tile_rows": 1}), Header("tile_rows_log2=1")),
    ];
    // A tile is at least 256 pixels wide.
    check(VideoCodec::Vp9, "512x32", json!({"preset": 5}), &cases);
}

#[test]
#[ignore = "encodes real videos"]
fn ffv1_options_have_their_effect() {
    let cases = [
        (json!({"slices": 12}), Log("slices:4x3")),
        (json!({"coder": "range_tab"}), Log("coder:2")),
        (json!({"context": 1}), SameAs("-c:v ffv1 -level 3 -g 1 -slicecrc 1 -context 1")),
    ];
    check(VideoCodec::Ffv1, "96x64", json!({}), &cases);
}

#[test]
#[ignore = "encodes real videos"]
fn renditions_have_the_same_keyframes_and_are_packaged_without_encoding() {
    let Some(dir) = MediaDir::open() else { return };
    // The scene changes every 37 frames.
    dir.ffmpeg("-f lavfi -i testsrc2=s=96x64:r=24:d=9 -vf negate=enable='mod(floor(n/37),2)' -c:v mpeg4 source.mp4");
    let codecs = [
        ("libx264", json!({"preset": "veryfast", "scenecut": 0})),
        ("libx265", json!({"preset": "veryfast", "scenecut": 0, "bframes": 8, "level": 3.1})),
        ("libsvtav1", json!({"preset": 12})),
        ("libvpx-vp9", json!({"preset": 5})),
    ];
    for (codec, mut args) in codecs.into_iter().take(if is_full() { 4 } else { 1 }) {
        args["keyint"] = json!(48);
        // The renditions differ in size, in the length of their segments and, with `FORGE_FULL`, in rate control.
        for (rendition, (height, cell_frames)) in
            [(96, json!(null)), (80, json!(96)), (64, json!(144))].iter().enumerate()
        {
            if rendition == 2 && is_full() {
                args["bitrate"] = json!(60_000);
                args["two_pass"] = json!(true);
            }
            let video = json!({"codec": codec, "args": args, "height": height, "cell_frames": cell_frames});
            let document = transcode(&dir, "source.mp4", json!({"video": video}), &[None]);
            assert_eq!(keyframes(&dir, "out"), [0, 48, 96, 144, 192], "{video}");
            assert!(!warned(&document, "keyint"), "{document}");
            assert_eq!(super::times(&dir, "out"), super::times(&dir, "source.mp4"), "{video}");

            dir.ffmpeg("-i out -c copy -hls_time 2 -hls_playlist_type vod -hls_segment_type fmp4 list.m3u8");
            let playlist = String::from_utf8(dir.read("list.m3u8")).expect("UTF-8");
            let durations: Vec<&str> = playlist.lines().filter_map(|line| line.strip_prefix("#EXTINF:")).collect();
            assert_eq!(durations, ["2.000000,", "2.000000,", "2.000000,", "2.000000,", "1.000000,"], "{video}");
            let pixels = |name: &str| dir.frames(name).into_iter().map(|(_, md5)| md5).collect::<Vec<_>>();
            assert_eq!(pixels("list.m3u8"), pixels("out"), "{video}");
        }
    }
}

#[test]
#[ignore = "encodes two hours of video"]
fn two_hours_are_cut_at_multiples_of_the_keyframe_interval() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=16x16:r=24:d=7200 -preset ultrafast source.mp4");
    let args = json!({"preset": "ultrafast", "keyint": 48, "scenecut": 0});
    let document = transcode(&dir, "source.mp4", json!({"video": {"args": args}}), &[None]);
    assert_eq!(document.get("warnings"), None);
    assert!(keyframes(&dir, "out").into_iter().eq((0..172_800).step_by(48)));
}
