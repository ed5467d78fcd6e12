//! `ffmpeg`: transcodes a video in parallel. The output has the same time stamps, and with a lossless codec the same
//! pixels, as a single ffmpeg run over the whole file.
//!
//! A *cell* is a run of consecutive frames that is encoded on its own; a shard encodes one or more cells. A job has
//! four stages: probe (one agent decodes the source once), parts (agents encode cells and audio tracks), mux (one
//! agent joins the parts), check (one agent decodes the output). The hub runs no codec; agents call the `ffmpeg`
//! installed on their machine.

mod cells;
pub mod codec;
mod dimensions;
pub(crate) mod fields;
pub mod mp4_layout;
pub mod mp4_reader;
mod mp4_writer;
pub mod parts;
mod plan;
pub mod source_index;
pub mod source_info;
pub mod spec;
pub mod stages;
pub mod subtitles;
pub mod tags;
mod verify;

use crate::canonical::{canonical, parse_checked};
use crate::faults::Faults;
use crate::json;
use crate::shard_results::ShardResults;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{
    self, Accumulator, Adapter, Blobs, CheckedSpec, Fault, JobProgress, Metadata, Plan, PlanHints, SpecFault,
};
use forge_projections::price::ShardCosts;
use serde_json::Value;
use spec::Spec;
use stages::{PlanBody, Stage, SubtitlePlan};

/// Failure codes caused by the input or the spec, so that trying another agent is pointless. Each has an explanation
/// for the user.
const PERMANENT: [(&str, &str); 24] = [
    (
        "audio-unreadable",
        "ffmpeg cannot decode an audio track, or encode it as asked; use another codec, or leave it out with codec drop",
    ),
    (
        "cells-differ",
        "the encoder begins cells with different stream headers; set `cell_frames` so high that there is one cell, or use another codec",
    ),
    (
        "cues-overlap",
        "cues of a subtitle track overlap, which mp4 and mov cannot hold; use mkv, or set `subtitle` to drop",
    ),
    (
        "encode-failed",
        "the encoder or a filter does not take these pictures with these options; compare sides, pixel format and options in `video` with what the codec allows",
    ),
    (
        "format-not-taken",
        "the input is of a container that is not read here; convert it to mp4, mov, mkv, ts, avi, flv, ogg, nut, mxf or ivf",
    ),
    ("input-damaged", "pictures of the input cannot be decoded; upload an undamaged copy, or leave out `strict`"),
    ("input-is-a-playlist", "the input names other files, which are not read; upload the video itself"),
    (
        "input-not-taken",
        "the input has streams, formats or times beyond what is handled; remux it with ffmpeg, with fewer streams",
    ),
    ("input-too-large", "the input passes 64 GiB; cut it into several files"),
    ("input-truncated", "the input ends before its last picture; upload it whole, or leave out `strict`"),
    ("input-unreadable", "ffmpeg cannot read the input; look at it with ffprobe, and upload a video"),
    (
        "negative-pts",
        "something of the input is shown before time 0; leave out `keep_offset`, or shift its times with ffmpeg",
    ),
    ("no-frames", "no picture of the input can be shown; upload a video"),
    ("no-samples", "an audio track is empty; leave it out with codec drop"),
    ("no-video", "no stream of the input is a video; upload a video"),
    (
        "output-differs",
        "the output does not decode to what went into it, so the encoder is not true to this input and these options; use another codec or pixel format",
    ),
    ("output-too-large", "the output passes 2 GiB; ask for smaller pictures or less quality, or cut the input"),
    ("part-unreadable", "parts of the output do not fit together; use another codec or container"),
    ("pictures-differ", "the input decodes differently from run to run; repair it with ffmpeg, and upload it anew"),
    ("resolution-changes", "pictures of different sizes are in one stream; cut the input where they change"),
    ("subtitle-unreadable", "a subtitle track cannot be read; set `subtitle` to drop, or repair the track"),
    ("time-out-of-range", "a time of the input is out of the range that is handled; rewrite its times with ffmpeg"),
    (
        "times-not-ascending",
        "the clock of the input jumps or stands still; rewrite its times with ffmpeg, or leave out `strict`",
    ),
    ("too-many-frames", "the input has more pictures than are taken; cut it into several files"),
];

/// The workload family `ffmpeg`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ffmpeg;

impl Adapter for Ffmpeg {
    fn kind(&self) -> &'static str {
        "ffmpeg"
    }

    fn version(&self) -> u16 {
        1
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let read = Spec::read(spec, &mut faults);
        faults.check_shard_cells(shard_cells);
        if let Some(read) = &read {
            dimensions::check_spec(&read.video(), &mut faults);
        }
        let read = faults.finish(read)?;
        Ok(CheckedSpec { spec: canonical(&read), inputs: Vec::from([read.input]) })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        verify::check_input(&parse_checked::<Spec>(spec).input, blobs)
    }

    fn plan(&self, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        plan::plan(past, hints, blobs)
    }

    fn shard_cost_ns(&self, _spec: &[u8], plan: &Plan) -> u64 {
        match Stage::of(&plan.body) {
            Stage::Parts { cells, cells_per_shard, .. } => plan::parts_cost_ns(&cells, cells_per_shard),
            _ => 5_000_000_000,
        }
    }

    fn shard_costs(&self, spec: &[u8], plan: &Plan) -> ShardCosts {
        match PlanBody::of(&plan.body) {
            PlanBody { stage: Stage::Parts { audio_tracks, cells, cells_per_shard, summary, .. }, subtitles } => {
                let pixels = u64::from(summary.width) * u64::from(summary.height);
                let frame_ns = pixels.saturating_mul(parse_checked::<Spec>(spec).codec().pixel_cost_ns());
                plan::parts_costs(audio_tracks.len() + subtitles.tracks().len(), &cells, cells_per_shard, frame_ns)
            }
            _ => ShardCosts::even(plan.shard_count, 1, self.shard_cost_ns(spec, plan)),
        }
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let spec = parse_checked::<Spec>(spec);
        let mut known =
            json::object([("codec", spec.codec().word().into()), ("container", spec.container.word().into())]);
        for PlanBody { stage, subtitles } in plans.iter().map(|plan| PlanBody::of(plan)) {
            let Stage::Parts { cells, cells_per_shard, agent_class, summary, .. } = stage else { continue };
            if let SubtitlePlan::Tracks(tracks) = subtitles {
                let codecs: Vec<String> = tracks.into_iter().map(|track| track.codec).collect();
                known.extend(json::object([("subtitle_streams", codecs.into())]));
            }
            known.extend(json::object([
                ("frames", cells.iter().map(|frames| u64::from(*frames)).sum::<u64>().into()),
                ("fps", summary.fps(cells.iter().map(|frames| u64::from(*frames)).sum()).into()),
                ("seconds", summary.seconds().into()),
                ("picture", Value::from(alloc::vec![summary.width, summary.height])),
                ("pix_fmt", summary.pix_fmt.into()),
                ("audio_streams", summary.audio_codecs.into()),
                ("cells", cells.len().into()),
                ("shard_cells", cells_per_shard.into()),
                ("agent_class", agent_class.into()),
            ]));
        }
        known
    }

    fn payload(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        plan::payload(&parse_checked::<Spec>(spec), PlanBody::of(plan), shard).encode()
    }

    fn is_permanent(&self, code: &str) -> bool {
        PERMANENT.iter().any(|(known, _)| *known == code)
    }

    fn advice(&self, code: &str) -> &'static str {
        PERMANENT.iter().find(|(known, _)| *known == code).map_or(adapter::DEFAULT_ADVICE, |(_, advice)| advice)
    }

    fn stage_count(&self, _spec: &[u8], _first: &[u8]) -> u32 {
        4
    }

    /// The bytes of a video may depend on the agent's build of ffmpeg.
    fn has_equal_results(&self) -> bool {
        false
    }

    fn software(&self) -> &'static [&'static str] {
        &["ffmpeg"]
    }

    fn shard_blobs(&self, spec: &[u8], plan: &[u8], _: ShardIndex) -> Vec<Digest> {
        plan::shard_blobs(&parse_checked::<Spec>(spec), &PlanBody::of(plan))
    }

    fn check_result(&self, spec: &[u8], plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
        verify::check_result(&parse_checked::<Spec>(spec), &PlanBody::of(plan), shard, result)
    }

    fn result_blobs(&self, spec: &[u8], plan: &[u8], result: &[u8]) -> Vec<Digest> {
        verify::result_blobs(&parse_checked::<Spec>(spec), &Stage::of(plan), result)
    }

    fn check_blobs(
        &self,
        spec: &[u8],
        plan: &[u8],
        shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        verify::check_blobs(&parse_checked::<Spec>(spec), &PlanBody::of(plan), shard, result, blobs)
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        plan::document(past, blobs)
    }

    fn accumulator_bytes_max(&self, _spec: &[u8], plan: &Plan) -> u64 {
        // A result has two or three digests and lengths; results of the probe and the check list up to 64 subtitle
        // tracks.
        4096 + 256 * plan.shard_count
    }

    fn accumulators_are_small(&self) -> bool {
        true
    }

    fn new_accumulator(&self, _spec: &[u8], _plan: &[u8]) -> Box<dyn Accumulator> {
        Box::new(ShardResults::default())
    }

    fn decode_accumulator(&self, _spec: &[u8], _plan: &[u8], bytes: &[u8]) -> Option<Box<dyn Accumulator>> {
        Some(Box::new(ShardResults::decode(bytes)?))
    }
}
