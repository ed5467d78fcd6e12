//! The `ffmpeg` kind: parallel video transcoding.
//!
//! The output has the same timestamps as a single ffmpeg run over the whole file and, with a lossless codec, the same
//! pixels. The unit of work is a *segment*, a run of consecutive frames that is encoded as a closed GOP sequence.
//! A job has four stages:
//!
//! 1. **Probe.** One agent decodes the source and indexes its frames.
//! 2. **Encode.** Agents encode segments, audio tracks and subtitle tracks into part files.
//! 3. **Mux.** One agent assembles the part files into the output container.
//! 4. **Check.** One agent decodes the output and compares it with the index.
//!
//! The hub never runs a codec. Agents call their locally installed `ffmpeg`.

pub mod codec;
pub mod defects;
mod dimensions;
mod estimates;
pub(crate) mod fields;
mod memory;
pub mod mp4_layout;
pub mod mp4_reader;
mod mp4_writer;
pub mod part_file;
mod plan;
pub mod result;
pub mod segment_table;
mod segments;
pub mod source_index;
pub mod source_size;
pub mod spec;
pub mod stages;
pub mod subtitles;
pub mod tags;
mod uploads;
mod verify;

use crate::canonical::{canonical, parse_checked};
use crate::faults::Faults;
use crate::json;
use crate::shard_results::ShardResults;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{Digest, Resources, ShardIndex};
use forge_projections::adapter::{
    self, Accumulator, Adapter, Blobs, CheckedSpec, ExecutionPolicy, Fault, JobProgress, Metadata, Plan, PlanHints,
    Reproducibility, ShardCosts, SpecFault, UploadLimit,
};
use serde_json::Value;
use spec::Spec;
use stages::Stage;

/// Failures caused by the input or the spec, which another agent would hit too, each with advice for the user.
const PERMANENT: [(&str, &str); 28] = [
    (
        "audio-unreadable",
        "ffmpeg failed to decode or encode an audio track; try another codec, or set the track's codec to `drop`",
    ),
    ("crashed", "the input crashes ffmpeg; re-encode it with a current version of ffmpeg and upload it again"),
    ("cues-overlap", "MP4 and MOV do not support overlapping subtitle cues; use `mkv`, or set `subtitle` to `drop`"),
    (
        "encode-failed",
        "the encoder or a filter rejected the frames; check that the codec supports the resolution, pixel format and options in `video`",
    ),
    ("input-damaged", "the input has corrupt frames; upload an intact copy, or turn off `strict`"),
    ("input-is-a-playlist", "playlists and manifests are not supported; upload the video file itself"),
    ("input-too-large", "the input exceeds 64 GiB; split it into several files"),
    ("input-truncated", "the input is truncated; upload the complete file, or turn off `strict`"),
    ("input-unreadable", "ffmpeg cannot read the input; use ffprobe to check that it is a valid video file"),
    ("negative-pts", "the input has negative timestamps; turn off `keep_offset`, or shift the timestamps with ffmpeg"),
    ("no-frames", "the input has no decodable frames; upload a playable video"),
    ("no-samples", "an audio track is empty; set its codec to `drop`"),
    ("no-video", "the input has no video stream; upload a video file"),
    (
        "non-monotonic-timestamps",
        "the input has discontinuous or duplicate timestamps; regenerate them with ffmpeg, or turn off `strict`",
    ),
    (
        "nondeterministic-decode",
        "the input decodes differently on each run; re-encode it with ffmpeg and upload it again",
    ),
    (
        "out-of-memory",
        "the video needs more memory than was reserved for its frame size and length; remux it to MP4 or Matroska, split it, or choose a faster preset",
    ),
    ("output-mismatch", "the decoded output does not match what was encoded; try another codec or pixel format"),
    ("output-too-large", "the output exceeds 2 GiB; lower the resolution or quality, or split the input"),
    ("part-unreadable", "the encoded segments could not be joined; try another codec or container"),
    ("resolution-changes", "the resolution changes mid-stream; split the input at that point"),
    (
        "scratch-limit",
        "the intermediate files exceed the disk space that was reserved for them; lower the quality, or split the input",
    ),
    (
        "segment-mismatch",
        "the encoder produced different codec parameters for different segments; raise `cell_frames` to cover the whole video, or try another codec",
    ),
    ("subtitle-unreadable", "a subtitle track cannot be read; repair it, or set `subtitle` to `drop`"),
    ("time-limit", "ffmpeg did not finish within 24 hours; split the input, or choose a faster preset"),
    ("time-out-of-range", "the input has timestamps outside the supported range; regenerate them with ffmpeg"),
    ("too-many-frames", "the input exceeds 4,194,304 frames; split it into several files"),
    (
        "unsupported-format",
        "the input container is not supported; remux it to MP4, MOV, Matroska, MPEG-TS, AVI, FLV, Ogg, NUT, MXF or IVF",
    ),
    (
        "unsupported-input",
        "the input's streams, formats or timestamps exceed the supported limits; remux it with ffmpeg, keeping only the streams you need",
    ),
];

/// Adapter for the `ffmpeg` kind.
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

    fn shard_cost_ns(&self, spec: &[u8], plan: &Plan) -> u64 {
        estimates::cost_ns(&parse_checked::<Spec>(spec), &Stage::of(&plan.body))
    }

    fn shard_resources(&self, spec: &[u8], plan: &Plan) -> Resources {
        estimates::resources(&parse_checked::<Spec>(spec), &Stage::of(&plan.body))
    }

    fn shard_costs(&self, spec: &[u8], plan: &Plan) -> ShardCosts {
        match Stage::of(&plan.body) {
            Stage::Encode { audio_tracks, subtitle_tracks, segments, summary, source_bytes, .. } => {
                let pixels = u64::from(summary.width) * u64::from(summary.height);
                let frame_ns = pixels.saturating_mul(parse_checked::<Spec>(spec).codec().pixel_cost_ns());
                let (tracks, track_ns) =
                    (audio_tracks.len() + subtitle_tracks.len(), estimates::track_cost_ns(&summary, source_bytes));
                plan::encode_costs(tracks, track_ns, &segments, frame_ns)
            }
            _ => ShardCosts::even(plan.shard_count, 1, self.shard_cost_ns(spec, plan)),
        }
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let spec = parse_checked::<Spec>(spec);
        let mut known =
            json::object([("codec", spec.codec().name().into()), ("container", spec.container.name().into())]);
        for stage in plans.iter().map(|plan| Stage::of(plan)) {
            let Stage::Encode { subtitle_tracks, segments, agent_class, summary, .. } = stage else {
                continue;
            };
            if spec.copies_subtitles() {
                let codecs: Vec<String> = subtitle_tracks.into_iter().map(|track| track.codec).collect();
                known.extend(json::object([("subtitle_streams", codecs.into())]));
            }
            known.extend(json::object([
                ("frames", segments.frame_count().into()),
                ("fps", summary.fps(segments.frame_count().into()).into()),
                ("seconds", summary.seconds().into()),
                ("resolution", Value::from(alloc::vec![summary.width, summary.height])),
                ("pix_fmt", summary.pix_fmt.into()),
                ("audio_streams", summary.audio_codecs.into()),
                ("segments", segments.count.into()),
                ("shard_cells", segments.group_len.into()),
                ("agent_class", agent_class.into()),
            ]));
        }
        known
    }

    fn payload(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        plan::payload(&parse_checked::<Spec>(spec), Stage::of(plan), shard).encode()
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

    fn policy(&self) -> ExecutionPolicy {
        ExecutionPolicy { reproducibility: Reproducibility::SameBuild, software: &["ffmpeg"], ..ExecutionPolicy::PURE }
    }

    fn shard_blobs(&self, spec: &[u8], plan: &[u8], _: ShardIndex) -> Vec<Digest> {
        plan::shard_blobs(&parse_checked::<Spec>(spec), &Stage::of(plan))
    }

    fn shard_uploads(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> UploadLimit {
        uploads::limit(&parse_checked::<Spec>(spec), &Stage::of(plan), shard)
    }

    fn check_result(&self, spec: &[u8], plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
        verify::check_result(&parse_checked::<Spec>(spec), &Stage::of(plan), shard, result)
    }

    fn result_blobs(&self, _spec: &[u8], plan: &[u8], result: &[u8]) -> Vec<Digest> {
        verify::result_blobs(&Stage::of(plan), result)
    }

    fn check_blobs(
        &self,
        spec: &[u8],
        plan: &[u8],
        shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        verify::check_blobs(&parse_checked::<Spec>(spec), &Stage::of(plan), shard, result, blobs)
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        plan::document(past, blobs)
    }

    fn accumulator_bytes_max(&self, _spec: &[u8], plan: &Plan) -> u64 {
        // Each result holds up to three digests and lengths. Probe and check results also list up to 64 subtitle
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
