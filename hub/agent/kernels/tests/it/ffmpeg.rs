//! Tests of the `ffmpeg` kind that do not need the ffmpeg binary: specs, result checks and the output layout.

use forge_adapters::Registry;
use forge_adapters::encoding;
use forge_adapters::ffmpeg::codec::Container;
use forge_adapters::ffmpeg::mp4_layout::layout;
use forge_adapters::ffmpeg::mp4_reader::VideoPresence;
use forge_adapters::ffmpeg::part_file::{self, EncodedSegment, Sample, VideoHeader};
use forge_adapters::ffmpeg::segment_table::SegmentTable;
use forge_adapters::ffmpeg::source_index::{FORMAT, SourceIndex};
use forge_adapters::ffmpeg::source_size::SourceSize;
use forge_adapters::ffmpeg::stages::{BlobRef, Payload, ProbeOptions, ProbeResult, SourceSummary, Stage, Task};
use forge_adapters::ffmpeg::subtitles::{Cue, SubtitleHeader, SubtitleResult};
use forge_adapters::ffmpeg::{Ffmpeg, subtitles::SubtitleTrack};
use forge_conformance::MemoryBlobs;
use forge_event::Digest;
use forge_kernels::mp4_track::Mp4Track;
use forge_projections::adapter::{Adapter, Adapters, DEFAULT_ADVICE};
use proptest::prelude::*;
use serde_json::{Value, json};

fn spec(more: Value) -> Value {
    let mut spec = json!({"input": Digest::of(b"video").to_string(), "video": {"codec": "ffv1"}, "container": "mov"});
    for (key, field) in more.as_object().expect("fields") {
        spec[key] = field.clone();
    }
    spec
}

#[test]
fn defaults_are_filled_in() {
    let input = Digest::of(b"video");
    let example = json!({"input": input.to_string(), "video": {"codec": "ffv1", "args": {}, "filters": [{"scale": [640, 360]}],
        "cell_frames": 48}, "audio": [{"track": 0, "codec": "pcm_s16le"}], "container": "mov", "subtitle": "drop"});
    let checked = Registry.newest("ffmpeg").expect("a built-in kind").check_spec(&example, None).expect("valid spec");
    assert_eq!(checked.inputs, [input]);
    let text = String::from_utf8(checked.spec).expect("UTF-8");
    let rest = r#""video":{"codec":"ffv1","args":{"lossless":true},"filters":[{"scale":[640,360]}],"cell_frames":48},"#;
    let audio = r#""audio":[{"track":0,"codec":"pcm_s16le"}],"container":"mov","subtitle":"drop","keep_offset":false,"strict":false}"#;
    assert_eq!(text, format!(r#"{{"input":"{input}",{rest}{audio}"#));
    let short = json!({"video": {"codec": "libx264"}, "audio": [{"track": 1, "codec": "aac"}], "container": "mp4"});
    let text = String::from_utf8(Ffmpeg.check_spec(&spec(short), None).expect("valid spec").spec).expect("UTF-8");
    assert!(text.contains(r#""args":{"crf":23,"preset":"medium"},"filters":[],"cell_frames":null"#), "{text}");
    assert!(text.contains(r#"{"track":1,"codec":"aac","bitrate":128000}"#), "{text}");
}

#[test]
fn a_canonical_spec_is_its_own_canonical_form() {
    let eq = json!({"eq": {"brightness": 0.1, "gamma": 1.5}});
    let filters = json!([{"crop": [64, 48, 0, 2]}, eq, {"format": "yuv444p"}, {"scale": [32, 24]}]);
    for video in [
        json!({"codec": "libx265", "args": {"lossless": true, "preset": "fast"}, "filters": filters}),
        json!({"codec": "libsvtav1", "args": {"qp": 40, "preset": 12, "pix_fmt": "yuv420p10le"}}),
        json!({"codec": "libvpx-vp9", "args": {"crf": 0, "preset": "8"}}),
        json!({"codec": "libx264", "args": {"qp": 0}}),
    ] {
        let first = Ffmpeg.check_spec(&spec(json!({"video": video, "container": "mkv"})), None).expect("valid spec");
        let again = Ffmpeg.check_spec(&serde_json::from_slice(&first.spec).expect("JSON"), None).expect("valid spec");
        assert_eq!(first, again);
    }
}

#[test]
fn the_probe_gets_the_options_of_the_job() {
    let task = |more| {
        let checked = Ffmpeg.check_spec(&spec(more), None).expect("valid spec").spec;
        Payload::decode(&Ffmpeg.payload(&checked, &Stage::Probe(SourceSize::default()).encode(), 0))
            .expect("a payload")
            .task
    };
    let probe = |options| Task::Probe { input: Digest::of(b"video"), options };
    assert_eq!(task(json!({})), probe(ProbeOptions::default()));
    assert_eq!(
        task(json!({"audio": []})),
        probe(ProbeOptions { audio_tracks: Some(vec![]), ..ProbeOptions::default() })
    );
    // Subtitle conversion depends on the ffmpeg build, so the job is pinned to one agent class.
    assert_eq!(
        task(json!({"subtitle": "copy"})),
        probe(ProbeOptions { lists_subtitles: true, pins_class: true, ..ProbeOptions::default() })
    );
    let asked = json!({"keep_offset": true, "strict": true, "audio": [{"track": 3, "codec": "copy"}, {"track": 0, "codec": "drop"}]});
    let options =
        ProbeOptions { audio_tracks: Some(vec![3]), keep_offset: true, strict: true, ..ProbeOptions::default() };
    assert_eq!(task(asked), probe(options));
}

#[test]
fn invalid_subtitle_tracks_are_rejected() {
    let copied = Ffmpeg.check_spec(&spec(json!({"subtitle": "copy"})), None).expect("valid spec").spec;
    let index = BlobRef { digest: Digest::of(b"video"), bytes: 9 };
    let bits = |subtitle_tracks| {
        let result = encoding::encode(&ProbeResult { index, frame_count: 3, subtitle_tracks });
        Ffmpeg.check_result(&copied, &Stage::Probe(SourceSize::default()).encode(), 0, &result)
    };
    assert_eq!(bits(vec![]), 0);
    assert_eq!(bits(vec![subtitle_track(); 64]), 0);
    assert_ne!(bits(vec![subtitle_track(); 65]), 0);
    assert_ne!(bits(vec![SubtitleTrack { codec: "sub\"rip".into(), ..subtitle_track() }]), 0);
    assert_ne!(bits(vec![SubtitleTrack { codec: String::new(), ..subtitle_track() }]), 0);
    assert_ne!(bits(vec![SubtitleTrack { language: *b"DE-", ..subtitle_track() }]), 0);
}

#[test]
fn overlapping_cues_are_rejected_in_mp4_and_mov() {
    let blobs = MemoryBlobs::default();
    let index = BlobRef { digest: Digest::of(b"video"), bytes: 9 };
    let summary = SourceSummary::of(&self::index(0, &[1], (1, 25)));
    let stage = Stage::Encode {
        index,
        agent_class: "c".into(),
        audio_tracks: vec![],
        subtitle_tracks: vec![subtitle_track()],
        segments: SegmentTable::store(&[2], 1, &blobs).expect("a blob"),
        summary,
        source_bytes: 9,
    };
    let plan = stage.encode();
    let bits = |container: &str, head: &SubtitleHeader, media: usize, cues: u32| {
        let spec = spec(json!({"subtitle": "copy", "container": container}));
        let spec = Ffmpeg.check_spec(&spec, None).expect("valid spec").spec;
        let part = [part_file::encode_header(head), vec![7; media]].concat();
        let subtitles =
            SubtitleResult { part: BlobRef { digest: blobs.keep(&part), bytes: part.len() as u64 }, cue_count: cues };
        let result = encoding::encode(&subtitles);
        assert_eq!(Ffmpeg.check_result(&spec, &plan, 0, &result), 0);
        assert_eq!(Ffmpeg.result_blobs(&spec, &plan, &result), [subtitles.part.digest]);
        Ffmpeg.check_blobs(&spec, &plan, 0, &result, &blobs).expect("the blob exists")
    };
    let head = |times: &[(u64, u64)]| {
        let cue = |(start, end): &(u64, u64)| Cue { start: *start, end: *end, bytes: 5, md5: [0; 16] };
        let cues = times.iter().map(cue).collect();
        SubtitleHeader { format: 1, language: *b"ger", is_default: true, entry: entry(), cues }
    };
    let good = head(&[(0, 10), (10, 20), (25, 30)]);
    assert_eq!(bits("mov", &good, 19, 3), 0);
    assert_eq!(bits("mov", &head(&[]), 0, 0), 0);
    assert_ne!(bits("mov", &good, 18, 3), 0);
    assert_ne!(bits("mov", &good, 19, 2), 0);
    assert_ne!(bits("mov", &head(&[(0, 10), (9, 20)]), 12, 2), 0);
    assert_ne!(bits("mov", &head(&[(0, 0)]), 7, 1), 0);
    assert_ne!(bits("mov", &SubtitleHeader { language: *b"eng", ..good.clone() }, 19, 3), 0);
    assert_ne!(bits("mov", &SubtitleHeader { entry: vec![], ..good.clone() }, 19, 3), 0);
    let free = SubtitleHeader { entry: vec![], ..head(&[(0, 10), (9, 20)]) };
    assert_eq!(bits("mkv", &free, 500, 2), 0);
    assert_ne!(bits("mkv", &free, 0, 2), 0);
    assert_ne!(bits("mkv", &good, 500, 3), 0);
}

fn subtitle_track() -> SubtitleTrack {
    SubtitleTrack { stream: 2, codec: "subrip".into(), tx3g: false, language: *b"ger", is_default: true }
}

#[test]
fn metadata_describes_the_source_after_the_probe() {
    let index = BlobRef { digest: Digest::of(b"video"), bytes: 9 };
    let (time_base, audio_codecs) = ((1001, 30000), vec!["aac".into(), "pcm_s16le".into()]);
    let summary = SourceSummary {
        width: 640,
        height: 360,
        pix_fmt: "yuv420p".into(),
        time_base,
        duration: 90,
        audio_codecs,
        is_remuxed: false,
    };
    let parts = Stage::Encode {
        index,
        agent_class: String::new(),
        audio_tracks: vec![],
        subtitle_tracks: vec![],
        segments: SegmentTable::store(&[48, 42], 1, &MemoryBlobs::default()).expect("a blob"),
        summary,
        source_bytes: 9,
    };
    let checked = Ffmpeg.check_spec(&spec(json!({})), None).expect("valid spec").spec;
    let (probe, parts) = (Stage::Probe(SourceSize::default()).encode(), parts.encode());
    assert_eq!(Value::from(Ffmpeg.metadata(&checked, &[&probe])), json!({"codec": "ffv1", "container": "mov"}));
    let known = Value::from(Ffmpeg.metadata(&checked, &[&probe, &parts]));
    let shown = |field: &str| known[field].clone();
    assert_eq!((shown("frames"), shown("segments"), shown("resolution")), (json!(90), json!(2), json!([640, 360])));
    assert_eq!(shown("audio_streams"), json!(["aac", "pcm_s16le"]));
    assert!((known["fps"].as_f64().expect("a number") - 29.97).abs() < 0.001, "{known}");
}

#[test]
fn plan_stays_small_however_many_segments_there_are() {
    use forge_adapters::ffmpeg::stages::{Payload, ProbeResult, Task};
    use forge_projections::adapter::{FinishedStage, JobProgress, PlanHints};
    const FRAMES: u32 = 200_001;
    let blobs = MemoryBlobs::default();
    let source = encoding::encode(&index(0, &vec![1; FRAMES as usize - 1], (1, 25)));
    let index = BlobRef { digest: blobs.keep(&source), bytes: source.len() as u64 };
    let input = blobs.keep(b"the planner reads only the size of the source");
    let spec = spec(json!({"input": input, "video": {"codec": "ffv1", "cell_frames": 2}}));
    let (spec, probe) =
        (Ffmpeg.check_spec(&spec, None).expect("valid spec").spec, Stage::Probe(SourceSize::default()).encode());
    let mut probed = Ffmpeg.new_accumulator(&spec, &probe);
    probed.fold(0, &encoding::encode(&ProbeResult { index, frame_count: FRAMES, subtitle_tracks: vec![] }));
    let stages = &[FinishedStage { plan: &probe, shard_count: 1, accumulator: probed.as_ref() }];
    let hints = PlanHints { shard_cells: Some(1), slots: 8 };
    let plan = Ffmpeg.plan(&JobProgress { spec: &spec, stages }, hints, &blobs).expect("a plan");
    assert!(plan.body.len() < 4096, "{} bytes", plan.body.len());
    let mut segments = Vec::new();
    for shard in 0..plan.shard_count as u32 {
        let payload = Payload::decode(&Ffmpeg.payload(&spec, &plan.body, shard)).expect("a payload");
        let Task::Segments(task) = payload.task else { continue };
        assert_eq!(task.first as usize, 2 * segments.len());
        segments.extend(task.segments.read(&blobs).expect("the table exists"));
    }
    assert!(segments == [vec![2; 100_000], vec![1]].concat(), "{} segments", segments.len());
}

/// Builds an index with the given frame intervals.
fn index(first_pts: u64, gaps: &[u64], time_base: (u32, u32)) -> SourceIndex {
    SourceIndex {
        format: FORMAT,

        demuxer: "mov".into(),
        stream: 0,
        time_base,
        width: 64,
        height: 48,
        pix_fmt: "yuv420p".into(),
        first_pts,
        pts_deltas: gaps.to_vec(),
        last_duration: 7,
        frame_md5s: vec![[0; 16]; gaps.len() + 1],
        keyframes: vec![0],
        ..SourceIndex::default()
    }
}

fn segment(ranks: &[u32]) -> EncodedSegment {
    let sample = |(at, rank): (usize, &u32)| Sample { bytes: 10 + *rank, display_index: *rank, sync: at == 0 };
    EncodedSegment { samples: ranks.iter().enumerate().map(sample).collect(), frame_md5s: vec![] }
}

fn entry() -> Vec<u8> {
    let mut entry = vec![0; 86];
    entry[..4].copy_from_slice(&86u32.to_be_bytes());
    entry[4..8].copy_from_slice(b"avc1");
    entry
}

/// Lays out a file and parses it back. Returns the track and each frame's PTS, in decode order.
fn laid_out(container: Container, index: &SourceIndex, segments: &[Vec<EncodedSegment>]) -> (Mp4Track, Vec<u64>) {
    let heads: Vec<(VideoHeader, u64)> = segments
        .iter()
        .map(|segments| {
            let side = 64 << 16;
            (
                VideoHeader {
                    format: part_file::FORMAT,
                    entry: entry(),
                    width: side,
                    height: side,
                    segments: segments.clone(),
                },
                99,
            )
        })
        .collect();
    let layout = layout(container, index, &heads, &[], &[]).expect("times in range");
    let mut file = layout.header.clone();
    file.resize(layout.bytes() as usize, 0);
    let track = Mp4Track::read(&file).expect("a track");
    let (start, skip) = match track.edits.as_slice() {
        [(_, skip)] => (0, *skip),
        [(start, -1), (_, skip)] => (*start, *skip),
        other => panic!("{other:?}"),
    };
    assert_eq!(track.movie_scale, track.timescale);
    let shown = track.times().into_iter().map(|at| (start as i64 + at - skip) as u64 / u64::from(index.time_base.0));
    let shown = shown.collect();
    (track, shown)
}

#[test]
fn the_edit_list_removes_the_reordering_delay_and_adds_the_start() {
    let index = index(3_240_126_000, &[3600, 3600, 7200, 1, 3600], (1, 90_000));
    let (track, shown) = laid_out(Container::Mov, &index, &[vec![segment(&[0, 3, 1, 2])], vec![segment(&[0, 1])]]);
    let pts = index.pts();
    assert_eq!(shown, [pts[0], pts[3], pts[1], pts[2], pts[4], pts[5]]);
    assert_eq!(track.edits, [(3_240_126_000, -1), (index.duration(), 7200)]);
    assert_eq!(track.sync, Some(vec![1, 5]));
    assert_eq!(track.durations.last(), Some(&(1, 7)));
}

#[test]
fn a_frame_duration_that_overflows_the_container_is_rejected() {
    let index = index(0, &[1 << 33], (1, 1 << 30));
    let head = VideoHeader {
        format: part_file::FORMAT,
        entry: entry(),
        width: 1,
        height: 1,
        segments: vec![segment(&[0, 1])],
    };
    let fault = layout(Container::Mp4, &index, &[(head, 0)], &[], &[]).expect_err("it does not fit");
    assert_eq!(fault.code, "time-out-of-range");
}

#[test]
fn a_segment_must_have_all_frames_and_start_with_a_keyframe() {
    assert!(segment(&[0, 2, 1]).is_valid(3, false));
    assert!(!segment(&[0, 2, 2]).is_valid(3, false));
    assert!(!segment(&[0, 1]).is_valid(3, false));
    assert!(!segment(&[1, 0]).is_valid(2, false));
    assert!(!segment(&[0, 1]).is_valid(2, true));
    let mut empty = segment(&[0, 1]);
    empty.samples[1].bytes = 0;
    assert!(!empty.is_valid(2, false));
}

#[test]
fn an_output_that_differs_from_its_parts_is_rejected() {
    let blobs = MemoryBlobs::default();
    let kept = |bytes: &[u8]| BlobRef { digest: blobs.keep(bytes), bytes: bytes.len() as u64 };
    let index = index(12, &[3, 4, 5, 6], (1, 25));
    let head = |segment: EncodedSegment| VideoHeader {
        format: part_file::FORMAT,
        entry: entry(),
        width: 1,
        height: 1,
        segments: vec![segment],
    };
    let heads = [head(segment(&[0, 2, 1])), head(segment(&[0, 1]))];
    let mut parts = Vec::new();
    for (head, fill) in heads.iter().zip([1, 2]) {
        let mut part = part_file::encode_header(head);
        part.resize(part.len() + head.media_bytes() as usize, fill);
        parts.push(part);
    }
    let placed: Vec<_> = heads.iter().zip(&parts).map(|(h, p)| (h.clone(), p.len() as u64 - h.media_bytes())).collect();
    let cue = |start, end| Cue { start, end, bytes: 9, md5: [0; 16] };
    let cues = vec![cue(400, 500), cue(500, 700), cue(900, 3000)];
    let subtitles = SubtitleHeader { format: 1, language: *b"ger", is_default: true, entry: entry(), cues };
    let front = part_file::encode_header(&subtitles);
    let subtitle_parts = [(subtitles.clone(), front.len() as u64)];
    parts.push([front, vec![3; subtitles.media_bytes() as usize]].concat());
    let layout = layout(Container::Mov, &index, &placed, &[], &subtitle_parts).expect("times in range");
    let mut output = layout.header.clone();
    let subtitle_bytes: Vec<u64> = layout.pieces.iter().filter(|p| p.part == 2).map(|p| p.bytes).collect();
    assert_eq!(subtitle_bytes, [11, 9, 13], "empty samples fill each gap and follow the last cue");
    for piece in &layout.pieces {
        output.extend_from_slice(&parts[piece.part][piece.first as usize..][..piece.bytes as usize]);
    }
    let mut video_parts: Vec<BlobRef> = parts.iter().map(|p| kept(p)).collect();
    let result = |part, cues| SubtitleResult { part, cue_count: cues };
    let subtitle_parts = vec![result(video_parts[0], 0), result(video_parts.pop().expect("the subtitle part"), 3)];
    let index = kept(&index.encode());
    let stage = Stage::Mux {
        index,
        agent_class: String::new(),
        video_parts,
        audio_parts: vec![],
        subtitle_parts,
        frame_bytes: 1,
    };
    let spec = Ffmpeg.check_spec(&spec(json!({"subtitle": "copy"})), None).expect("valid spec").spec;
    let plan = stage.encode();
    let bits = |output: &[u8]| {
        let result = encoding::encode(&kept(output));
        assert_eq!(Ffmpeg.check_result(&spec, &plan, 0, &result), 0);
        Ffmpeg.check_blobs(&spec, &plan, 0, &result, &blobs).expect("the blobs exist")
    };
    assert_eq!(bits(&output), 0);
    for at in (0..output.len()).step_by(7).chain([output.len() - 1]) {
        let mut other = output.clone();
        other[at] ^= 1;
        assert_ne!(bits(&other), 0, "byte {at}");
    }
    assert_ne!(bits(&output[..output.len() - 1]), 0);
    assert_ne!(bits(&[&output[..], b"x"].concat()), 0);
}

proptest! {
    #[test]
    fn every_frame_has_its_timestamp_in_any_decode_order(
        first in 0u64..1 << 31,
        gaps in prop::collection::vec(1u64..100_000, 1..60),
        cut in 1usize..20,
        seed in any::<u64>(),
        num in 1u32..1002,
    ) {
        let index = index(first, &gaps, (num, 30_000));
        let count = gaps.len() + 1;
        let mut state = seed;
        let mut segments = Vec::new();
        let mut coded = Vec::new();
        for from in (0..count).step_by(cut) {
            let frames = cut.min(count - from) as u32;
            let mut ranks: Vec<u32> = (0..frames).collect();
            for at in (2..ranks.len()).rev() {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                ranks.swap(at, 1 + (state >> 33) as usize % at);
            }
            coded.extend(ranks.iter().map(|r| index.pts()[from + *r as usize]));
            segments.push(segment(&ranks));
        }
        prop_assert!(SourceIndex::decode(&index.encode()) == Some(index.clone()));
        let (_, one) = laid_out(Container::Mp4, &index, &[segments.clone()]);
        prop_assert_eq!(&one, &coded);
        let (_, many) = laid_out(Container::Mov, &index, &segments.into_iter().map(|c| vec![c]).collect::<Vec<_>>());
        prop_assert_eq!(&many, &coded);
    }

    #[test]
    fn parsers_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..400), at in 0usize..900, bit in 0u8..8) {
        let _ = (Mp4Track::read(&bytes), VideoPresence::of(&bytes), SourceIndex::decode(&bytes), encoding::decode::<VideoHeader>(&bytes));
        let index = index(5, &[1, 2, 3], (1, 25));
        let head = VideoHeader { format: part_file::FORMAT, entry: entry(), width: 1, height: 1, segments: vec![segment(&[0, 2, 1, 3])] };
        let layout = layout(Container::Mov, &index, &[(head, 0)], &[], &[]).expect("times in range");
        let mut file = layout.header.clone();
        file.resize(layout.bytes() as usize, 0);
        let at = at % file.len();
        file[at] ^= 1 << bit;
        let _ = VideoPresence::of(&file);
        if let Some(track) = Mp4Track::read(&file) {
            let _ = track.sizes.count() < 1000 && !track.times().is_empty();
        }
    }
}

#[test]
fn permanent_failure_codes_have_advice() {
    let codes = ["encode-failed", "input-truncated", "segment-mismatch", "no-video", "output-mismatch", "cues-overlap"];
    for code in codes {
        let advice = Ffmpeg.advice(code);
        assert!(
            Ffmpeg.is_permanent(code) && advice != DEFAULT_ADVICE && advice.contains([';', ',']),
            "{code}: {advice}"
        );
    }
    assert!(!Ffmpeg.advice("encode-failed").contains("input"), "the spec may be at fault");
    assert_eq!(Ffmpeg.advice("ffmpeg-missing"), DEFAULT_ADVICE);
}
