//! The `python` kind: a function, called once for each item on a warm worker. Each call is a task, and short ones share
//! a lease.
//!
//! It is the [`command`](crate::command) kind with another way to start a task, and has the same [`TaskResult`], limits
//! and manifest. An agent gets a [`Payload`], loads the job's [`Spec`] once, and reads only the [`Payload::calls`] of each
//! task. It returns a [`record`] for each call. Pickles are opaque bytes here and everywhere else in the hub.

pub(crate) mod fields;
mod items;
mod payload;
pub mod record;
pub mod result;
mod source;
mod spec;

pub use fields::{BATCH_SIZE_MAX, ITEMS_MAX, OBJECTS_MAX, PACKAGES_MAX, is_requirement};
pub use payload::{Call, Payload};
pub use source::{INLINE_BYTES_MAX, Source};
pub use spec::Spec;

use crate::canonical::{canonical, parse_checked};
use crate::command::verify::{self, CHECK_DECODE, CHECK_SIZE, CHECK_UNDECLARED};
use crate::command::{Command, Outputs, PACK_BYTES_MAX, TaskResult};
use crate::faults::{Faults, FileFault};
use crate::results::Document;
use crate::{encoding, json};
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{
    Adapter, Blobs, CheckedSpec, Column, ExecutionPolicy, Fault, Inputs, JobProgress, Metadata, Plan, PlanHints,
    SpecFault, TaskAdapter, TaskNeeds, TaskOutcome, UploadLimit,
};
use result::PythonResult;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The name of the kind.
pub const KIND: &str = "python";
/// The software that an agent declares if it can build an environment with a job's `packages`.
pub const UV: &str = "uv";
/// Maximum size of a task's value, which is the records of all its calls. The project's blob quota applies as well.
pub const VALUE_BYTES_MAX: u64 = 16 << 30;
/// The code with which an agent fails a task whose `packages` cannot be installed. It would recur on every agent.
pub const ENVIRONMENT_FAILED: &str = "environment-failed";
/// The spec travels with each task while all its copies together are no larger than this. Beyond that, it is a blob.
const SPEC_COPIES_BYTES_MAX: u64 = 1 << 20;

/// The body of a plan.
#[derive(Clone, Serialize, Deserialize)]
struct PlanBody {
    items: u32,
    log_limit: u64,
    /// The digest of the canonical spec.
    spec: Digest,
    is_spec_stored: bool,
    inputs: Inputs,
}

impl PlanBody {
    fn new(spec: &[u8], blobs: &dyn Blobs) -> Result<PlanBody, Fault> {
        let Spec { items, batch_size, options, function, objects, .. } = parse_checked(spec);
        let (item_bytes, items) = (items.bytes(blobs)?, items::count(&items, blobs)?);
        let sized = |digest: Digest| (digest, blobs.bytes(&digest).unwrap_or(0));
        let mean_kib = ((item_bytes / u64::from(items.max(1))) >> 10) as u32;
        let inputs =
            Inputs::new(objects.into_iter().chain(function.blob()).map(sized), vec![Column::new(1, [mean_kib])]);
        let is_spec_stored = u64::from(items.div_ceil(batch_size)) * spec.len() as u64 > SPEC_COPIES_BYTES_MAX;
        Ok(PlanBody { items, log_limit: options.log_limit, spec: Digest::of(spec), is_spec_stored, inputs })
    }

    fn of(plan: &[u8]) -> PlanBody {
        postcard::from_bytes(plan).expect("the plan is that of a Python job")
    }

    fn into_plan(self) -> Plan {
        Plan { shard_count: self.items.into(), body: encoding::encode(&self), last: true }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Python;

impl Adapter for Python {
    fn kind(&self) -> &'static str {
        KIND
    }

    fn version(&self) -> u16 {
        6
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let read: Option<Spec> = fields::describe().read(spec, &mut faults);
        if shard_cells.is_some() {
            faults.add("/shard_cells", "not-applicable", "`shard_cells` does not apply to Python calls", "remove it");
        }
        let read = faults.finish(read)?;
        let sources = [&read.function, &read.items].into_iter().filter_map(Source::blob);
        let inputs: BTreeSet<Digest> =
            sources.chain(read.modules).chain(read.env_values).chain(read.objects.iter().copied()).collect();
        Ok(CheckedSpec { spec: canonical(&read), inputs: inputs.into_iter().collect() })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        let spec: Spec = parse_checked(spec);
        let modules =
            spec.read_modules(blobs).and_then(|files| files.iter().try_for_each(|file| file.check_blob(blobs)));
        let checks = [("/spec/modules", modules), ("/spec/items", items::check(&spec.items, blobs))];
        let fault = |(pointer, checked): (&str, Result<(), FileFault>)| Some(checked.err()?.at(pointer));
        let faults: Vec<SpecFault> = checks.into_iter().filter_map(fault).collect();
        if faults.is_empty() { Ok(()) } else { Err(faults) }
    }

    fn manifest(&self, spec: &[u8]) -> Option<Digest> {
        parse_checked::<Spec>(spec).modules
    }

    fn listed_inputs(&self, manifest: &Digest, blobs: &dyn Blobs) -> Result<Vec<Digest>, Fault> {
        Command.listed_inputs(manifest, blobs)
    }

    fn plan(&self, past: &JobProgress<'_>, _hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        let body = PlanBody::new(past.spec, blobs)?;
        if body.is_spec_stored {
            blobs.put(&mut core::iter::once(Ok(past.spec.to_vec())))?;
        }
        Ok(body.into_plan())
    }

    fn policy(&self, spec: &[u8]) -> ExecutionPolicy {
        let spec: Spec = parse_checked(spec);
        let mut software = vec![format!("python-{}", spec.python)];
        software.extend(spec.packages.as_ref().map(|_| UV.into()));
        ExecutionPolicy { software, ..spec.options.policy(spec.batch_size) }
    }

    fn is_permanent(&self, code: &str) -> bool {
        code == ENVIRONMENT_FAILED
    }

    fn metadata(&self, _spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let count = plans.iter().map(|plan| PlanBody::of(plan).items).reduce(u32::saturating_add);
        count.map_or_else(Metadata::new, |count| json::object([("items", count.into()), ("tasks", count.into())]))
    }

    fn payload(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        let body = PlanBody::of(plan);
        let inline_spec = (!body.is_spec_stored).then(|| spec.to_vec());
        Payload { task: shard, items: body.items, spec: body.spec, inline_spec }.encode()
    }

    fn shard_uploads(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex) -> UploadLimit {
        // The value, the two logs and a pack.
        UploadLimit { bytes: VALUE_BYTES_MAX + 2 * PlanBody::of(plan).log_limit + PACK_BYTES_MAX, blobs: 4 }
    }

    fn check_result(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex, result: &[u8]) -> u32 {
        let Some(result) = TaskResult::decode(result) else { return CHECK_DECODE };
        let has_records = result.value.as_ref().is_some_and(|value| value.bytes() >= record::HEADER_BYTES as u64);
        verify::check_limits(&result, PlanBody::of(plan).log_limit)
            | verify::unless(
                result.outputs == Outputs::default() && result.outcome.checkpoint().is_none(),
                CHECK_UNDECLARED,
            )
            | verify::unless(has_records || !result.outcome.is_success(), CHECK_SIZE)
    }

    fn result_blobs(&self, spec: &[u8], plan: &[u8], result: &[u8]) -> Vec<Digest> {
        Command.result_blobs(spec, plan, result)
    }

    fn check_blobs(
        &self,
        _spec: &[u8],
        _plan: &[u8],
        _shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        TaskResult::decode(result).map_or(Ok(CHECK_DECODE), |result| verify::check_slices(result.slices(), blobs))
    }

    fn tasks(&self) -> Option<&dyn TaskAdapter> {
        Some(self)
    }
}

impl TaskAdapter for Python {
    fn default_memory_bytes(&self, spec: &[u8]) -> u64 {
        parse_checked::<Spec>(spec).options.default_memory_bytes()
    }

    fn needs(&self, plan: &[u8]) -> TaskNeeds {
        TaskNeeds { inputs: PlanBody::of(plan).inputs, ..TaskNeeds::default() }
    }

    fn outcomes(&self, result: &Arc<[u8]>) -> Vec<TaskOutcome> {
        Command.outcomes(result)
    }

    fn document(&self, tasks: u64) -> Vec<u8> {
        PythonResult { tasks }.encode()
    }
}
