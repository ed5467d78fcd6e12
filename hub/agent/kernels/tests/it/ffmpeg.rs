//! Tests of the `ffmpeg` kind that do not need the ffmpeg binary: specs, plans, limits and result checks.

use forge_adapters::ffmpeg::Ffmpeg;
use forge_adapters::ffmpeg::codec::{AudioCodec, Word};
use forge_adapters::ffmpeg::outline::{AudioEncoding, FrameFormat, Outline, Role, SEGMENTS_MAX, Track};
use forge_adapters::ffmpeg::stages::{
    BlobRef, Clip, EncodedSegment, MuxResult, Operation, Payload, ProbeReport, ProbeResult, SegmentFile, Stage,
};
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::{Adapter, Fault, FinishedStage, JobProgress, Plan, PlanHints, Reducer};
use forge_event::FailureCode;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_spec::encoding::{decode, encode};
use serde_json::{Value, json};

/// A job whose shards' results are made up.
struct Job {
    blobs: MemoryBlobs,
    spec: Vec<u8>,
    hints: PlanHints,
    stages: Vec<(Plan, Vec<Vec<u8>>)>,
}

impl Job {
    fn new(mut spec: Value) -> Job {
        let blobs = MemoryBlobs::default();
        spec["input"] = json!(blobs.keep(&[0; 64]).to_string());
        let spec = Ffmpeg.check_spec(&spec, None).expect("a valid spec").spec;
        Job { blobs, spec, hints: PlanHints::default(), stages: Vec::new() }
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
        Ffmpeg.plan(&JobProgress { spec: &self.spec, stages: &stages }, self.hints, &self.blobs)
    }

    /// Finishes the probe, and returns the bits of the checks that its result fails.
    fn probe(&mut self, outline: &Outline) -> u32 {
        self.probe_with(outline, None)
    }

    /// Like [`Job::probe`], for a probe that may have transcoded a clip.
    fn probe_with(&mut self, outline: &Outline, clip: Option<Clip>) -> u32 {
        let outline = &Outline { segment_us: outline.segment_us[..outline.segments.len()].into(), ..outline.clone() };
        let plan = self.plan().expect("a plan");
        let index = self.blobs.keep(&vec![0; 250 * SEGMENTS_MAX]);
        let probed = ProbeResult { outline: self.blobs.keep(&encode(outline)), index, remuxed: None };
        let result = encode(&ProbeReport { probed, clip });
        let bits = Ffmpeg.check_blobs(&self.spec, &plan.body, 0, &result, &self.blobs).expect("readable blobs");
        self.stages.push((plan, vec![result]));
        bits
    }

    /// Finishes the encode stages with a result for each segment's position, and plans the mux stage.
    fn encode(&mut self, segment: impl Fn(usize) -> EncodedSegment) -> Result<Plan, Fault> {
        let mut plan = self.plan()?;
        while !plan.last {
            let Stage::Encode { segments, .. } = Stage::of(&plan.body) else { panic!("expected an encode stage") };
            self.stages.push((plan, segments.iter().map(|own| encode(&vec![segment(own.position)])).collect()));
            plan = self.plan()?;
        }
        Ok(plan)
    }

    fn shard_counts(&self) -> Vec<u64> {
        self.stages.iter().map(|(plan, _)| plan.shard_count).collect()
    }
}

fn track(role: Role) -> Track {
    Track { stream: 0, number: 0, codec: Word::or_unknown(&"x".repeat(32)), role }
}

fn audio(codec: AudioCodec) -> Track {
    let channels = 8;
    let sample_rate = 96_000;
    let seconds = 10_000;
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
        segment_us: vec![10_000_000; SEGMENTS_MAX],
        preroll_frames: 0,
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
fn the_largest_shard_has_a_small_result() {
    let mut job = Job::new(json!({}));
    job.hints.shard_cells = Some(1000);
    job.probe(&outline(Vec::new()));
    let Stage::Encode { group_len, .. } = Stage::of(&job.plan().expect("a plan").body) else {
        panic!("expected an encode stage")
    };
    let largest =
        EncodedSegment { headers_hash: u32::MAX, frames_lost: i32::MAX, time_ms: u64::MAX, ..segment(64 << 30) };
    let bytes = encode(&vec![largest; group_len as usize]).len();
    assert!(group_len > 1 && bytes <= 2048, "{group_len} segments take {bytes} bytes");
}

#[test]
fn short_segments_share_a_shard_only_on_a_small_fleet() {
    let format = FrameFormat { width: 1280, height: 720, pix_fmt: Word::or_unknown("yuv420p") };
    let minute = Outline { source: format.clone(), output: format, segments: vec![90; 20], ..outline(Vec::new()) };
    for (cpus, shard_count) in [(0, 20), (2, 7), (3, 10), (1024, 20)] {
        let mut job = Job::new(json!({}));
        job.hints.cpus = cpus;
        job.probe(&minute);
        assert_eq!(job.plan().expect("a plan").shard_count, shard_count, "{cpus} CPUs");
    }
}

#[test]
fn an_output_that_is_known_to_be_too_large_fails_before_encoding() {
    let bitrate = json!({"video": {"args": {"bitrate": 60_000_000}}});
    for (spec, tracks) in [(json!({}), vec![audio(AudioCodec::PcmS24); 3]), (bitrate, Vec::new())] {
        let mut job = Job::new(spec);
        job.probe(&outline(tracks));
        assert_eq!(job.plan().map_err(|fault| fault.code), Err(FailureCode::OutputTooLarge));
    }
}

#[test]
fn at_constant_quality_an_output_that_is_too_large_fails_after_a_sample() {
    let mut job = Job::new(json!({}));
    job.probe(&outline(Vec::new()));
    // The first 500 segments encode to 9 bytes each, and the others to 150 MiB. The job can fail early only if the
    // segments that it encodes first, to estimate the size, are spread over the whole video.
    let fault = job.encode(|position| segment(if position < 500 { 9 } else { 150 << 20 })).expect_err("73 GiB");
    assert_eq!((fault.code, job.shard_counts()), (FailureCode::OutputTooLarge, vec![1, 63]));
}

#[test]
fn a_sample_is_taken_only_if_needed_and_becomes_part_of_the_output() {
    let bitrate = json!({"video": {"args": {"bitrate": 1_000_000}}});
    for (spec, count, shards) in
        [(json!({}), 100, &[1, 7, 93][..]), (json!({}), 50, &[1, 50]), (bitrate, 100, &[1, 100])]
    {
        let mut job = Job::new(spec);
        job.probe(&Outline { segments: vec![250; count], ..outline(Vec::new()) });
        let plan = job.encode(|position| segment(position as u64)).expect("a plan");
        let Stage::Mux { files, .. } = Stage::of(&plan.body) else { panic!("expected the mux stage") };
        assert!(files.iter().map(|file| file.blob.bytes).eq(0..count as u64), "{files:?}");
        assert_eq!(job.shard_counts(), shards);
        let payload = Payload::decode(&Ffmpeg.payload(&job.spec, &job.stages[1].0.body, 0)).expect("a payload");
        let Operation::Encode { segments, .. } = payload.operation else { panic!("expected an encode operation") };
        assert_eq!(segments[0].position, if shards.len() == 3 { 7 } else { 0 });
    }
}

#[test]
fn a_segment_of_one_frame_pays_for_its_start_and_its_preroll() {
    let seconds = |preroll: u64| {
        let mut job = Job::new(json!({}));
        job.probe(&Outline { segments: vec![1; 250], preroll_frames: 250 * preroll, ..outline(Vec::new()) });
        Ffmpeg.shard_cost_ns(&job.spec, &job.plan().expect("a plan")) as f64 / 1e9
    };
    assert!(seconds(0) > 0.8 && seconds(125) > seconds(0) + 1.0, "{} {}", seconds(0), seconds(125));
}

#[test]
fn padded_segments_do_not_raise_the_price() {
    let [small, large] = [9, 60 << 20].map(|bytes| {
        let mut job = Job::new(json!({}));
        job.probe(&outline(Vec::new()));
        let plan = job.encode(|_| segment(bytes)).expect("a plan");
        Ffmpeg.shard_costs(&job.spec, &plan)
    });
    assert_eq!(small, large);
}

#[test]
fn a_file_that_is_not_a_video_is_rejected() {
    for container in ["mp4", "mkv"] {
        let mut job = Job::new(json!({"container": container}));
        job.probe(&outline(Vec::new()));
        let plan = job.plan().expect("a plan");
        let mut forged = segment(110);
        forged.file.as_mut().expect("a file").blob.digest = job.blobs.keep(&b"not a video".repeat(10));
        assert_eq!(Ffmpeg.check_blobs(&job.spec, &plan.body, 0, &encode(&vec![forged]), &job.blobs), Ok(1 << 4));
    }
}

#[test]
fn a_clip_that_is_not_a_video_is_rejected() {
    for (stated_bytes, failed_check) in [(110, 1 << 4), (111, 1 << 2)] {
        let mut job = Job::new(json!({}));
        let output = BlobRef { digest: job.blobs.keep(&b"not a video".repeat(10)), bytes: stated_bytes };
        let muxed = MuxResult { output, first_pts: 0, last_pts: 0, has_decoding_errors: false };
        let outline = Outline { segments: vec![1], ..outline(Vec::new()) };
        assert_eq!(job.probe_with(&outline, Some(Clip { muxed, video_bytes: 50 })), failed_check);
    }
}

#[test]
fn segments_that_cannot_be_joined_fail_the_job() {
    let code = |segment: &dyn Fn(usize) -> EncodedSegment| {
        let mut job = Job::new(json!({}));
        job.probe(&outline(Vec::new()));
        job.encode(segment).err().map(|fault| fault.code)
    };
    assert_eq!(
        code(&|shard| EncodedSegment { headers_hash: (shard == 7).into(), ..segment(9) }),
        Some(FailureCode::SegmentMismatch)
    );
    assert_eq!(
        code(&|shard| EncodedSegment { frames_lost: (shard == 7).into(), ..segment(9) }),
        Some(FailureCode::InputDamaged)
    );
    assert_eq!(code(&|_| EncodedSegment { file: None, ..segment(9) }), Some(FailureCode::NoFrames));
    assert_eq!(code(&|position| segment(if position == 0 { 64 << 30 } else { 9 })), Some(FailureCode::OutputTooLarge));
}

#[test]
fn invalid_results_are_rejected() {
    let good = outline(Vec::new());
    for bad in [
        Outline { segments: vec![250, 0], ..good.clone() },
        Outline { segments: vec![251; SEGMENTS_MAX], ..good.clone() },
        Outline { preroll_frames: u64::MAX, ..good.clone() },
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

#[test]
fn specs_and_plans_of_release_0_1_are_still_described() {
    let spec = br#"{"input":"blake3:4d006976636a8696d909a630a4081aad4d7c50f81afdee04020bf05086ab6a55",
        "video":{"codec":"libx264","args":{"crf":23,"preset":"medium"},"deinterlace":"off","filters":[],"cell_frames":null},
        "audio":null,"container":"mp4","subtitle":"copy","keep_offset":false,"strict":false}"#;
    let encode_plan = [
        &b"\x02\x01"[..],
        // The digests of the outline and the index.
        &[0; 64],
        b"\x00\x01c\x40\x80\x0f\xb8\x08\x07yuv420p\x80\x0f\xb8\x08\x07yuv420p\xf4\x03\x02\x00\x80\xc8\xaf\xa0\x25",
        b"\x90\xa1\x0f\x01\x80\xc8\xd0\x27\x00\x00\x00\x02\x00\xfa\x01\x00\x01\xfa\x01\x00\x01",
    ];
    let metadata = Ffmpeg.metadata(spec, &[&[2, 0, 64, 0], &encode_plan.concat()]);
    assert_eq!((&metadata["frames"], &metadata["resolution"]), (&json!(500), &json!([1920, 1080])));
}
