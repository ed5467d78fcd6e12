//! Plans each stage from the results of the previous one, and writes the result document.

use super::codec::VideoCodec;
use super::estimates;
use super::options::H264_LEVELS;
use super::outline::{Outline, Role, Track};
use super::rate_control::{self, Buffer, TrialSizes, bitrate_of, bytes_at};
use super::result::{AudioSummary, FfmpegResult, SubtitleSummary};
use super::source_size::SourceSize;
use super::spec::{Spec, Subtitle};
use super::stages::{
    EncodedSegment, FORMAT, MuxResult, OUTPUT_BYTES_MAX, Operation, Payload, ProbeReport, ProbeResult, Segment,
    SegmentFile, Stage, Summary, group,
};
use crate::shard_results::ShardResults;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, FinishedStage, JobProgress, Plan, PlanHints};
use forge_event::{Digest, FailureCode, ShardIndex};
use forge_spec::canonical::parse_checked;
use forge_spec::encoding;
use forge_spec::results::Document;
use forge_spec::results::format::{counted, grouped};

/// Maximum number of video segments that one shard encodes. Each segment adds up to 80 bytes to the shard's result,
/// which is written to the log.
const GROUP_LEN_MAX: u64 = 24;
/// By default, segments share a shard only if that leaves this many shards for each CPU.
const SHARDS_PER_CPU_MIN: u64 = 3;
/// To estimate the size of a very large output, a sample of the video's segments is encoded first. The sample has one
/// segment in this many, but at least [`SAMPLE_LEN_MIN`] segments.
const SAMPLE_STEP: usize = 16;
const SAMPLE_LEN_MIN: usize = 4;
/// How far the video's bitrate may be from the target without a warning, in percent.
const BITRATE_TOLERANCE_PERCENT: u128 = 15;

/// Plans the next stage.
///
/// # Errors
/// If a blob cannot be read, the output would be too large, or the segments cannot be joined.
pub fn plan(past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
    let spec = parse_checked::<Spec>(past.spec);
    let Some(probe) = past.stages.first() else {
        return Ok(Plan {
            shard_count: 1,
            last: false,
            body: Stage::Probe(SourceSize::read(&spec.input, blobs)?).encode(),
        });
    };
    let (report, outline) = outline(probe, blobs)?;
    let summary = summarize(report.probed, &outline, blobs.bytes(&spec.input)?);
    if report.clip.is_some() {
        return Ok(Plan { shard_count: 1, last: true, body: Stage::Finish { summary }.encode() });
    }
    let encoded = encoded_segments(past.stages);
    check_size(&spec, &outline, &encoded)?;
    let all_segments = outline.segments.iter().enumerate().map(|(position, &frame_count)| Segment {
        position,
        frame_count,
        bitrate: None,
    });
    // Find the segments that remain to be encoded. Once there are none, the last stage joins them all.
    let mut segments: Vec<Segment> = all_segments.filter(|segment| !encoded.contains_key(&segment.position)).collect();
    if segments.is_empty() {
        let files = joinable_files(&spec, &encoded.into_values().collect::<Vec<_>>())?;
        return Ok(Plan { shard_count: 1, last: true, body: Stage::Mux { summary, files }.encode() });
    }
    if encoded.is_empty() && needs_sample(&spec, &outline) {
        segments = sample(&segments);
    }
    // One segment per shard spreads the work best. If there are many more segments than CPUs, a shard gets as many as
    // one run of ffmpeg encodes, which saves CPU time. The output is the same either way.
    let spare_len = (segments.len() as u64).checked_div(SHARDS_PER_CPU_MIN * u64::from(hints.cpus)).unwrap_or(1);
    let group_len = hints.shard_cells.unwrap_or(spare_len.min(summary.batch_len(&spec.video))).clamp(1, GROUP_LEN_MAX);
    let shard_count = (segments.len() as u64).div_ceil(group_len);
    // With two passes, an analysis stage comes first, and its trial sizes divide the bitrate among the segments.
    if spec.video.args.two_pass
        && let Some(bitrate) = spec.video.args.bitrate
    {
        let trials = match past.stages.get(1) {
            Some(analysis) => results::<Vec<TrialSizes>>(analysis).concat(),
            // A single segment shares the budget with no other, so it needs no analysis.
            None if segments.len() == 1 => Vec::from([[OUTPUT_BYTES_MAX; 3]]),
            None => {
                let body = Stage::Analyse { summary, segments, group_len: group_len as u32 }.encode();
                return Ok(Plan { shard_count, last: false, body });
            }
        };
        let bitrate_max = Buffer::of(&spec.video.args, &outline).map_or(u32::MAX, |buffer| buffer.rate);
        let segment_bytes_max = outline.segment_us.iter().map(|us| bytes_at(bitrate_max, *us));
        let sizes = rate_control::allocate(
            bytes_at(bitrate, outline.duration_us),
            &Vec::from_iter(trials.into_iter().zip(segment_bytes_max)),
        );
        for segment in &mut segments {
            segment.bitrate = Some(bitrate_of(sizes[segment.position], outline.segment_us[segment.position]));
        }
    }
    Ok(Plan {
        shard_count,
        last: false,
        body: Stage::Encode { summary, segments, group_len: group_len as u32 }.encode(),
    })
}

/// Whether a sample of the video has to be encoded first to estimate the output's size. That is so if the spec has no
/// target bitrate, and the uncompressed output would exceed the size limit.
fn needs_sample(spec: &Spec, outline: &Outline) -> bool {
    let bytes = estimates::uncompressed_bytes(&spec.video, outline).saturating_add(estimates::pcm_bytes(outline));
    spec.video.args.bitrate.is_none() && bytes > OUTPUT_BYTES_MAX
}

/// Chooses an evenly spread sample of the video's segments, by dividing them into equal ranges and taking the middle
/// segment of each range.
fn sample(segments: &[Segment]) -> Vec<Segment> {
    let len = segments.len().div_ceil(SAMPLE_STEP).max(SAMPLE_LEN_MIN).min(segments.len());
    (0..len).map(|run| segments[(2 * run + 1) * segments.len() / (2 * len)]).collect()
}

/// Decodes the results of a stage, in shard order.
fn results<T: serde::Serialize + serde::de::DeserializeOwned>(stage: &FinishedStage<'_>) -> Vec<T> {
    let finished = ShardResults::of(stage);
    finished.parts().map(|part| encoding::decode(part).expect("stored results passed their checks")).collect()
}

fn outline(probe: &FinishedStage<'_>, blobs: &dyn Blobs) -> Result<(ProbeReport, Outline), Fault> {
    let report: ProbeReport = results(probe).remove(0);
    let outline = Outline::read(&report.probed.outline, blobs)?;
    Ok((
        report,
        outline.ok_or_else(|| {
            Fault::new(FailureCode::BlobUnreadable, "the stored description of the source video is invalid")
        })?,
    ))
}

/// Returns the video segments that have been encoded in any stage so far, keyed by their position in the video.
fn encoded_segments(stages: &[FinishedStage<'_>]) -> BTreeMap<usize, EncodedSegment> {
    let mut encoded = BTreeMap::new();
    for stage in stages {
        if let Stage::Encode { segments, .. } = Stage::of(stage.plan) {
            let positions = segments.iter().map(|segment| segment.position);
            encoded.extend(positions.zip(results::<Vec<EncodedSegment>>(stage).concat()));
        }
    }
    encoded
}

/// Condenses the probe's description of the source to what the plans of the later stages need.
fn summarize(probed: ProbeResult, outline: &Outline, source_bytes: u64) -> Summary {
    Summary {
        probed,
        agent_class: outline.agent_class.clone(),
        source_bytes,
        source: outline.source.clone(),
        output: outline.output.clone(),
        frame_count: outline.frame_count(),
        segment_count: outline.segments.len() as u64,
        preroll_frames: outline.preroll_frames,
        duration_us: outline.duration_us,
        packet_count: outline.packet_count,
        track_count: outline.tracks.iter().filter(|track| track.role != Role::Attachment).count() as u64,
        other_bytes_max: estimates::other_bytes_max(outline, source_bytes),
        audio_ns: estimates::audio_ns(outline),
        audio_codecs: outline.audio().map(|(track, _)| track.codec.clone()).collect(),
        subtitle_codecs: outline.subtitles().map(|track| track.codec.clone()).collect(),
    }
}

/// Fails if the video and the uncompressed audio would exceed the limit on the output's size. The video's size is
/// extrapolated from the segments encoded so far or, if there are none, follows from its target bitrate.
fn check_size(spec: &Spec, outline: &Outline, encoded: &BTreeMap<usize, EncodedSegment>) -> Result<(), Fault> {
    let encoded_frames: u128 = encoded.keys().map(|position| u128::from(outline.segments[*position])).sum();
    let encoded_bytes: u128 =
        encoded.values().filter_map(|segment| segment.file).map(|file| u128::from(file.blob.bytes)).sum();
    let target_bytes = bytes_at(spec.video.args.bitrate.unwrap_or(0), outline.duration_us).into();
    let video_bytes =
        (encoded_bytes * u128::from(outline.frame_count())).checked_div(encoded_frames).unwrap_or(target_bytes);
    let bytes = u64::try_from(video_bytes).unwrap_or(u64::MAX).saturating_add(estimates::pcm_bytes(outline));
    if bytes <= OUTPUT_BYTES_MAX {
        return Ok(());
    }
    let detail = format!(
        "the output would be about {} GiB, which exceeds the limit of {} GiB",
        bytes.div_ceil(1 << 30),
        OUTPUT_BYTES_MAX >> 30
    );
    Err(Fault::new(FailureCode::OutputTooLarge, detail))
}

/// Returns the files of the segments, if they can be joined.
fn joinable_files(spec: &Spec, segments: &[EncodedSegment]) -> Result<Vec<SegmentFile>, Fault> {
    let encoded: Vec<&EncodedSegment> = segments.iter().filter(|segment| segment.file.is_some()).collect();
    let Some(first) = encoded.first() else {
        return Err(Fault::new(FailureCode::NoFrames, "input has no decodable frames"));
    };
    if encoded.iter().any(|segment| segment.headers_hash != first.headers_hash) {
        let detail =
            "the encoder wrote different global headers for different segments of the video, so they cannot be joined";
        return Err(Fault::new(FailureCode::SegmentMismatch, detail));
    }
    for problem in damage(segments) {
        spec.tolerance().judge(Fault::new(FailureCode::InputDamaged, problem))?;
    }
    Ok(encoded.iter().filter_map(|segment| segment.file).collect())
}

/// Returns warnings about the frames that were lost or decoded with errors.
fn damage(segments: &[EncodedSegment]) -> Vec<String> {
    let time = |segment: &EncodedSegment| format!("{}.{:03} s", segment.time_ms / 1000, segment.time_ms % 1000);
    let mut warnings = Vec::new();
    let lost: i64 = segments.iter().map(|segment| i64::from(segment.frames_lost)).sum();
    if lost > 0
        && let Some(first) = segments.iter().find(|segment| segment.frames_lost > 0)
    {
        let frames = counted(lost.unsigned_abs(), "undecodable or out-of-order frame");
        warnings.push(format!("dropped {frames} (first at {})", time(first)));
    }
    let mut damaged = segments.iter().filter(|segment| segment.is_damaged);
    if let Some(first) = damaged.next() {
        warnings.push(format!(
            "the video has decoding errors in {} (first near {}); affected frames may be missing or show artifacts",
            counted(1 + damaged.count() as u64, "segment"),
            time(first)
        ));
    }
    warnings
}

/// Returns a warning if the video's bitrate is far from its target, or far above its cap.
fn missed_bitrate(spec: &Spec, outline: &Outline, segment_bytes: &[u64]) -> Option<String> {
    let args = &spec.video.args;
    let target = u128::from(args.bitrate.or(args.maxrate)?);
    let name = if args.bitrate.is_some() { "target" } else { "cap" };
    let bytes: u128 = segment_bytes.iter().copied().map(u128::from).sum();
    let actual = bytes * 8_000_000 / u128::from(outline.duration_us);
    let miss = if args.bitrate.is_some() { actual.abs_diff(target) } else { actual.saturating_sub(target) };
    if miss * 100 <= target * BITRATE_TOLERANCE_PERCENT {
        return None;
    }
    let [actual, target] = [actual, target].map(|rate| grouped((rate / 1000) as u64));
    Some(format!("the video's bitrate is {actual} kbit/s, but the {name} was {target} kbit/s"))
}

/// Returns a warning if a segment's bitrate exceeds the limit of the H.264 `level` in the spec. Only x264 needs this
/// check, because x265 enforces the limit itself.
fn exceeded_level(spec: &Spec, outline: &Outline, segment_bytes: &[u64]) -> Option<String> {
    if spec.video.codec != VideoCodec::X264 {
        return None;
    }
    let args = &spec.video.args;
    let (level, main_kbit_max) = H264_LEVELS.into_iter().find(|(level, _)| args.level() == Some(*level))?;
    // Higher profiles allow more. Source: ITU-T H.264, table A-2.
    let factor = match (args.profile(), outline.output.pix_fmt.as_str()) {
        (Some("baseline" | "main"), _) => 1000,
        (_, "yuv420p" | "yuvj420p") => 1250,
        (_, "yuv420p10le") => 3000,
        _ => 4000,
    };
    let bitrate_max = main_kbit_max * factor;
    // The decoder's buffer absorbs a short peak. At no level does it hold more than three seconds of video.
    let (bytes, duration_us) = segment_bytes
        .iter()
        .copied()
        .zip(outline.segment_us.iter().copied())
        .find(|(bytes, us)| *bytes > bytes_at(bitrate_max as u32, us + 3_000_000))?;
    let actual = grouped(u64::from(bitrate_of(bytes, duration_us)) / 1000);
    let limit = bitrate_max / 1000;
    Some(format!(
        "the video reaches {actual} kbit/s, which exceeds the limit of level {level}, so hardware decoders may stall; \
        use `maxrate={limit}k bufsize={limit}k` or a higher `level`"
    ))
}

/// Returns a warning if a segment ends in the middle of a keyframe interval, as it does after a lost frame.
fn broken_keyframe_interval(spec: &Spec, files: &[SegmentFile]) -> Option<String> {
    let keyint = spec.video.args.keyint()?;
    let (_, all_but_last) = files.split_last()?;
    let uneven = all_but_last.iter().find(|file| !file.frame_count.is_multiple_of(keyint))?;
    Some(format!(
        "a segment has {}, which is not a multiple of `keyint`; for the same keyframe times in several renditions, give \
        them the same `video.cell_frames`",
        counted(uneven.frame_count.into(), "frame")
    ))
}

/// Builds the payload of a shard.
pub fn payload(spec: &[u8], stage: Stage, shard: ShardIndex) -> Payload {
    let operation = match stage {
        Stage::Probe(_) => Operation::Probe,
        Stage::Analyse { summary, segments, group_len } => {
            Operation::Analyse { probed: summary.probed, segments: group(&segments, group_len, shard).into() }
        }
        Stage::Encode { summary, segments, group_len } => Operation::Encode {
            probed: summary.probed,
            segments: group(&segments, group_len, shard).into(),
            bitrate_max: segments.iter().filter_map(|segment| segment.bitrate).max(),
        },
        Stage::Mux { summary, files } => Operation::Mux { probed: summary.probed, files },
        Stage::Finish { .. } => Operation::Finish,
    };
    Payload { format: FORMAT, spec: spec.into(), operation }
}

/// Returns the blobs that the shards of a stage read.
pub fn shard_blobs(spec: &Spec, stage: &Stage) -> Vec<Digest> {
    let source_and_outline =
        |Summary { probed, .. }: &Summary| [probed.remuxed.unwrap_or(spec.input), probed.outline].into_iter();
    let mut blobs: Vec<Digest> = match stage {
        Stage::Probe(_) => Vec::from([spec.input]),
        Stage::Encode { summary, .. } | Stage::Analyse { summary, .. } => {
            source_and_outline(summary).chain([summary.probed.index]).collect()
        }
        Stage::Mux { summary, files } => {
            source_and_outline(summary).chain(files.iter().map(|file| file.blob.digest)).collect()
        }
        Stage::Finish { .. } => Vec::new(),
    };
    blobs.sort_unstable();
    blobs.dedup();
    blobs
}

/// Writes the result document.
///
/// # Errors
/// If a blob cannot be read, or the output cannot be kept.
pub fn document(past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
    let spec = parse_checked::<Spec>(past.spec);
    let [probe, encode @ .., last] = past.stages else { panic!("a job has at least two stages") };
    let (report, outline) = outline(probe, blobs)?;
    let segments: Vec<EncodedSegment> = encoded_segments(encode).into_values().collect();
    let files: Vec<SegmentFile> = segments.iter().filter_map(|segment| segment.file).collect();
    let (muxed, frames, segment_bytes) = match report.clip {
        Some(clip) => (clip.muxed, outline.frame_count() as u32, Vec::from([clip.video_bytes])),
        None => {
            let frames = files.iter().map(|file| file.frame_count).fold(0, u32::saturating_add);
            let sizes = segments.iter().map(|segment| segment.file.map_or(0, |file| file.blob.bytes));
            (results::<MuxResult>(last).remove(0), frames, Vec::from_iter(sizes))
        }
    };
    let mut warnings = [outline.warnings.clone(), damage(&segments)].concat();
    warnings.extend(missed_bitrate(&spec, &outline, &segment_bytes));
    warnings.extend(exceeded_level(&spec, &outline, &segment_bytes));
    warnings.extend(broken_keyframe_interval(&spec, &files));
    if muxed.has_decoding_errors {
        warnings.push("skipped audio or subtitle packets that could not be decoded".into());
    }
    let audio = outline.audio().map(|(track, audio)| AudioSummary {
        track: track.number,
        codec: audio.codec.name().into(),
        channels: audio.channels,
    });
    let subtitle = |track: &Track| {
        let is_converted = track.role == Role::Subtitle { is_converted: true };
        let codec = if is_converted { spec.container.subtitle_codec() } else { track.codec.as_str() };
        SubtitleSummary { track: track.number, codec: codec.into() }
    };
    let result = FfmpegResult {
        output: (muxed.output.digest, muxed.output.bytes).into(),
        container: spec.container.name().into(),
        frames,
        resolution: (outline.output.width, outline.output.height),
        pix_fmt: outline.output.pix_fmt.as_str().into(),
        time_base: (1, outline.timescale),
        first_pts: muxed.first_pts,
        last_pts: muxed.last_pts,
        audio: audio.collect(),
        subtitles: if spec.subtitle == Subtitle::Copy {
            Some(outline.subtitles().map(subtitle).collect())
        } else {
            None
        },
        agent_class: outline.agent_class.clone(),
        warnings,
    };
    Ok(result.encode())
}
