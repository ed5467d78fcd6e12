//! Invalid `ffmpeg` specs, and inputs that can be rejected without decoding.

use super::{Cases, with};
use forge_event::Digest;
use serde_json::{Value, json};

const KIND: &str = "ffmpeg";

pub fn add(cases: &mut Cases) {
    let video = cases.keep(&file(&[&movie(), &mdat()]));
    let good = json!({"input": video, "video": {"codec": "ffv1"}, "container": "mov"});
    specs(cases, &good);
    containers(cases, &good);
    inputs(cases, &good);
}

fn specs(cases: &mut Cases, good: &Value) {
    let mut of = cases.of(KIND, good);
    of.fields(
        "missing, mistyped or unknown fields",
        [
            ("/input", json!(null), "", "missing_field"),
            ("/input", json!("video.mp4"), "", "bad_digest"),
            ("/input", json!(7), "", "wrong_type"),
            ("/video", json!("ffv1"), "", "wrong_type"),
            ("/video/codec", json!("copy"), "", "unknown_value"),
            ("/container", json!("avi"), "", "unknown_value"),
            ("/args", json!("-y"), "", "unknown_field"),
        ],
    );
    of.fields(
        "invalid segment length",
        [
            ("/video/cell_frames", json!(0), "", "out_of_range"),
            ("/video/cell_frames", json!(100_001), "", "out_of_range"),
        ],
    );
    of.shard_cells(0, "out_of_range");
    let filter = |filter: Value| json!([filter]);
    of.fields(
        "filters not on the allowlist",
        [
            ("/video/filters", filter(json!({"scale": "640:360,movie=x"})), "/0/scale", "out_of_range"),
            ("/video/filters", filter(json!({"scale": [0, 2]})), "/0/scale", "out_of_range"),
            ("/video/filters", filter(json!({"crop": [0, 2, 0, 0]})), "/0/crop", "out_of_range"),
            ("/video/filters", filter(json!({"eq": {"gamma": 99}})), "/0/eq/gamma", "out_of_range"),
            ("/video/filters", filter(json!({"format": "bgr8"})), "/0/format", "unknown_value"),
            ("/video/filters", filter(json!({"movie": "x"})), "/0/movie", "unknown_field"),
            ("/video/filters", filter(json!({"minterpolate": 50})), "/0/minterpolate", "unknown_field"),
            ("/video/filters", filter(json!({})), "/0", "wrong_type"),
            ("/video/filters", filter(json!("yadif")), "/0", "wrong_type"),
            ("/video/filters", json!("scale=2:2"), "", "wrong_type"),
            ("/video/filters", json!(vec![json!({"scale": [2, 2]}); 17]), "", "out_of_range"),
        ],
    );
    of.fields(
        "invalid frame size",
        [("/video/filters", filter(json!({"scale": [16_384, 16_384]})), "/0/scale", "frame_too_large")],
    );
    of.fields(
        "invalid audio tracks",
        [
            ("/audio", json!([{"track": 0, "codec": "mp3"}]), "/0/codec", "unknown_value"),
            ("/audio", json!([{"track": 256, "codec": "copy"}]), "/0/track", "out_of_range"),
            ("/audio", json!([{"codec": "copy"}]), "/0/track", "missing_field"),
            ("/audio", json!([{"track": 0, "codec": "aac"}, {"track": 0, "codec": "copy"}]), "/1/track", "duplicate"),
            ("/audio", json!([{"track": 0, "codec": "pcm_s16le", "bitrate": 9000}]), "/0/bitrate", "not_applicable"),
            ("/audio", json!([{"track": 0, "codec": "aac", "bitrate": 5}]), "/0/bitrate", "out_of_range"),
            ("/audio", json!("copy"), "", "wrong_type"),
        ],
    );
    of.fields(
        "non-boolean flags",
        [("/keep_offset", json!(1), "", "wrong_type"), ("/strict", json!("yes"), "", "wrong_type")],
    );
    of.fields(
        "subtitles",
        [("/subtitle", json!("burn"), "", "unknown_value"), ("/subtitle", json!(true), "", "wrong_type")],
    );
    let x264 = with(good, "/video", json!({"codec": "libx264", "args": {}}));
    cases.of(KIND, &x264).fields(
        "options not on the allowlist",
        [
            ("/video/args/x264-params", json!("qp=0"), "", "unknown_field"),
            ("/video/args/b", json!("2M"), "", "unknown_field"),
            ("/video/args/crf", json!(52), "", "out_of_range"),
            ("/video/args", json!({"crf": 20, "qp": 20}), "/qp", "conflicting"),
            ("/video/args", json!({"crf": 20, "bitrate": 1_000_000}), "/bitrate", "conflicting"),
            ("/video/args/preset", json!("placebo -y"), "", "unknown_value"),
            ("/video/args/pix_fmt", json!("rgb24"), "", "unknown_value"),
            ("/video/args", json!("-crf 20"), "", "wrong_type"),
        ],
    );
    cases.of(KIND, &x264).fields(
        "invalid encoder options",
        [
            ("/video/args/tune", json!("film -passlogfile /etc/passwd"), "", "unknown_value"),
            ("/video/args/keyint", json!("48:stats=/etc/passwd"), "", "wrong_type"),
            ("/video/args/keyint", json!(0), "", "out_of_range"),
            ("/video/args/level", json!(4.3), "", "out_of_range"),
            ("/video/args/film_grain", json!(8), "", "unknown_field"),
            ("/video", json!({"args": {"keyint": 48}, "cell_frames": 100}), "/cell_frames", "conflicting"),
        ],
    );
    cases.of(KIND, &x264).accepted("a level without a decimal point", "/video/args/level", json!(4));
    cases.of(KIND, &x264).fields(
        "odd frame size",
        [("/video/height", json!(721), "", "out_of_range"), ("/video/width", json!(641), "", "out_of_range")],
    );
    cases.of(KIND, good).accepted("an odd height in ffv1", "/video/height", json!(721));
    let full_chroma = with(&x264, "/video/args", json!({"pix_fmt": "yuv444p"}));
    cases.of(KIND, &full_chroma).accepted("an odd height in 4:4:4", "/video/height", json!(721));
    let lossy = with(good, "/video/args", json!({"lossless": false}));
    cases.of(KIND, good).spec("lossy ffv1", lossy, "/video/args/lossless", "out_of_range");
}

fn containers(cases: &mut Cases, good: &Value) {
    let what = "codec not supported by the container";
    let webm = with(good, "/container", json!("webm"));
    cases.of(KIND, good).spec(what, webm.clone(), "/video/codec", "unsupported_codec");
    let aac = with(&with(&webm, "/video/codec", json!("libvpx-vp9")), "/audio", json!([{"track": 0, "codec": "aac"}]));
    cases.of(KIND, good).spec(what, aac, "/audio/0/codec", "unsupported_codec");
}

fn boxed(name: &[u8; 4], body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32 + 8).to_be_bytes(), &name[..], body].concat()
}

fn movie() -> Vec<u8> {
    boxed(b"moov", &boxed(b"mvhd", &[0; 100]))
}

fn mdat() -> Vec<u8> {
    boxed(b"mdat", &[0; 100])
}

fn file(parts: &[&Vec<u8>]) -> Vec<u8> {
    let ftyp = boxed(b"ftyp", b"isom\0\0\x02\0isommp41");
    parts.iter().fold(ftyp, |file, part| [file, part.to_vec()].concat())
}

fn inputs(cases: &mut Cases, good: &Value) {
    let cut = mdat()[..80].to_vec();
    let rows = [
        ("no moov", file(&[&mdat()]), "input_unreadable"),
        ("truncation", file(&[&cut]), "input_unreadable"),
        ("truncation", Vec::new(), "input_unreadable"),
        ("truncation", b"short".to_vec(), "input_unreadable"),
        ("playlists", b"#EXTM3U\n#EXT-X-VERSION:3\n".to_vec(), "input_is_a_playlist"),
        ("playlists", b"ffconcat version 1.0\nfile x".to_vec(), "input_is_a_playlist"),
        ("playlists", b"<?xml version=\"1.0\"?><MPD></MPD>".to_vec(), "input_is_a_playlist"),
    ];
    for (what, bytes, code) in rows {
        let input = cases.keep(&bytes);
        cases.of(KIND, good).fields(what, [("/input", input, "", code)]);
    }
    let missing = json!(format!("{}", Digest::of(b"not uploaded")));
    cases.of(KIND, good).fields("missing blob", [("/input", missing, "", "blob_missing")]);
    let truncated = cases.keep(&file(&[&movie(), &cut]));
    cases.of(KIND, good).accepted("a truncated file that ffmpeg can read", "/input", truncated);
}
