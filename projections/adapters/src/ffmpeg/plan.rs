//! Plans each stage from the results of the one before, and writes the result document.

use super::cells;
use super::codec::{AudioCodec, Container, copy_fits};
use super::dimensions::{self, SourceFormat};
use super::parts::{VideoHeader, checked_header};
use super::source_index::SourceIndex;
use super::source_info::Warning;
use super::spec::Spec;
use super::stages::{
    AudioResult, AudioTrack, BlobRef, CellsTask, ExpectedOutput, ExpectedWithSubtitles, PAYLOAD_FORMAT, Payload,
    PlanBody, ProbeOptions, SourceSummary, Stage, SubtitlePlan, SubtitlesTask, Task, VideoResult,
};
use super::subtitles::{ExpectedSubtitles, SubtitleHeader, SubtitleResult, SubtitleTrack};
use super::verify;
use crate::canonical::parse_checked;
use crate::encoding;
use crate::json;
use crate::shard_results::ShardResults;
use crate::warnings::write_warnings;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault, FinishedStage, JobProgress, Plan, PlanHints};
use forge_projections::price::ShardCosts;

/// Estimated time of a frame where its size is not known. Units: nanoseconds.
const FRAME_COST_NS: u64 = 20_000_000;

/// Estimated time of a video shard. Units: nanoseconds.
pub fn parts_cost_ns(cells: &[u32], cells_per_shard: u32) -> u64 {
    cells.iter().take(cells_per_shard as usize).map(|frames| u64::from(*frames) * FRAME_COST_NS).sum()
}

/// Estimated time of an audio or subtitle shard. Units: nanoseconds.
const TRACK_COST_NS: u64 = 1_000_000_000;

/// Cost of each shard of the second stage: audio and subtitle tracks, then groups of cells.
pub fn parts_costs(tracks: usize, cells: &[u32], cells_per_shard: u32, frame_ns: u64) -> ShardCosts {
    let frames = |cells: &[u32]| cells.iter().map(|frames| u64::from(*frames)).sum::<u64>();
    let groups = cells.chunks(cells_per_shard.max(1) as usize).map(|cells| frames(cells).saturating_mul(frame_ns));
    core::iter::repeat_n(TRACK_COST_NS, tracks).chain(groups).collect()
}

/// Plans the next stage.
pub fn plan(past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
    let spec = parse_checked::<Spec>(past.spec);
    let (body, shard_count, last) = match past.stages {
        [] => (PlanBody { stage: Stage::Probe, subtitles: SubtitlePlan::None }, 1, false),
        [probe] => {
            let (body, count) = plan_parts(&spec, probe, hints, blobs)?;
            (body, count, false)
        }
        [_, parts] => (plan_mux(parts, blobs)?, 1, false),
        [_, _, mux, ..] => (plan_check(&spec, mux, blobs)?, 1, true),
    };
    let body = body.encode();
    if body.len() > INLINE_BYTES_MAX {
        return Err(Fault::new("too-many-cells", "the list of the parts is too long: set `cell_frames` higher"));
    }
    Ok(Plan { shard_count, segments: 1, body, last })
}

/// Decodes the results of shards `from..to`.
fn results<T: serde::Serialize + serde::de::DeserializeOwned>(
    gathered: &ShardResults,
    from: usize,
    to: usize,
) -> Vec<T> {
    let parts = gathered.parts().skip(from).take(to - from);
    parts.map(|part| encoding::decode(part).expect("stored results passed their checks")).collect()
}

/// Subtitle tracks to copy. Fails if the container does not support one of them.
fn plan_subtitles(spec: &Spec, subtitles: Vec<SubtitleTrack>) -> Result<SubtitlePlan, Fault> {
    if !spec.copies_subtitles() {
        return Ok(SubtitlePlan::None);
    }
    if let Some((track, track_info)) =
        (0..).zip(&subtitles).find(|(_, track_info)| track_info.output_codec(spec.container).is_none())
    {
        let (container, codec): (_, &str) = (spec.container.word(), &track_info.codec);
        let detail = format!(
            "`{container}` does not take `{codec}`, which subtitle track {track} is: only text is copied; \
             set `subtitle` to \"drop\", or leave this track out of the input"
        );
        return Err(Fault::new("container-refuses-codec", detail));
    }
    Ok(SubtitlePlan::Tracks(subtitles))
}

fn plan_parts(
    spec: &Spec,
    probe: &FinishedStage<'_>,
    hints: PlanHints,
    blobs: &dyn Blobs,
) -> Result<(PlanBody, u64), Fault> {
    let gathered = ShardResults::of(probe);
    let result = gathered.parts().next().expect("the probe has one shard");
    let (probed, subtitles) = verify::decode_probe_result(spec, result).expect("stored results passed their checks");
    let subtitles = plan_subtitles(spec, subtitles)?;
    let index = SourceIndex::read(&probed.index, blobs)?;
    let source = SourceFormat { width: index.width, height: index.height, pix_fmt: &index.pix_fmt };
    dimensions::check_source(&spec.video(), source)?;
    let mut audio_tracks = Vec::new();
    for audio in spec.output_tracks(&index) {
        let Some(stream) = index.audio_tracks.get(usize::from(audio.track)) else {
            let detail = format!("there is no audio track {}: the input has {}", audio.track, index.audio_tracks.len());
            return Err(Fault::new("no-such-track", detail));
        };
        if audio.codec == AudioCodec::Copy && !copy_fits(&stream.codec, spec.container) {
            let detail =
                format!("`{}` does not take `{}`, which track {} is", spec.container.word(), stream.codec, audio.track);
            return Err(Fault::new("container-refuses-codec", detail));
        }
        let pcm = matches!(audio.codec, AudioCodec::PcmS16 | AudioCodec::PcmS24);
        let pcm = pcm || audio.codec == AudioCodec::Copy && stream.codec.starts_with("pcm_");
        let as_mov = spec.container == Container::Mov || pcm;
        audio_tracks.push(AudioTrack { stream: stream.stream, audio, as_mov });
    }
    let cells = cells::cells(&index, spec.cell_frames());
    if cells.len() > cells::CELLS_MAX {
        let detail = format!("{} cells; at most {}: set `cell_frames` higher", cells.len(), cells::CELLS_MAX);
        return Err(Fault::new("too-many-cells", detail));
    }
    let frame_cost = u64::from(index.width) * u64::from(index.height) * spec.codec().pixel_cost_ns();
    let cells_per_shard = cells::cells_per_shard(&cells, frame_cost, hints.shard_cells, hints.slots);
    let shards = (audio_tracks.len() + subtitles.tracks().len()) as u64
        + (cells.len() as u64).div_ceil(u64::from(cells_per_shard));
    let summary = SourceSummary::of(&index);
    let stage = Stage::Parts {
        index: probed.index,
        agent_class: index.agent_class,
        audio_tracks,
        cells,
        cells_per_shard,
        summary,
    };
    Ok((PlanBody { stage, subtitles }, shards))
}

fn plan_mux(parts: &FinishedStage<'_>, blobs: &dyn Blobs) -> Result<PlanBody, Fault> {
    let PlanBody { stage: Stage::Parts { index, agent_class, audio_tracks, .. }, subtitles } = PlanBody::of(parts.plan)
    else {
        panic!("the second stage encodes parts")
    };
    let gathered = ShardResults::of(parts);
    let front = audio_tracks.len() + subtitles.tracks().len();
    let audio_parts: Vec<AudioResult> = results(&gathered, 0, audio_tracks.len());
    let subtitles = match subtitles {
        SubtitlePlan::Tracks(_) => SubtitlePlan::Parts(results(&gathered, audio_tracks.len(), front)),
        _ => SubtitlePlan::None,
    };
    let video: Vec<VideoResult> = results(&gathered, front, gathered.len());
    let mut first: Option<VideoHeader> = None;
    for video in &video {
        let (header, _): (VideoHeader, u64) = checked_header(&video.part, blobs)?;
        let of = |header: &VideoHeader| (header.entry.clone(), header.width, header.height);
        if first.as_ref().is_some_and(|first| of(first) != of(&header)) {
            return Err(Fault::new("cells-differ", "encoders of different cells do not agree on the stream's header"));
        }
        first.get_or_insert(header);
    }
    Ok(PlanBody {
        stage: Stage::Mux { index, agent_class, video_parts: video.iter().map(|p| p.part).collect(), audio_parts },
        subtitles,
    })
}

fn plan_check(spec: &Spec, mux: &FinishedStage<'_>, blobs: &dyn Blobs) -> Result<PlanBody, Fault> {
    let PlanBody { stage: Stage::Mux { index: index_blob, video_parts, audio_parts, .. }, subtitles } =
        PlanBody::of(mux.plan)
    else {
        panic!("the third stage muxes")
    };
    let index = SourceIndex::read(&index_blob, blobs)?;
    let output: BlobRef = results(&ShardResults::of(mux), 0, 1).remove(0);
    let (num, den) = (u64::from(index.time_base.0), u64::from(index.time_base.1));
    let mkv = spec.container == Container::Mkv;
    let timescale = if mkv { 1000 } else { index.time_base.1 };
    let scaled = |ticks: &u64| if mkv { (ticks * num * 1000 + den / 2) / den } else { ticks * num };
    let pts: Vec<u8> = index.pts().iter().map(scaled).flat_map(u64::to_le_bytes).collect();
    let frames_digest = if spec.video().lossless() { Some(frames_digest(&video_parts, blobs)?) } else { None };
    // Matroska has no edit lists, so priming samples may become audible. Their number is then not compared.
    let compared = |(found, audio): (&AudioResult, super::codec::Audio)| {
        ((!mkv || audio.codec.lossless() && found.md5.is_some()).then_some(found.sample_count), found.md5)
    };
    let audio = audio_parts.iter().zip(spec.output_tracks(&index)).map(compared).collect();
    let expected = ExpectedOutput {
        frame_count: index.frame_count(),
        timescale,
        pts_digest: Digest::of(&pts),
        frames_digest,
        audio,
    };
    let expected_cues = |subtitle: &SubtitleResult| {
        let (header, _): (SubtitleHeader, u64) = checked_header(&subtitle.part, blobs)?;
        Ok(ExpectedSubtitles::of(&header.cues))
    };
    let subtitles = match &subtitles {
        SubtitlePlan::Parts(_) => {
            SubtitlePlan::Expected(subtitles.non_empty_parts().map(expected_cues).collect::<Result<_, Fault>>()?)
        }
        _ => SubtitlePlan::None,
    };
    Ok(PlanBody { stage: Stage::Check { output, expected }, subtitles })
}

fn frames_digest(video_parts: &[BlobRef], blobs: &dyn Blobs) -> Result<Digest, Fault> {
    let mut all = Vec::new();
    for part in video_parts {
        let (header, _): (VideoHeader, u64) = checked_header(part, blobs)?;
        all.extend(header.cells.iter().flat_map(|c| c.frame_md5s.iter().flatten()));
    }
    Ok(Digest::of(&all))
}

/// Builds the payload of a shard.
pub fn payload(spec: &Spec, PlanBody { stage, subtitles }: PlanBody, shard: ShardIndex) -> Payload {
    let (input, container) = (spec.input, spec.container);
    let (agent_class, task) = match stage {
        Stage::Probe => {
            let options = ProbeOptions {
                names_class: spec.depends_on_encoder(),
                lists_subtitles: spec.copies_subtitles(),
                audio_tracks: spec.named_tracks().map(|tracks| tracks.iter().map(|audio| audio.track).collect()),
                keep_offset: spec.keep_offset,
                strict: spec.strict,
            };
            (String::new(), Task::Probe { input, options })
        }
        Stage::Parts { index, agent_class, audio_tracks, cells, cells_per_shard, .. } => {
            let task = match part_kind(shard, audio_tracks.len(), subtitles.tracks().len()) {
                PartKind::Audio(track) => Task::Audio { input, index, track: audio_tracks[track] },
                PartKind::Subtitles(place) => {
                    let (track, track_info) = (place as u32, subtitles.tracks()[place].clone());
                    Task::Subtitles(SubtitlesTask { input, index, track, track_info, container })
                }
                PartKind::Video(position) => {
                    let (from, to) = cell_range(position, cells.len(), cells_per_shard);
                    let (first, cells) = (cells[..from].iter().sum(), cells[from..to].to_vec());
                    Task::Cells(CellsTask { input, index, video: spec.video(), container, first, cells })
                }
            };
            (agent_class, task)
        }
        Stage::Mux { index, agent_class, video_parts, audio_parts } => {
            let audio_parts = audio_parts.iter().map(|s| s.part).collect();
            // Only the mkv muxer is ffmpeg's own; mp4 and mov files do not depend on its build.
            let agent_class = if container == Container::Mkv { agent_class } else { String::new() };
            let subtitle_parts = subtitles.non_empty_parts().map(|subtitle| subtitle.part).collect();
            (agent_class, Task::Mux { index, parts: [video_parts, audio_parts, subtitle_parts], container })
        }
        Stage::Check { output, expected } => match subtitles {
            SubtitlePlan::Expected(subtitles) => (
                String::new(),
                Task::CheckWithSubtitles { output, expected: ExpectedWithSubtitles { output: expected, subtitles } },
            ),
            _ => (String::new(), Task::Check { output, expected }),
        },
    };
    Payload { format: PAYLOAD_FORMAT, agent_class, task }
}

/// What a shard of the second stage encodes, with the index of the track or of the group of cells.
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

/// Range of cells in a group: first, end.
pub fn cell_range(position: usize, cells: usize, cells_per_shard: u32) -> (usize, usize) {
    let from = position * cells_per_shard as usize;
    assert!(from < cells, "a shard of the plan");
    (from, cells.min(from + cells_per_shard as usize))
}

/// Blobs that a shard reads.
pub fn shard_blobs(spec: &Spec, PlanBody { stage, subtitles }: &PlanBody) -> Vec<Digest> {
    let mut blobs = match stage {
        Stage::Probe => Vec::from([spec.input]),
        Stage::Parts { index, .. } => Vec::from([spec.input, index.digest]),
        Stage::Mux { index, video_parts, audio_parts, .. } => {
            let audio_parts = audio_parts.iter().map(|s| &s.part);
            let parts = video_parts
                .iter()
                .chain(audio_parts)
                .chain(subtitles.non_empty_parts().map(|t| &t.part))
                .map(|b| b.digest);
            parts.chain([index.digest]).collect()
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
    let Stage::Mux { index: index_blob, audio_parts, .. } = Stage::of(mux.plan) else {
        panic!("the third stage muxes")
    };
    let Stage::Check { output, .. } = Stage::of(check.plan) else { panic!("the fourth stage checks") };
    let index = SourceIndex::read(&index_blob, blobs)?;
    let mut out = String::from(r#"{"kind":"ffmpeg","format":1,"output":"#);
    json::write(&mut out, format_args!(r#"{{"digest":"{}","bytes":{}}}"#, output.digest, output.bytes));
    let (num, den) = index.time_base;
    let last = index.first_pts + index.pts_deltas.iter().sum::<u64>();
    json::write(&mut out, format_args!(r#","container":"{}","frames":{}"#, spec.container.word(), index.frame_count()));
    json::write(
        &mut out,
        format_args!(r#","time_base":[{num},{den}],"first_pts":{},"last_pts":{last}"#, index.first_pts),
    );
    out.push_str(",\"audio\":");
    let audio_tracks: Vec<_> = spec.output_tracks(&index).into_iter().zip(&audio_parts).collect();
    json::list(&mut out, &audio_tracks, |out, (audio, result)| {
        let (track, codec, samples) = (audio.track, audio.codec.word(), result.sample_count);
        json::write(out, format_args!(r#"{{"track":{track},"codec":"{codec}","samples":{samples}}}"#));
    });
    if spec.copies_subtitles() {
        let (planned, encoded) = (PlanBody::of(parts.plan).subtitles, PlanBody::of(mux.plan).subtitles);
        out.push_str(",\"subtitles\":");
        let subtitles: Vec<_> = (0..).zip(planned.tracks()).zip(encoded.parts()).collect();
        json::list(
            &mut out,
            &subtitles,
            |out, ((track, source), encoded): ((u32, &SubtitleTrack), &SubtitleResult)| {
                let codec = source.output_codec(spec.container).expect("the plan refused other codecs");
                let cues = encoded.cue_count;
                json::write(out, format_args!(r#"{{"track":{track},"codec":"{codec}","cues":{cues}}}"#));
            },
        );
    }
    if spec.lossless() {
        out.push_str(",\"agent_class\":null");
    } else {
        json::write(&mut out, format_args!(",\"agent_class\":\"{}\"", index.agent_class));
    }
    let warnings: Vec<String> = index.info.warnings.iter().map(Warning::sentence).collect();
    write_warnings(&mut out, &warnings);
    out.push('}');
    Ok(out.into_bytes())
}
