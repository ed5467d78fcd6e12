//! The `ffmpeg` kind: parallel video transcoding.
//!
//! The unit of work is a *segment*, a span of the video that is encoded on its own. A job has three stages:
//!
//! 1. **Probe.** One agent lists the source's packets without decoding them, and cuts the video into segments. It also
//!    runs the *trial*, the whole job on the first few frames, in which ffmpeg decides what it accepts.
//! 2. **Encode.** Agents encode the segments, and compare their frames with the packet list. If the output could exceed
//!    its size limit, a sample of the segments is encoded first, as a stage of its own, to estimate that size. A
//!    two-pass encode has another stage before this one, from which each segment gets its share of the bitrate.
//! 3. **Mux.** One agent joins the segments, encodes the audio, copies everything else from the source, and checks the
//!    timestamps of the output.
//!
//! A *clip* is a video that is so quick to encode that these stages would mostly start programs. The probe transcodes
//! all of a clip instead of running the trial, and an empty stage ends the job.
//!
//! The hub runs no codec, and reads only containers' headers. Agents call their locally installed `ffmpeg`.

pub mod codec;
mod container;
pub mod estimates;
pub(crate) mod fields;
pub mod options;
pub mod outline;
mod plan;
pub mod rate_control;
pub mod result;
pub mod source_size;
pub mod spec;
pub mod stages;
mod verify;

use crate::shard_results::ShardResults;
use alloc::boxed::Box;
use alloc::vec::Vec;
use codec::Word;
use forge_contract::adapter::{
    self, Accumulator, Adapter, Blobs, CheckedSpec, ExecutionModel, ExecutionPolicy, Fault, JobProgress, LaterStage,
    Metadata, Plan, PlanHints, Reducer, Reliance, Reproducibility, ShardCosts, SpecFault, UploadLimit,
};
use forge_event::{Digest, FailureCode, Resources, ShardIndex};
use forge_spec::canonical::{canonical, parse_checked};
use forge_spec::faults::Faults;
use forge_spec::json;
use serde_json::Value;
use spec::Spec;
use stages::Stage;

/// Failures caused by the input or the spec, which another agent would hit too, each with advice for the user.
const PERMANENT: [(FailureCode, &str); 25] = [
    (FailureCode::AudioUnreadable, "an audio track is damaged; upload an intact copy"),
    (FailureCode::ColoursLost, "the container cannot describe the source's colours; use `container=mkv`"),
    (
        FailureCode::Crashed,
        "the input crashes ffmpeg; re-encode it with a current version of ffmpeg and upload it again",
    ),
    (
        FailureCode::EncodeFailed,
        "ffmpeg rejected the video settings; check that the codec and any `profile` and `level` support the resolution, the frame rate and the pixel format (4:2:0 needs an even width and height, which `video.height=720` or the like gives)",
    ),
    (FailureCode::InputDamaged, "the input has corrupt packets; upload an intact copy"),
    (
        FailureCode::InputIsAPlaylist,
        "inputs that reference other files or URLs are not supported; upload the video file itself",
    ),
    (FailureCode::InputTruncated, "the input is truncated; upload the complete file"),
    (FailureCode::InputUnreadable, "ffmpeg cannot read the input; use ffprobe to check that it is a valid video file"),
    (FailureCode::MissingAudio, "an audio track is empty or has gaps; upload an intact copy"),
    (
        FailureCode::MuxFailed,
        "ffmpeg could not write the output; try `container=mkv`, `subtitle=drop` or another audio codec",
    ),
    (FailureCode::NoFrames, "the input has no decodable frames; upload a playable video"),
    (FailureCode::NoSuchTrack, "list only tracks of the input in `audio`, or omit that field to keep them all"),
    (FailureCode::NoVideo, "the input has no video stream; upload a video file"),
    (
        FailureCode::NonMonotonicTimestamps,
        "the input has discontinuous or duplicate timestamps; regenerate them with ffmpeg",
    ),
    (FailureCode::NotLossless, "use `video.codec=ffv1 container=mkv`, or choose the conversion with `pix_fmt`"),
    (
        FailureCode::OutOfMemory,
        "the video needs more memory than the agents have; add a larger anchor (a trusted agent), scale the video \
         down, or choose a faster preset",
    ),
    (
        FailureCode::OutputMismatch,
        "the container did not preserve the encoded frames and their timestamps; try another container",
    ),
    (
        FailureCode::OutputTooLarge,
        "the output exceeds 64 GiB; lower the resolution or quality, compress the audio, or split the input",
    ),
    (
        FailureCode::DiskLimit,
        "the intermediate files exceed the agents' disk space; lower the quality, or split the input",
    ),
    (FailureCode::TimeLimit, "ffmpeg did not finish within 24 hours; split the input, or choose a faster preset"),
    (FailureCode::TimeOutOfRange, "the input has timestamps outside the supported range; regenerate them with ffmpeg"),
    (FailureCode::TooManyFrames, "the input exceeds 4,194,304 frames; split it into several files"),
    (FailureCode::TrackDropped, "use `container=mkv`, or leave the track out with `subtitle=drop` or `audio`"),
    (FailureCode::UnsupportedCodec, "choose another codec in `video` or `audio`, or use `container=mkv`"),
    (
        FailureCode::UnsupportedInput,
        "the input's streams, formats or timestamps exceed the supported limits; try `subtitle=drop`, or remux it with ffmpeg, keeping only the streams you need",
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
        7
    }

    fn model(&self) -> ExecutionModel<'_> {
        ExecutionModel::BuiltIn(self)
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let parsed = Spec::read(spec, &mut faults);
        faults.check_shard_cells(shard_cells);
        let parsed = faults.finish(parsed)?;
        Ok(CheckedSpec { spec: canonical(&parsed), inputs: Vec::from([parsed.input]) })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        verify::check_input(&parse_checked::<Spec>(spec).input, blobs)
    }

    fn plan(&self, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        plan::plan(past, hints, blobs)
    }

    fn shard_cost_ns(&self, spec: &[u8], plan: &Plan) -> u64 {
        self.shard_costs(spec, plan).runs().map(|(_, ns)| ns).max().unwrap_or(0)
    }

    fn shard_resources(&self, spec: &[u8], plan: &Plan) -> Resources {
        estimates::resources(&parse_checked::<Spec>(spec).video, &Stage::of(&plan.body))
    }

    fn shard_costs(&self, spec: &[u8], plan: &Plan) -> ShardCosts {
        estimates::costs(&parse_checked::<Spec>(spec).video, &Stage::of(&plan.body))
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let spec = parse_checked::<Spec>(spec);
        let mut metadata =
            json::object([("codec", spec.video.codec.name().into()), ("container", spec.container.name().into())]);
        // The source is first described in the second plan, which follows the probe.
        let described = match plans.get(1).map(|plan| Stage::of(plan)) {
            Some(Stage::Encode { summary, group_len, .. } | Stage::Analyse { summary, group_len, .. }) => {
                Some((summary, group_len))
            }
            Some(Stage::Finish { summary }) => Some((summary, 1)),
            _ => None,
        };
        if let Some((summary, group_len)) = described {
            let seconds = summary.duration_us as f64 / 1e6;
            let names = |codecs: &[Word]| codecs.iter().map(Word::as_str).collect::<Value>();
            metadata.extend(json::object([
                ("frames", summary.frame_count.into()),
                ("fps", (summary.frame_count as f64 / seconds).into()),
                ("seconds", seconds.into()),
                ("resolution", Value::from(alloc::vec![summary.source.width, summary.source.height])),
                ("pix_fmt", summary.source.pix_fmt.as_str().into()),
                ("audio_streams", names(&summary.audio_codecs)),
                ("subtitle_streams", names(&summary.subtitle_codecs)),
                ("segments", summary.segment_count.into()),
                ("shard_cells", group_len.into()),
                ("agent_class", summary.agent_class.into()),
            ]));
        }
        metadata
    }

    fn payload(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        plan::payload(spec, Stage::of(plan), shard).encode()
    }

    fn is_permanent(&self, code: FailureCode) -> bool {
        PERMANENT.iter().any(|(known, _)| *known == code)
    }

    fn advice(&self, code: FailureCode) -> &'static str {
        if code == FailureCode::SegmentMismatch {
            return "try another codec, or use longer segments with `video.cell_frames=100000`";
        }
        PERMANENT.iter().find(|(known, _)| *known == code).map_or(adapter::DEFAULT_ADVICE, |(_, advice)| advice)
    }

    fn policy(&self, _: &[u8]) -> ExecutionPolicy {
        ExecutionPolicy {
            reproducibility: Reproducibility::SameBuild,
            software: alloc::vec!["ffmpeg".into()],
            ..ExecutionPolicy::PURE
        }
    }

    fn shard_blobs(&self, spec: &[u8], plan: &[u8], _: ShardIndex) -> Vec<Digest> {
        plan::shard_blobs(&parse_checked::<Spec>(spec), &Stage::of(plan))
    }

    fn shard_uploads(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> UploadLimit {
        estimates::uploads(&parse_checked::<Spec>(spec).video, &Stage::of(plan), shard)
    }

    fn check_result(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
        verify::check_result(&Stage::of(plan), shard, result)
    }

    fn result_blobs(&self, _spec: &[u8], plan: &[u8], result: &[u8]) -> Vec<Digest> {
        verify::result_blobs(&Stage::of(plan), result)
    }

    fn check_blobs(
        &self,
        spec: &[u8],
        plan: &[u8],
        _shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        verify::check_blobs(parse_checked::<Spec>(spec).container, &Stage::of(plan), result, blobs)
    }
}

impl Reducer for Ffmpeg {
    fn reliance(&self, _spec: &[u8], plan: &[u8]) -> Reliance {
        if matches!(Stage::of(plan), Stage::Encode { .. }) { Reliance::Read } else { Reliance::Decisive }
    }

    fn stage_count(&self, spec: &[u8], _first: &[u8]) -> u32 {
        // The stages are probe, encode and mux. Two passes add an analysis.
        if parse_checked::<Spec>(spec).video.args.two_pass { 4 } else { 3 }
    }

    fn later_stages(&self, spec: &[u8], first: &[u8], blobs: &dyn Blobs) -> Result<Vec<LaterStage>, Fault> {
        let Stage::Probe(source) = Stage::of(first) else { return Ok(Vec::new()) };
        let spec = parse_checked::<Spec>(spec);
        Ok(estimates::later_stages(&spec.video, source, source_size::frame_count(&spec.input, blobs)?))
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        plan::document(past, blobs)
    }

    fn accumulator_bytes_max(&self, _spec: &[u8], plan: &Plan) -> u64 {
        // Allow 128 bytes for each shard's result, plus 128 for each of the `group_len` video segments in it.
        let group_len =
            if let Stage::Encode { group_len, .. } | Stage::Analyse { group_len, .. } = Stage::of(&plan.body) {
                group_len
            } else {
                1
            };
        4096 + plan.shard_count * (128 + 128 * u64::from(group_len))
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
