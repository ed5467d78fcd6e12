//! The `python` kind: a function, called once for each item on a warm worker. Each call is a task, and short ones share
//! a lease.
//!
//! It is the [`command`] kind with another way to start a task, and has the same [`TaskResult`], limits
//! and manifest. An agent gets a [`Payload`], loads the job's [`Spec`] once, and reads only the [`Payload::calls`] of
//! each task. It returns a [`record`] for each call. Pickles are opaque bytes here and everywhere else in the hub.

pub mod fields;
mod items;
mod payload;
pub mod record;
pub mod result;
mod source;
mod spec;

pub use fields::{
    BATCH_SIZE_MAX, ITEMS_MAX, OBJECTS_MAX, PACKAGES_MAX, WORKER_GROUP_SYNTAX, is_requirement, is_worker_group,
};
pub use payload::{Call, Payload};
pub use source::{INLINE_BYTES_MAX, Source};
pub use spec::Spec;

use crate::command::verify::{self, CHECK_DECODE, CHECK_INCOMPLETE, CHECK_UNDECLARED};
use crate::command::{self, Command, Slice, TaskResult, TreeEntry};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::{
    Adapter, Blobs, CheckedSpec, Column, ExecutionModel, ExecutionPolicy, Fault, Inputs, JobProgress, Metadata, Plan,
    PlanHints, Product, ProgramId, SpecFault, TaskAdapter, TaskNeeds, TaskOutcome, TaskPolicy, TaskResults,
    UploadLimit,
};
use forge_event::{Digest, FailureCode, JobId, ShardIndex};
use forge_spec::canonical::{canonical, parse_checked};
use forge_spec::faults::Faults;
use forge_spec::results::Document;
use forge_spec::{encoding, extensible, json};
use result::PythonResult;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The name of the kind.
pub const KIND: &str = "python";
/// The software that an agent declares if it can build an environment with a job's `packages`.
pub const UV: &str = "uv";
/// The suffix of a requirement in `packages` that marks a package as not to be installed, even as a dependency, because
/// the client sends that package itself. An override with this marker is uv's idiom for removing a dependency.
pub const EXCLUDED_MARKER: &str = "; sys_platform == 'never'";
/// The name of the agent feature for reading [`Payload::argument_parts`]. Every agent has it, but must still declare
/// it, because a stage that was planned in cluster format 2 may require it.
pub const ARGUMENT_PARTS: &str = "python.argument_parts";
/// Maximum size of a task's value, which is the records of all its calls. The project's blob quota applies as well.
pub const VALUE_BYTES_MAX: u64 = 16 << 30;
/// The spec is sent inline with each batch of calls if all of those copies together are no larger than this. Otherwise
/// it is stored once, as a blob.
const SPEC_COPIES_BYTES_MAX: u64 = 1 << 20;

/// The body of a plan. See [`extensible`](forge_spec::extensible) before changing it.
#[derive(Clone, Serialize, Deserialize)]
struct PlanBody {
    items: u32,
    log_limit_bytes: u64,
    /// The digest of the canonical spec.
    spec: Digest,
    is_spec_stored: bool,
    inputs: Inputs,
    has_outputs: bool,
    /// The number of the plan's first task within the job.
    first: u32,
    /// See [`Payload::arguments`].
    arguments: Vec<Digest>,
    /// See [`Payload::argument_parts`].
    #[serde(deserialize_with = "extensible::appended")]
    argument_parts: Vec<Vec<Slice>>,
}

impl PlanBody {
    /// Counts a job's items, sizes its inputs, and decides whether its spec travels as a blob.
    fn new(spec: &[u8], mut argument_parts: Vec<Vec<Slice>>, blobs: &dyn Blobs) -> Result<PlanBody, Fault> {
        let parsed: Spec = parse_checked(spec);
        let has_outputs = parsed.has_outputs();
        let Spec { items, batch_size, options, function, objects, .. } = parsed;
        let item_bytes = items.bytes(blobs)?;
        let items = items::count(&items, blobs)?;
        let with_size = |digest: Digest| (digest, blobs.bytes(&digest).unwrap_or(0));
        let mean_kib = ((item_bytes / u64::from(items.max(1))) >> 10) as u32;
        let pickles = objects.into_iter().chain(function.blob()).map(with_size);
        let values = argument_parts.iter().flatten().map(|part| (part.digest, part.bytes));
        let inputs = Inputs::new(pickles.chain(values), vec![Column::new(1, [mean_kib])]);
        // `arguments` are shorter, so the plan uses them if it can.
        let mut arguments = Vec::new();
        if argument_parts.iter().all(|parts| parts.len() == 1) {
            arguments.extend(argument_parts.drain(..).map(|parts| parts[0].digest));
        }
        // An inline spec is copied for every batch, so it becomes a blob if the copies would be too large together.
        let is_spec_stored = u64::from(items.div_ceil(batch_size)) * spec.len() as u64 > SPEC_COPIES_BYTES_MAX;
        Ok(PlanBody {
            items,
            log_limit_bytes: options.log_limit_bytes,
            spec: Digest::of(spec),
            is_spec_stored,
            inputs,
            has_outputs,
            first: 0,
            arguments,
            argument_parts,
        })
    }

    fn of(plan: &[u8]) -> PlanBody {
        postcard::from_bytes(plan).expect("the plan is that of a Python job")
    }

    fn into_plan(self) -> Plan {
        Plan { shard_count: self.items.into(), body: encoding::encode(&self), last: true }
    }
}

/// The adapter for `python` jobs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Python;

impl Adapter for Python {
    fn kind(&self) -> &'static str {
        KIND
    }

    fn version(&self) -> u16 {
        10
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let parsed: Option<Spec> = fields::describe().read(spec, &mut faults);
        if shard_cells.is_some() {
            faults.add(
                "/shard_cells",
                FailureCode::NotApplicable,
                "`shard_cells` does not apply to Python calls",
                "remove it",
            );
        }
        if parsed.as_ref().is_some_and(|parsed| parsed.has_outputs() && parsed.batch_size > 1) {
            faults.add(
                "/spec/batch_size",
                FailureCode::NotApplicable,
                "calls with output files cannot be batched, so `batch_size` must be 1",
                "remove it",
            );
        }
        if let Some(parsed) = &parsed {
            parsed.options.check(&parsed.env, parsed.packages.is_some(), &mut faults);
            parsed.options.check_not_in_place(&[("outputs", parsed.has_outputs())], &mut faults);
        }
        // Reject duplicates, because the hub collects the values of every job that is listed.
        if parsed
            .as_ref()
            .is_some_and(|parsed| BTreeSet::from_iter(&parsed.argument_jobs).len() < parsed.argument_jobs.len())
        {
            faults.add(
                "/spec/argument_jobs",
                FailureCode::OutOfRange,
                "a job is listed more than once in `argument_jobs`",
                "list each job once",
            );
        }
        let parsed = faults.finish(parsed)?;
        // Building one task validates the output patterns.
        parsed.tasks(1).map_err(|fault| vec![fault])?;
        let sources = [&parsed.function, &parsed.items].into_iter().filter_map(Source::blob);
        let inputs: BTreeSet<Digest> = sources
            .chain(parsed.modules)
            .chain(parsed.env_values)
            .chain(parsed.options.software_blobs())
            .chain(parsed.objects.iter().copied())
            .collect();
        Ok(CheckedSpec { spec: canonical(&parsed), inputs: inputs.into_iter().collect() })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        self.check_tasks(spec, blobs).map(drop)
    }

    fn manifest(&self, spec: &[u8]) -> Option<Digest> {
        parse_checked::<Spec>(spec).modules
    }

    fn listed_inputs(&self, manifest: &Digest, blobs: &dyn Blobs) -> Result<Vec<Digest>, Fault> {
        Command.listed_inputs(manifest, blobs)
    }

    fn plan(&self, past: &JobProgress<'_>, _hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        self.plan_with_files(past.spec, Vec::new(), blobs)
    }

    fn policy(&self, spec: &[u8]) -> ExecutionPolicy {
        let spec: Spec = parse_checked(spec);
        let mut policy = spec.options.policy(spec.batch_size);
        if let Some(tasks) = &mut policy.tasks {
            tasks.has_warm_workers = true;
            tasks.is_stdout_a_log = true;
        }
        // An image, a conda environment or the submitter's own interpreter provides Python, so the agent need not have
        // it.
        if spec.options.software().is_some() || spec.own_interpreter().is_some() {
            return policy;
        }
        let mut software = vec![format!("python-{}", spec.python)];
        if spec.packages.is_some() {
            software.push(UV.into());
        }
        ExecutionPolicy { software, ..policy }
    }

    fn is_permanent(&self, code: FailureCode) -> bool {
        matches!(code, FailureCode::EnvironmentFailed | FailureCode::InputsTooLarge | FailureCode::FolderNotShared)
    }

    fn metadata(&self, _spec: &[u8], plans: &[&[u8]]) -> Metadata {
        if plans.is_empty() {
            return Metadata::new();
        }
        let count = plans.iter().map(|plan| PlanBody::of(plan).items).fold(0, u32::saturating_add);
        json::object([("items", count.into()), ("tasks", count.into())])
    }

    fn payload(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        let body = PlanBody::of(plan);
        let inline_spec = if body.is_spec_stored { None } else { Some(spec.to_vec()) };
        let PlanBody { items, spec, arguments, argument_parts, .. } = body;
        Payload { task: shard, items, spec, inline_spec, arguments, argument_parts }.encode()
    }

    fn shard_uploads(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex) -> UploadLimit {
        let PlanBody { log_limit_bytes, has_outputs, .. } = PlanBody::of(plan);
        let UploadLimit { bytes, blobs } = command::upload_limit(log_limit_bytes, has_outputs);
        UploadLimit { bytes: bytes + VALUE_BYTES_MAX, blobs: blobs + 1 }
    }

    fn check_result(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex, result: &[u8]) -> u32 {
        let Some(result) = TaskResult::decode(result) else { return CHECK_DECODE };
        let PlanBody { log_limit_bytes, has_outputs, .. } = PlanBody::of(plan);
        let has_nothing_undeclared = (has_outputs || result.outputs.count() == 0) && result.checkpoint().is_none();
        verify::check_limits(&result, log_limit_bytes)
            | verify::check_inline_tree(&result)
            | verify::unless(has_nothing_undeclared, CHECK_UNDECLARED)
            | verify::unless(record::match_calls(&result), CHECK_INCOMPLETE)
    }

    fn result_blobs(&self, spec: &[u8], plan: &[u8], result: &[u8]) -> Vec<Digest> {
        Command.result_blobs(spec, plan, result)
    }

    fn check_blobs(
        &self,
        spec: &[u8],
        plan: &[u8],
        shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        let patterns = || Ok(parse_checked::<Spec>(spec).output_patterns(PlanBody::of(plan).first + shard));
        let (required_count, has_workdir) = if PlanBody::of(plan).has_outputs {
            let spec: Spec = parse_checked(spec);
            (spec.outputs.len(), spec.workdir.is_some())
        } else {
            (0, false)
        };
        verify::check_blobs(result, patterns, required_count, has_workdir, blobs)
    }

    fn model(&self) -> ExecutionModel<'_> {
        ExecutionModel::Tasks(self)
    }
}

impl TaskAdapter for Python {
    fn check_tasks(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<u64, Vec<SpecFault>> {
        let spec: Spec = parse_checked(spec);
        let modules_check = spec.read_modules(blobs).and_then(|files| {
            let prefix = spec.workdir_prefix();
            spec.options
                .check_outside_volumes(files.iter().filter_map(|file| file.path().strip_prefix(prefix.as_str())))?;
            command::manifest::check_placeholders(&files, spec.placeholders)?;
            files.iter().try_for_each(|file| file.check_blob(blobs))
        });
        let mut faults = Vec::new();
        if let Err(fault) = modules_check {
            faults.push(fault.at("/spec/modules"));
        }
        match items::check(&spec.items, blobs) {
            Ok(count) if faults.is_empty() => return Ok(count.into()),
            Ok(_) => {}
            Err(fault) => faults.push(fault.at("/spec/items")),
        }
        Err(faults)
    }

    fn options_used(&self, spec: &[u8]) -> Vec<String> {
        crate::features::used_by(&fields::describe(), spec)
    }

    fn unrepeatable_option(&self, spec: &[u8]) -> Option<&'static str> {
        parse_checked::<Spec>(spec).options.unrepeatable()
    }

    fn argument_jobs(&self, spec: &[u8]) -> Vec<JobId> {
        parse_checked::<Spec>(spec).argument_jobs.iter().filter_map(|id| id.parse().ok()).collect()
    }

    fn plan_with_files(&self, spec: &[u8], trees: Vec<Vec<TreeEntry>>, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        let arguments =
            trees.iter().map(|files| files.iter().filter_map(TreeEntry::stored).copied().collect()).collect();
        let body = PlanBody::new(spec, arguments, blobs)?;
        if body.is_spec_stored {
            blobs.put(&mut core::iter::once(Ok(spec.to_vec())))?;
        }
        Ok(body.into_plan())
    }

    fn renumber(&self, plan: &[u8], first: ShardIndex) -> Vec<u8> {
        encoding::encode(&PlanBody { first, ..PlanBody::of(plan) })
    }

    fn default_memory_bytes(&self, spec: &[u8], gpu_count: u32) -> u64 {
        parse_checked::<Spec>(spec).options.default_memory_bytes(gpu_count)
    }

    fn needs(&self, plan: &[u8]) -> TaskNeeds {
        TaskNeeds { inputs: PlanBody::of(plan).inputs, ..TaskNeeds::default() }
    }

    fn place(&self, result: &[u8], place: forge_event::Place) -> Vec<u8> {
        Command.place(result, place)
    }

    fn outcomes(&self, result: &Arc<[u8]>) -> Vec<TaskOutcome> {
        Command.outcomes(result)
    }

    fn program(&self, spec: &[u8]) -> ProgramId {
        let spec: Spec = parse_checked(spec);
        // A function's pickle also has its shared arguments and the caller's variables, so a name identifies it better.
        match spec.name.as_deref() {
            None | Some("<lambda>") => command::contents::program_id(KIND, &spec.function),
            Some(name) => command::contents::program_id(KIND, &name),
        }
    }

    fn product(&self, policy: &TaskPolicy, task: ShardIndex, result: &Arc<[u8]>) -> Product {
        Command.product(policy, task, result)
    }

    fn document(&self, tasks: u64, results: TaskResults<'_>) -> Vec<u8> {
        PythonResult { tasks, contents: command::contents::digest(results) }.encode()
    }
}
