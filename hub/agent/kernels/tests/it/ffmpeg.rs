//! Tests of the `ffmpeg` kind that do not need the ffmpeg binary: specs, plans, limits and result checks.

use forge_adapters::encoding::{decode, encode};
use forge_adapters::ffmpeg::Ffmpeg;
use forge_adapters::ffmpeg::codec::{AudioCodec, Word};
use forge_adapters::ffmpeg::outline::{AudioEncoding, FrameFormat, Outline, Role, SEGMENTS_MAX, Track};
use forge_adapters::ffmpeg::stages::{BlobRef, EncodedSegment, ProbeResult, SegmentFile};
use forge_conformance::MemoryBlobs;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_projections::adapter::{Adapter, Fault, FinishedStage, JobProgress, Plan, PlanHints};
use serde_json::{Value, json};

/// A job whose shards' results are made up.
struct Job {
    blobs: MemoryBlobs,
    spec: Vec<u8>,
    stages: Vec<(Plan, Vec<Vec<u8>>)>,
}

impl Job {
    fn new(mut spec: Value) -> Job {
        let blobs = MemoryBlobs::default();
        spec["input"] = json!(blobs.keep(&[0; 64]).to_string());
        Job { blobs, spec: Ffmpeg.check_spec(&spec, None).expect("a valid spec").spec, stages: Vec::new() }
    }

    fn plan(&self) -> Result<Plan, Fault> {
        let fold = |(plan, results): &(Plan, Vec<Vec<u8>>)| {
            let mut accumulator = Ffmpeg.new_accumulator(&self.spec, &plan.body);
            (0..).zip(results).for_each(|(shard, result)| accumulator.fold(shard, result));
            assert!(accumulator.bytes() as u64 <= Ffmpeg.accumulator_bytes_max(&self.spec, plan));
            accumulator
        };
        let accumulators: Vec<_> = self.stages.iter().map(fold).collect();
        let stages = self.stages.iter().zip(&accumulators).map(|((plan, _), accumulator)| FinishedStage {
            plan: &plan.body,
            shard_count: plan.shard_count,
            accumulator: accumulator.as_ref(),
        });
        let stages: Vec<_> = stages.collect();
        Ffmpeg.plan(&JobProgress { spec: &self.spec, stages: &stages }, PlanHints::default(), &self.blobs)
    }

    /// Finishes the probe, and returns the bits of the checks that its result fails.
    fn probe(&mut self, outline: &Outline) -> u32 {
        let (plan, index) = (self.plan().expect("a plan"), self.blobs.keep(&vec![0; 250 * SEGMENTS_MAX]));
        let result = encode(&ProbeResult { outline: self.blobs.keep(&encode(outline)), index, remuxed: None });
        let bits = Ffmpeg.check_blobs(&self.spec, &plan.body, 0, &result, &self.blobs).expect("readable blobs");
        self.stages.push((plan, vec![result]));
        bits
    }

    /// Finishes the encode stage, and plans the mux stage.
    fn encode(&mut self, segment: impl Fn(u64) -> EncodedSegment) -> Result<Plan, Fault> {
        let plan = self.plan()?;
        let results = (0..plan.shard_count).map(|shard| encode(&vec![segment(shard)])).collect();
        self.stages.push((plan, results));
        self.plan()
    }
}

fn track(role: Role) -> Track {
    Track { stream: 0, number: 0, codec: Word::or_unknown(&"x".repeat(32)), role }
}

fn audio(codec: AudioCodec) -> Track {
    let (channels, sample_rate, seconds) = (8, 96_000, 10_000);
    track(Role::Audio(AudioEncoding {
        codec,
        bitrate: None,
        channels,
        is_downmixed: false,
        fills_gaps: false,
        sample_rate,
        seconds,
    }))
}

/// 10,000 seconds of 1080p in as many segments as there can be.
fn outline(others: Vec<Track>) -> Outline {
    let format = FrameFormat { width: 1920, height: 1080, pix_fmt: Word::or_unknown("yuv420p") };
    Outline {
        agent_class: "c".repeat(128),
        demuxer: Word::or_unknown("mov"),
        origin_us: 0,
        timescale: 12_800,
        source: format.clone(),
        output: format,
        duration_us: 10_000_000_000,
        last_frame_us: None,
        packet_count: 250_000,
        segments: vec![250; SEGMENTS_MAX],
        tracks: [vec![track(Role::Video(Vec::new()))], others].concat(),
        warnings: Vec::new(),
    }
}

fn segment(bytes: u64) -> EncodedSegment {
    let blob = BlobRef { digest: forge_event::Digest::of(b""), bytes };
    let file = SegmentFile { blob, frame_count: 250, first_pts: u64::MAX, times_hash: u32::MAX };
    EncodedSegment { file: Some(file), headers_hash: 0, frames_lost: 0, is_damaged: false, time_ms: 0 }
}

#[test]
fn codec_and_container_default_to_what_suits_the_other() {
    for (spec, codec, container) in [
        (json!({}), "libx264", "mp4"),
        (json!({"container": "webm"}), "libvpx-vp9", "webm"),
        (json!({"video": {"codec": "ffv1"}}), "ffv1", "mkv"),
    ] {
        let checked: Value = serde_json::from_slice(&Job::new(spec).spec).expect("JSON");
        assert_eq!(
            [&checked["video"]["codec"], &checked["container"], &checked["subtitle"]],
            [codec, container, "copy"]
        );
    }
}

#[test]
fn the_largest_mux_plan_fits_inline_and_allows_for_its_output() {
    let mut job = Job::new(json!({}));
    assert_eq!(job.probe(&outline(vec![audio(AudioCodec::Copy); 63])), 0);
    let plan = job.encode(|_| segment(60 << 20)).expect("a plan");
    assert!(plan.body.len().max(Ffmpeg.payload(&job.spec, &plan.body, 0).len()) <= INLINE_BYTES_MAX);
    assert!(Ffmpeg.shard_uploads(&job.spec, &plan.body, 0).bytes > 60_000 << 20);
    let metadata = Ffmpeg.metadata(&job.spec, &[&job.stages[0].0.body, &job.stages[1].0.body]);
    assert_eq!((&metadata["fps"], &metadata["segments"]), (&json!(25.0), &json!(1000)));
}

#[test]
fn an_output_that_is_known_to_be_too_large_fails_before_encoding() {
    let bitrate = json!({"video": {"args": {"bitrate": 60_000_000}}});
    for (spec, tracks) in [(json!({}), vec![audio(AudioCodec::PcmS24); 3]), (bitrate, Vec::new())] {
        let mut job = Job::new(spec);
        job.probe(&outline(tracks));
        assert_eq!(job.plan().map_err(|fault| fault.code), Err("output-too-large"));
    }
}

#[test]
fn segments_that_cannot_be_joined_fail_the_job() {
    let code = |segment: &dyn Fn(u64) -> EncodedSegment| {
        let mut job = Job::new(json!({"strict": true}));
        job.probe(&outline(Vec::new()));
        job.encode(segment).err().map(|fault| fault.code)
    };
    assert_eq!(
        code(&|shard| EncodedSegment { headers_hash: (shard == 7).into(), ..segment(9) }),
        Some("segment-mismatch")
    );
    assert_eq!(code(&|shard| EncodedSegment { frames_lost: (shard == 7).into(), ..segment(9) }), Some("input-damaged"));
    assert_eq!(code(&|_| EncodedSegment { file: None, ..segment(9) }), Some("no-frames"));
    assert_eq!(code(&|_| segment(1 << 30)), Some("output-too-large"));
}

#[test]
fn invalid_results_are_rejected() {
    let good = outline(Vec::new());
    for bad in [
        Outline { segments: vec![250, 0], ..good.clone() },
        Outline { segments: vec![251; SEGMENTS_MAX], ..good.clone() },
        Outline { duration_us: 0, ..good.clone() },
        Outline { tracks: Vec::new(), ..good.clone() },
        Outline { warnings: vec!["\u{1b}[2J".into()], ..good.clone() },
    ] {
        assert_ne!(Job::new(json!({})).probe(&bad), 0, "{bad:?}");
    }
    for text in ["-y", "a b", "../a", "a,movie", "a:b", ""] {
        assert_eq!(decode::<Word>(&encode(&text)), None, "{text}");
    }
    let mut job = Job::new(json!({}));
    job.probe(&good);
    let plan = job.plan().expect("a plan");
    let is_accepted =
        |segments: &[EncodedSegment]| Ffmpeg.check_result(&job.spec, &plan.body, 0, &encode(&segments)) == 0;
    let empty = EncodedSegment { file: None, ..segment(9) };
    assert!(is_accepted(&[segment(9)]) && is_accepted(&[EncodedSegment { frames_lost: 250, ..empty }]));
    assert!(!is_accepted(&[]) && !is_accepted(&[segment(9); 2]) && !is_accepted(&[empty]));
}
