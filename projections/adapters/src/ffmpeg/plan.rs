//! Plans each stage from the results of the previous one, and writes the result document.

use super::codec::{AudioCodec, Container, copy_fits};
use super::defects::Warning;
use super::dimensions::{self, SourceFormat};
use super::estimates::Filtered;
use super::part_file::{VideoHeader, checked_header};
use super::result::{AudioSummary, FfmpegResult, SubtitleSummary};
use super::segment_table::SegmentTable;
use super::segments;
use super::source_index::SourceIndex;
use super::source_size::SourceSize;
use super::spec::Spec;
use super::stages::{
    AudioResult, AudioTrack, BlobRef, ExpectedOutput, FORMAT, Payload, ProbeOptions, ProbeResult, SegmentsTask,
    SourceSummary, Stage, SubtitlesTask, Task, VideoResult, with_cues,
};
use super::subtitles::{ExpectedSubtitles, SubtitleHeader, SubtitleTrack};
use crate::canonical::parse_checked;
use crate::encoding;
use crate::results::Document;
use crate::results::format::counted;
use crate::shard_results::ShardResults;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault, FinishedStage, JobProgress, Plan, PlanHints, ShardCosts};

/// Estimates the cost of each shard of the encode stage: audio tracks, subtitle tracks, then groups of segments.
pub fn encode_costs(tracks: usize, track_ns: u64, segments: &SegmentTable, frame_ns: u64) -> ShardCosts {
    let groups = segments.group_frames.iter().map(|frames| u64::from(*frames).saturating_mul(frame_ns));
    core::iter::repeat_n(track_ns, tracks).chain(groups).collect()
}

/// Plans the next stage.
pub fn plan(past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
    let spec = parse_checked::<Spec>(past.spec);
    let (body, shard_count, last) = match past.stages {
        [] => (Stage::Probe(SourceSize::read(&spec.input, blobs)?), 1, false),
        [probe] => {
            let (body, count) = plan_encode(&spec, probe, hints, blobs)?;
            (body, count, false)
        }
        [_, parts] => (plan_mux(&spec, parts, blobs)?, 1, false),
        [_, _, mux, ..] => (plan_check(&spec, mux, blobs)?, 1, true),
    };
    Ok(Plan { shard_count, body: body.encode(), last })
}

/// Decodes the results of shards `from..to`.
fn results<T: serde::Serialize + serde::de::DeserializeOwned>(
    finished: &ShardResults,
    from: usize,
    to: usize,
) -> Vec<T> {
    let parts = finished.parts().skip(from).take(to - from);
    parts.map(|part| encoding::decode(part).expect("stored results passed their checks")).collect()
}

fn check_subtitle_codecs(tracks: &[SubtitleTrack], container: Container) -> Result<(), Fault> {
    let Some(track) = tracks.iter().position(|track| track.output_codec(container).is_none()) else { return Ok(()) };
    let detail = format!(
        "subtitle track {track} is `{}`, but only text subtitles can be copied; \
         set `subtitle` to `drop`, or remove the track from the input",
        tracks[track].codec
    );
    Err(Fault::new("unsupported-codec", detail))
}

fn plan_encode(
    spec: &Spec,
    probe: &FinishedStage<'_>,
    hints: PlanHints,
    blobs: &dyn Blobs,
) -> Result<(Stage, u64), Fault> {
    let probed: ProbeResult = results(&ShardResults::of(probe), 0, 1).remove(0);
    let subtitle_tracks = probed.subtitle_tracks;
    check_subtitle_codecs(&subtitle_tracks, spec.container)?;
    let index = SourceIndex::read(&probed.index, blobs)?;
    let source = SourceFormat { width: index.width, height: index.height, pix_fmt: &index.pix_fmt };
    dimensions::check_source(&spec.video(), source)?;
    let mut audio_tracks = Vec::new();
    for audio in spec.output_tracks(&index) {
        let Some(stream) = index.audio_tracks.get(usize::from(audio.track)) else {
            let detail = format!(
                "audio track {} does not exist; the input has {}",
                audio.track,
                counted(index.audio_tracks.len() as u64, "audio track")
            );
            return Err(Fault::new("no-such-track", detail));
        };
        if audio.codec == AudioCodec::Copy && !copy_fits(&stream.codec, spec.container) {
            let detail = format!(
                "audio track {} is `{}`, which cannot be copied into `{}`; re-encode it",
                audio.track,
                stream.codec,
                spec.container.name()
            );
            return Err(Fault::new("unsupported-codec", detail));
        }
        let pcm = matches!(audio.codec, AudioCodec::PcmS16 | AudioCodec::PcmS24);
        let pcm = pcm || audio.codec == AudioCodec::Copy && stream.codec.starts_with("pcm_");
        let as_mov = spec.container == Container::Mov || pcm;
        audio_tracks.push(AudioTrack { stream: stream.stream, audio, as_mov });
    }
    let segments = segments::segments(&index, spec.cell_frames());
    let frame_cost = u64::from(index.width) * u64::from(index.height) * spec.codec().pixel_cost_ns();
    let segments_per_shard = segments::segments_per_shard(&segments, frame_cost, hints.shard_cells, hints.slots);
    let segments = SegmentTable::store(&segments, segments_per_shard, blobs)?;
    let shards = (audio_tracks.len() + subtitle_tracks.len() + segments.group_frames.len()) as u64;
    let summary = SourceSummary::of(&index);
    let stage = Stage::Encode {
        index: probed.index,
        agent_class: index.agent_class,
        audio_tracks,
        subtitle_tracks,
        segments,
        summary,
        source_bytes: blobs.bytes(&spec.input)?,
    };
    Ok((stage, shards))
}

fn plan_mux(spec: &Spec, parts: &FinishedStage<'_>, blobs: &dyn Blobs) -> Result<Stage, Fault> {
    let Stage::Encode { index, agent_class, audio_tracks, subtitle_tracks, summary, .. } = Stage::of(parts.plan) else {
        panic!("the second stage is the encode stage")
    };
    let finished = ShardResults::of(parts);
    let front = audio_tracks.len() + subtitle_tracks.len();
    let audio_parts: Vec<AudioResult> = results(&finished, 0, audio_tracks.len());
    let subtitle_parts = results(&finished, audio_tracks.len(), front);
    let video: Vec<VideoResult> = results(&finished, front, finished.len());
    let mut first: Option<VideoHeader> = None;
    for video in &video {
        let (header, _): (VideoHeader, u64) = checked_header(&video.part, blobs)?;
        let of = |header: &VideoHeader| (header.entry.clone(), header.width, header.height);
        if first.as_ref().is_some_and(|first| of(first) != of(&header)) {
            return Err(Fault::new("segment-mismatch", "segments were encoded with different codec parameters"));
        }
        first.get_or_insert(header);
    }
    let video_parts = video.iter().map(|result| result.part).collect();
    let frame_bytes = Filtered::of(&spec.video(), &summary).frame_bytes;
    Ok(Stage::Mux { index, agent_class, video_parts, audio_parts, subtitle_parts, frame_bytes })
}

fn plan_check(spec: &Spec, mux: &FinishedStage<'_>, blobs: &dyn Blobs) -> Result<Stage, Fault> {
    let Stage::Mux { index: index_blob, video_parts, audio_parts, subtitle_parts, frame_bytes, .. } =
        Stage::of(mux.plan)
    else {
        panic!("the third stage is the mux stage")
    };
    let index = SourceIndex::read(&index_blob, blobs)?;
    let output: BlobRef = results(&ShardResults::of(mux), 0, 1).remove(0);
    let (num, den) = (u64::from(index.time_base.0), u64::from(index.time_base.1));
    let mkv = spec.container == Container::Mkv;
    let timescale = if mkv { 1000 } else { index.time_base.1 };
    let milliseconds = |ticks: u64| ((u128::from(ticks * num) * 1000 + u128::from(den / 2)) / u128::from(den)) as u64;
    let scaled = |ticks: &u64| if mkv { milliseconds(*ticks) } else { ticks * num };
    let pts: Vec<u8> = index.pts().iter().map(scaled).flat_map(u64::to_le_bytes).collect();
    let frames_digest = if spec.video().lossless() { Some(frames_digest(&video_parts, blobs)?) } else { None };
    // Matroska has no edit lists, so priming samples may be decoded too. Skip the sample count where that can happen.
    let compared = |(found, audio): (&AudioResult, super::codec::Audio)| {
        ((!mkv || audio.codec.lossless() && found.md5.is_some()).then_some(found.sample_count), found.md5)
    };
    let audio = audio_parts.iter().zip(spec.output_tracks(&index)).map(compared).collect();
    let expected_cues = |part| {
        let (header, _): (SubtitleHeader, u64) = checked_header(&part, blobs)?;
        Ok(ExpectedSubtitles::of(&header.cues))
    };
    let expected = ExpectedOutput {
        frame_count: index.frame_count(),
        timescale,
        pts_digest: Digest::of(&pts),
        frames_digest,
        audio,
        subtitles: with_cues(&subtitle_parts).map(expected_cues).collect::<Result<_, Fault>>()?,
    };
    Ok(Stage::Check { output, expected, frame_bytes })
}

fn frames_digest(video_parts: &[BlobRef], blobs: &dyn Blobs) -> Result<Digest, Fault> {
    let mut all = Vec::new();
    for part in video_parts {
        let (header, _): (VideoHeader, u64) = checked_header(part, blobs)?;
        all.extend(header.segments.iter().flat_map(|c| c.frame_md5s.iter().flatten()));
    }
    Ok(Digest::of(&all))
}

/// Builds the payload of a shard.
pub fn payload(spec: &Spec, stage: Stage, shard: ShardIndex) -> Payload {
    let (input, container) = (spec.input, spec.container);
    let (agent_class, task) = match stage {
        Stage::Probe(_) => {
            let options = ProbeOptions {
                pins_class: spec.depends_on_encoder(),
                lists_subtitles: spec.copies_subtitles(),
                audio_tracks: spec.named_tracks().map(|tracks| tracks.iter().map(|audio| audio.track).collect()),
                keep_offset: spec.keep_offset,
                strict: spec.strict,
            };
            (String::new(), Task::Probe { input, options })
        }
        Stage::Encode { index, agent_class, audio_tracks, subtitle_tracks, segments, .. } => {
            let task = match part_kind(shard, audio_tracks.len(), subtitle_tracks.len()) {
                PartKind::Audio(track) => Task::Audio { input, index, track: audio_tracks[track] },
                PartKind::Subtitles(position) => {
                    let (track, source_track) = (position as u32, subtitle_tracks[position].clone());
                    Task::Subtitles(SubtitlesTask { input, index, track, source_track, container })
                }
                PartKind::Video(position) => {
                    let (first, segments) = (segments.first_frame(position), segments.rows(position));
                    Task::Segments(SegmentsTask { input, index, video: spec.video(), container, first, segments })
                }
            };
            (agent_class, task)
        }
        Stage::Mux { index, agent_class, video_parts, audio_parts, subtitle_parts, .. } => {
            let audio_parts = audio_parts.iter().map(|s| s.part).collect();
            // Only Matroska is muxed by ffmpeg. We write MP4 and MOV ourselves, so any agent can mux them.
            let agent_class = if container == Container::Mkv { agent_class } else { String::new() };
            let subtitle_parts = with_cues(&subtitle_parts).collect();
            (agent_class, Task::Mux { index, parts: [video_parts, audio_parts, subtitle_parts], container })
        }
        Stage::Check { output, expected, .. } => (String::new(), Task::Check { output, expected }),
    };
    Payload { format: FORMAT, agent_class, task }
}

/// What an encode shard works on: the index of a track or of a group of segments.
pub enum PartKind {
    Audio(usize),
    Subtitles(usize),
    Video(usize),
}

pub fn part_kind(shard: ShardIndex, audio_parts: usize, subtitles: usize) -> PartKind {
    match shard as usize {
        shard if shard < audio_parts => PartKind::Audio(shard),
        shard if shard < audio_parts + subtitles => PartKind::Subtitles(shard - audio_parts),
        shard => PartKind::Video(shard - audio_parts - subtitles),
    }
}

/// Returns the blobs that the shards of a stage read.
pub fn shard_blobs(spec: &Spec, stage: &Stage) -> Vec<Digest> {
    let mut blobs = match stage {
        Stage::Probe(_) => Vec::from([spec.input]),
        Stage::Encode { index, segments, .. } => Vec::from([spec.input, index.digest, segments.blob]),
        Stage::Mux { index, video_parts, audio_parts, subtitle_parts, .. } => {
            let audio_parts = audio_parts.iter().map(|result| result.part);
            let parts = video_parts.iter().copied().chain(audio_parts).chain(with_cues(subtitle_parts));
            parts.map(|part| part.digest).chain([index.digest]).collect()
        }
        Stage::Check { output, .. } => Vec::from([output.digest]),
    };
    blobs.sort_unstable();
    blobs.dedup();
    blobs
}

/// Writes the result document.
pub fn document(past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
    let spec = parse_checked::<Spec>(past.spec);
    let [_, parts, mux, check] = past.stages else { panic!("a job has four stages") };
    let Stage::Mux { index: index_blob, audio_parts, subtitle_parts, .. } = Stage::of(mux.plan) else {
        panic!("the third stage muxes")
    };
    let Stage::Check { output, .. } = Stage::of(check.plan) else { panic!("the fourth stage checks") };
    let index = SourceIndex::read(&index_blob, blobs)?;
    let audio = spec.output_tracks(&index).into_iter().zip(&audio_parts).map(|(audio, result)| AudioSummary {
        track: audio.track,
        codec: audio.codec.name().into(),
        samples: result.sample_count,
    });
    let Stage::Encode { subtitle_tracks, .. } = Stage::of(parts.plan) else {
        panic!("the second stage is the encode stage")
    };
    let subtitles = (0..).zip(&subtitle_tracks).zip(&subtitle_parts).map(|((track, source), encoded)| {
        let codec = source.output_codec(spec.container).expect("planning rejects other codecs");
        SubtitleSummary { track, codec: codec.into(), cues: encoded.cue_count }
    });
    let result = FfmpegResult {
        output: (output.digest, output.bytes).into(),
        container: spec.container.name().into(),
        frames: index.frame_count(),
        time_base: index.time_base,
        first_pts: index.first_pts,
        last_pts: index.first_pts + index.pts_deltas.iter().sum::<u64>(),
        audio: audio.collect(),
        subtitles: spec.copies_subtitles().then(|| subtitles.collect()),
        agent_class: (!spec.lossless()).then(|| index.agent_class.clone()),
        warnings: index.warnings.iter().map(Warning::message).collect(),
    };
    Ok(result.encode())
}
