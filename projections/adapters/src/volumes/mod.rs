//! Lets a built-in kind read its input files from a volume, so that they never pass through the hub.
//!
//! The kinds know an input file only by its digest, and rely on every agent reading the same bytes. A path promises
//! neither: the file may change, and two agents may have different files under one name. Hashing the whole file in every
//! shard would fix that, but a shard often needs only a hundredth of it.
//!
//! So [`OnVolumes`] puts two stages before those of the kind:
//!
//! 1. *Open.* An agent reports each file's size and its first block, which has the header. That is all the hub ever sees
//!    of the file, and all that the kind needs for planning.
//! 2. *Hash.* Agents hash the [blocks](hashes) of the files. From those hashes, the hub derives each file's digest.
//!
//! For example, `A=volume:data/a.npy` then becomes `A=blake3:…`, and the kind plans the job as if the file had been
//! uploaded. When a shard reads that digest, its agent reads the blocks from the volume and compares them with their
//! hashes.
//!
//! Invariants:
//!
//! * A kernel sees only bytes that match the digests in the log. The result is therefore that of the uploaded files.
//! * A mismatch fails the shard with `volume_file_changed`, which counts against no agent.
//! * A job without such files has exactly the plans and payloads of the kind itself.

pub mod hashes;
mod plan;
pub mod reference;
pub mod stage;

use crate::blas::Blas;
use crate::climate_pca::ClimatePca;
use crate::shard_results::{ENTRY_BYTES, ShardResults};
use alloc::boxed::Box;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::{
    Accumulator, Adapter, Blobs, CheckedSpec, ExecutionModel, Fault, JobProgress, LaterStage, Metadata, Plan,
    PlanHints, Reducer, Reliance, ShardCosts, SpecFault, UploadLimit,
};
use forge_event::{Digest, FailureCode, Resources, ShardIndex};
use forge_spec::encoding::decode;
use forge_spec::faults::{Faults, excerpt};
use hashes::BLOCK_BYTES;
use plan::{BLOCK_NS, PRELIMINARY_STAGES, table_bytes};
use reference::{Reference, references, resolve};
use serde_json::{Value, json};
use stage::{Marked, Observation, SHARD_FILES, Stage, Work};

/// Failed check: the result of a shard that opens or hashes files is malformed, or its blob has the wrong length.
const CHECK_FORM: u32 = 1 << 0;
/// The time to open one file.
const OPEN_NS: u64 = 100_000;
/// The memory in which a shard keeps blocks of which it has read only a part.
pub const CACHE_BYTES: u64 = 64 << 20;

/// The `blas` kind.
pub static BLAS: OnVolumes = OnVolumes { kind: &Blas, fields: &["A", "B", "C"] };
/// The `climate_pca` kind.
pub static CLIMATE_PCA: OnVolumes = OnVolumes { kind: &ClimatePca, fields: &["members", "area"] };

/// A built-in kind whose input files may be on volumes.
///
/// The kind must read no more than the header of such a file on the hub, and its methods that are given a single plan
/// must not parse the spec.
#[derive(Debug)]
pub struct OnVolumes {
    kind: &'static dyn Reducer,
    /// The fields of the spec that may refer to volumes.
    fields: &'static [&'static str],
}

/// Returns the kind's own plan, or `None` if the stage opens or hashes files.
fn own_plan(plan: &[u8]) -> Option<Vec<u8>> {
    match Marked::decode(plan).map(|marked| marked.work) {
        None => Some(plan.to_vec()),
        Some(Stage::Compute { plan, .. }) => Some(plan),
        Some(Stage::Open { .. } | Stage::Hash { .. }) => None,
    }
}

/// Like [`own_plan`], with the number of shards.
fn own_stage(plan: &Plan) -> Option<Plan> {
    Some(Plan { body: own_plan(&plan.body)?, ..*plan })
}

/// Returns the number of files that a shard opens and the number of blocks that it hashes.
fn observed_counts(plan: &[u8], shard: ShardIndex) -> (u64, u64) {
    match Marked::decode(plan).map(|marked| marked.work) {
        Some(Stage::Open { file_count }) => {
            (file_count.saturating_sub(u64::from(shard) * SHARD_FILES as u64).min(SHARD_FILES as u64), 0)
        }
        Some(Stage::Hash { blocks, .. }) => (0, blocks.range(shard).map_or(0, |(_, count)| count)),
        _ => (0, 0),
    }
}

impl Adapter for OnVolumes {
    fn kind(&self) -> &'static str {
        self.kind.kind()
    }

    fn version(&self) -> u16 {
        self.kind.version()
    }

    fn model(&self) -> ExecutionModel<'_> {
        ExecutionModel::BuiltIn(self)
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let mut spec = spec.clone();
        let mut found = Vec::new();
        for (pointer, value) in reference::values_of(&mut spec, self.fields) {
            let Some(text) = value.as_str() else { continue };
            let placeholder = match Reference::parse(text) {
                None => continue,
                Some(Ok(reference)) => found.push_mut(reference).placeholder(),
                Some(Err(why)) => {
                    let fix = "write it as `volume:NAME/PATH`, with a path inside the volume";
                    faults.add(
                        pointer,
                        FailureCode::UnsafePath,
                        format!("invalid file `{}`: {why}", excerpt(text)),
                        fix,
                    );
                    Digest::default()
                }
            };
            *value = placeholder.to_string().into();
        }
        let checked = self
            .kind
            .check_spec(&spec, shard_cells)
            .map_err(|all| all.into_iter().for_each(|fault| faults.push(fault)));
        let CheckedSpec { spec, mut inputs } = faults.finish(checked.ok())?;
        let mut text = String::from_utf8(spec).expect("a spec is JSON");
        for reference in found {
            let placeholder = reference.placeholder();
            text = text.replace(&json!(placeholder).to_string(), &json!(reference.to_string()).to_string());
            inputs.retain(|input| *input != placeholder);
        }
        Ok(CheckedSpec { spec: text.into_bytes(), inputs })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        if references(spec, self.fields).is_empty() { self.kind.check_inputs(spec, blobs) } else { Ok(()) }
    }

    fn manifest(&self, spec: &[u8]) -> Option<Digest> {
        self.kind.manifest(&resolve(spec, self.fields, &[]))
    }

    fn listed_inputs(&self, manifest: &Digest, blobs: &dyn Blobs) -> Result<Vec<Digest>, Fault> {
        self.kind.listed_inputs(manifest, blobs)
    }

    fn plan(&self, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        let references = references(past.spec, self.fields);
        if references.is_empty() {
            self.kind.plan(past, hints, blobs)
        } else {
            self.plan_with(references, past, hints, blobs)
        }
    }

    fn shard_cost_ns(&self, spec: &[u8], plan: &Plan) -> u64 {
        own_stage(plan).map_or_else(|| self.shard_costs(spec, plan).of(0), |own| self.kind.shard_cost_ns(spec, &own))
    }

    fn shard_costs(&self, spec: &[u8], plan: &Plan) -> ShardCosts {
        if let Some(own) = own_stage(plan) {
            return self.kind.shard_costs(spec, &own);
        }
        let counts = (0..plan.shard_count as ShardIndex).map(|shard| observed_counts(&plan.body, shard));
        counts.map(|(files, blocks)| files * OPEN_NS + blocks * BLOCK_NS).collect()
    }

    fn shard_resources(&self, spec: &[u8], plan: &Plan) -> Resources {
        let Some(own) = own_stage(plan) else {
            return crate::memory::shard_resources(2 * table_bytes(observed_counts(&plan.body, 0).1));
        };
        let mut resources = self.kind.shard_resources(spec, &own);
        if own.body.len() < plan.body.len() {
            resources.memory_bytes = resources.memory_bytes.max(CACHE_BYTES / 2) + CACHE_BYTES;
        }
        resources
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let references = references(spec, self.fields);
        if references.is_empty() {
            return self.kind.metadata(spec, plans);
        }
        let digests = match plans.last().and_then(|plan| Marked::decode(plan)) {
            Some(Marked { work: Stage::Compute { files, .. }, .. }) => files.digests,
            _ => Vec::new(),
        };
        let own = Vec::from_iter(plans.iter().filter_map(|plan| own_plan(plan)));
        let mut metadata =
            self.kind.metadata(&resolve(spec, self.fields, &digests), &Vec::from_iter(own.iter().map(Vec::as_slice)));
        if !digests.is_empty() {
            let files =
                references.iter().zip(digests).map(|(reference, digest)| (reference.to_string(), json!(digest)));
            metadata.insert("volume_files".into(), Value::Object(files.collect()));
        }
        metadata
    }

    fn payload(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        let Some(Marked { project_name, work }) = Marked::decode(plan) else {
            return self.kind.payload(spec, plan, shard);
        };
        let work = match work {
            Stage::Open { .. } => Work::Open(
                references(spec, self.fields)
                    .into_iter()
                    .skip(shard as usize * SHARD_FILES)
                    .take(SHARD_FILES)
                    .collect(),
            ),
            Stage::Hash { listing, blocks } => {
                let (first, count) = blocks.range(shard).expect("the stage has this shard");
                Work::Hash { listing, blocks: first..first + count }
            }
            Stage::Compute { files, plan } => Work::Compute { files, payload: self.kind.payload(spec, &plan, shard) },
        };
        Marked { project_name, work }.encode()
    }

    fn is_permanent(&self, code: FailureCode) -> bool {
        code.is_about_a_volume_file() || self.kind.is_permanent(code)
    }

    fn advice(&self, code: FailureCode) -> &'static str {
        match code {
            FailureCode::VolumeFileChanged => {
                "submit the job again once nothing writes to the file, and check that all agents have the same one"
            }
            FailureCode::VolumeFileUnreadable => {
                "check the path, which is relative to the volume, and that the agents' user may read the file"
            }
            _ => self.kind.advice(code),
        }
    }

    fn shard_blobs(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<Digest> {
        match Marked::decode(plan).map(|marked| marked.work) {
            None => self.kind.shard_blobs(spec, plan, shard),
            Some(Stage::Open { .. }) => Vec::new(),
            Some(Stage::Hash { listing, .. }) => vec![listing],
            Some(Stage::Compute { files, plan }) => {
                let mut blobs = self.kind.shard_blobs(spec, &plan, shard);
                blobs.retain(|blob| !files.digests.contains(blob));
                blobs.extend(files.tables.blobs.into_iter().chain([files.listing]));
                blobs.sort_unstable();
                blobs.dedup();
                blobs
            }
        }
    }

    fn reads_any_input(&self, spec: &[u8], plan: &[u8]) -> bool {
        own_plan(plan).is_some_and(|own| self.kind.reads_any_input(spec, &own))
    }

    fn shard_uploads(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> UploadLimit {
        if let Some(own) = own_plan(plan) {
            return self.kind.shard_uploads(spec, &own, shard);
        }
        let (files, blocks) = observed_counts(plan, shard);
        UploadLimit::one_blob(files * BLOCK_BYTES + table_bytes(blocks))
    }

    fn check_result(&self, spec: &[u8], plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
        if let Some(own) = own_plan(plan) {
            return self.kind.check_result(spec, &own, shard, result);
        }
        let (files, _) = observed_counts(plan, shard);
        if decode::<Observation>(result).is_some_and(|result| result.sizes.len() as u64 == files) {
            0
        } else {
            CHECK_FORM
        }
    }

    fn result_blobs(&self, spec: &[u8], plan: &[u8], result: &[u8]) -> Vec<Digest> {
        match own_plan(plan) {
            Some(own) => self.kind.result_blobs(spec, &own, result),
            None => Vec::from_iter(decode::<Observation>(result).map(|result| result.blob)),
        }
    }

    fn check_blobs(
        &self,
        spec: &[u8],
        plan: &[u8],
        shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        if let Some(own) = own_plan(plan) {
            return self.kind.check_blobs(spec, &own, shard, result, blobs);
        }
        let Some(result) = decode::<Observation>(result) else { return Ok(CHECK_FORM) };
        let (_, blocks) = observed_counts(plan, shard);
        let expected_bytes = result.head_sizes().sum::<u64>() + table_bytes(blocks);
        Ok(if blobs.bytes(&result.blob)? == expected_bytes { 0 } else { CHECK_FORM })
    }
}

impl Reducer for OnVolumes {
    fn reliance(&self, spec: &[u8], plan: &[u8]) -> Reliance {
        own_plan(plan).map_or(Reliance::Observed, |own| self.kind.reliance(spec, &own))
    }

    fn volumes(&self, spec: &[u8]) -> Vec<String> {
        let mut volumes = Vec::from_iter(references(spec, self.fields).into_iter().map(|reference| reference.volume));
        volumes.dedup();
        volumes
    }

    fn kept_bytes(&self, spec: &[u8], plan: &[u8]) -> u64 {
        own_plan(plan).map_or(0, |own| self.kind.kept_bytes(spec, &own))
    }

    fn stage_count(&self, spec: &[u8], first: &[u8]) -> u32 {
        // The size of the files is not known yet, and either kind has at least two stages of its own.
        own_plan(first).map_or(PRELIMINARY_STAGES as u32 + 2, |own| self.kind.stage_count(spec, &own))
    }

    fn later_stages(&self, spec: &[u8], first: &[u8], blobs: &dyn Blobs) -> Result<Vec<LaterStage>, Fault> {
        own_plan(first).map_or(Ok(Vec::new()), |own| self.kind.later_stages(spec, &own, blobs))
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        let references = references(past.spec, self.fields);
        if references.is_empty() { self.kind.reduce(past, blobs) } else { self.reduce_with(references, past, blobs) }
    }

    fn accumulator_bytes_max(&self, spec: &[u8], plan: &Plan) -> u64 {
        match own_stage(plan) {
            Some(own) => self.kind.accumulator_bytes_max(spec, &own),
            None => 256 + plan.shard_count * (64 + 10 * SHARD_FILES + ENTRY_BYTES) as u64,
        }
    }

    fn accumulators_are_small(&self) -> bool {
        self.kind.accumulators_are_small()
    }

    fn new_accumulator(&self, spec: &[u8], plan: &[u8]) -> Box<dyn Accumulator> {
        match own_plan(plan) {
            Some(own) => self.kind.new_accumulator(spec, &own),
            None => Box::new(ShardResults::default()),
        }
    }

    fn decode_accumulator(&self, spec: &[u8], plan: &[u8], bytes: &[u8]) -> Option<Box<dyn Accumulator>> {
        match own_plan(plan) {
            Some(own) => self.kind.decode_accumulator(spec, &own, bytes),
            None => Some(Box::new(ShardResults::decode(bytes)?)),
        }
    }
}
