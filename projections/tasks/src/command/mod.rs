//! The `command` kind: the user's own program, run once for each combination of parameters. Task n is shard n.
//!
//! A client writes a [`Spec`] and a manifest of [`InputFile`]s, and can [`validate`] them before it uploads anything.
//! An agent gets a [`Payload`], loads the job's [`Program`] once, runs the task's [`Invocation`] and returns a
//! [`TaskResult`]. The REST API combines those results with the parameters, which it finds through [`Tasks`].

mod access;
mod bundles;
pub mod checkpoint;
pub(crate) mod client;
pub mod comparison;
pub(crate) mod contents;
pub mod fields;
mod folders;
mod grid;
pub mod in_place;
mod last_line;
mod links;
pub mod manifest;
mod needs;
mod options;
mod outputs;
mod path;
mod path_set;
mod pattern;
mod plan;
mod program;
pub mod result;
mod shell;
pub mod software;
mod spec;
mod stored;
mod table;
mod task_input;
mod task_list;
mod task_result;
mod tasks;
mod template;
mod tree;
pub mod undeclared;
pub mod variables;
pub mod verify;

pub use access::InputAccess;
pub use client::{ClientFolder, ClientPaths};
pub use contents::{CallHasher, CallSum, CallSums};
pub use fields::{TASKS_MAX, VALUES_MAX, is_name};
pub use forge_contract::adapter::{EntryKind, ExecutionModel, Parameter, Slice, TreeEntry};
pub use grid::Grid;
pub use last_line::{
    FIELDS_BYTES_MAX, LAST_LINE_BYTES_MAX, OMITTED_FIELD, exact_fields, fields_of, number_of_field, short_fields,
};
pub use manifest::InputFile;
pub use options::{LOG_BYTES_MAX, TIME_LIMIT_MAX, TaskOptions, WRITABLE, is_volume_name};
pub use outputs::Outputs;
pub use path::{PATH_BYTES_MAX, check_path, collision, resolve_link};
pub use path_set::PathSet;
pub use pattern::Pattern;
pub use plan::{plan, validate};
pub use program::{Invocation, Payload, Program};
pub use spec::{Axis, BATCH_LAUNCHER, BATCH_SCRIPT, Spec};
pub use stored::check_stored;
pub use table::{TABLE_BYTES_MAX, Table};
pub use task_input::{TaskInput, TaskPath};
pub use task_list::TaskList;
pub use task_result::{EarlierCalls, INLINE_VALUE_BYTES_MAX, Log, Outcome, StoredFields, TaskResult, TaskValue};
pub(crate) use tasks::task_seed;
pub use tasks::{Tasks, number};
pub use template::{Unknown, escape_braces};
pub use tree::{TREE_BYTES_MAX, TREE_ENTRIES_MAX, merge_changes, tree_digest};

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::{
    Adapter, Blobs, CheckedSpec, ExecutionPolicy, Fault, JobProgress, Metadata, Plan, PlanHints, Product, ProgramId,
    SpecFault, TaskAdapter, TaskNeeds, TaskOutcome, TaskPolicy, TaskResults, UploadLimit,
};
use forge_event::{Digest, FailureCode, ShardIndex};
use forge_spec::canonical::{canonical, parse_checked};
use forge_spec::faults::Faults;
use forge_spec::json;
use forge_spec::results::Document;
use result::CommandResult;
use serde_json::Value;
use tasks::{PlanBody, PlanHead};

/// The name of the kind.
pub const KIND: &str = "command";
/// Maximum total size of a task's output files. The project's blob quota applies as well.
pub const OUTPUT_BYTES_MAX: u64 = 1 << 40;
/// Maximum number of blobs for a task's output files. An agent packs them so that this is enough.
const OUTPUT_BLOBS_MAX: u64 = 40_000;
/// Maximum size of a pack that an agent may upload under one task's lease. A pack is a blob that combines the small
/// logs and outputs of several tasks.
pub const PACK_BYTES_MAX: u64 = 64 << 20;

/// Returns how many bytes and blobs may be uploaded under one task's lease: its outputs, its two logs, its
/// fields or the message of its exception, and one blob that combines other tasks' small files.
pub(crate) fn upload_limit(log_limit_bytes: u64, has_outputs: bool) -> UploadLimit {
    let (bytes, blobs) = if has_outputs { (OUTPUT_BYTES_MAX + TREE_BYTES_MAX, OUTPUT_BLOBS_MAX) } else { (0, 0) };
    UploadLimit { bytes: bytes + 2 * log_limit_bytes + PACK_BYTES_MAX, blobs: blobs + 4 }
}

/// The adapter for `command` jobs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Command;

impl Adapter for Command {
    fn kind(&self) -> &'static str {
        KIND
    }

    fn version(&self) -> u16 {
        9
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let parsed = Spec::read(spec, &mut faults);
        if shard_cells.is_some() {
            faults.add(
                "/shard_cells",
                FailureCode::NotApplicable,
                "`shard_cells` does not apply to commands",
                "remove it",
            );
        }
        if let Some(parsed) = &parsed {
            parsed.options.check(&parsed.env, parsed.packages.is_some(), &mut faults);
            let of_copies = [
                ("workdir", parsed.workdir),
                ("inputs", parsed.inputs.is_some() || !parsed.task_inputs.is_empty()),
                ("outputs", parsed.all_outputs().next().is_some()),
                ("checkpoint", !parsed.checkpoint.is_empty()),
                ("speculate", parsed.speculate),
            ];
            parsed.options.check_not_in_place(&of_copies, &mut faults);
            if parsed.python.is_some() && parsed.packages.is_none() {
                let fix = "add `packages`, which may be empty";
                faults.add(
                    "/spec/python",
                    FailureCode::NotApplicable,
                    "`python` chooses the Python version for `packages`, which this job does not set",
                    fix,
                );
            }
        }
        let parsed = faults.finish(parsed)?;
        let inputs = access::named_blobs(&parsed);
        Ok(CheckedSpec { spec: canonical(&parsed), inputs: inputs.into_iter().collect() })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        self.check_tasks(spec, blobs).map(drop)
    }

    fn manifest(&self, spec: &[u8]) -> Option<Digest> {
        parse_checked::<Spec>(spec).inputs
    }

    fn listed_inputs(&self, manifest: &Digest, blobs: &dyn Blobs) -> Result<Vec<Digest>, Fault> {
        plan::listed_inputs(manifest, blobs)
    }

    fn plan(&self, past: &JobProgress<'_>, _hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        plan::plan(past.spec, Vec::new(), blobs)
    }

    fn policy(&self, spec: &[u8]) -> ExecutionPolicy {
        let spec: Spec = parse_checked(spec);
        let mut policy = spec.options.policy(1);
        policy.allows_speculation = spec.speculate && spec.checkpoint.is_empty();
        if let Some(tasks) = &mut policy.tasks {
            tasks.is_stdout_a_log = spec.is_stdout_a_log();
        }
        if let Some(version) = &spec.python {
            policy.software.push(alloc::format!("python-{version}"));
        }
        if spec.packages.is_some() {
            policy.software.push(crate::python::UV.into());
        }
        policy
    }

    fn is_permanent(&self, code: FailureCode) -> bool {
        matches!(
            code,
            FailureCode::ProgramNotFound
                | FailureCode::InterpreterNotFound
                | FailureCode::ArgumentsTooLong
                | FailureCode::GlobsTooLong
                | FailureCode::FolderNotShared
                | FailureCode::UnsafePath
                | FailureCode::InputMismatch
                | FailureCode::InputsTooLarge
                | FailureCode::EnvironmentFailed
        )
    }

    fn metadata(&self, _spec: &[u8], plans: &[&[u8]]) -> Metadata {
        if plans.is_empty() {
            return Metadata::new();
        }
        let count = plans.iter().map(|plan| PlanHead::of(plan).tasks).fold(0, u64::saturating_add);
        json::object([("tasks", count.into())])
    }

    fn payload(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        Payload { program: PlanHead::of(plan).program, task: shard }.encode()
    }

    fn shard_blobs(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex) -> Vec<Digest> {
        vec![PlanHead::of(plan).program.digest]
    }

    fn shard_uploads(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex) -> UploadLimit {
        let PlanHead { log_limit_bytes, has_outputs, .. } = PlanHead::of(plan);
        upload_limit(log_limit_bytes, has_outputs)
    }

    fn check_result(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex, result: &[u8]) -> u32 {
        verify::check_result(plan, result)
    }

    fn result_blobs(&self, _spec: &[u8], _plan: &[u8], result: &[u8]) -> Vec<Digest> {
        let result = TaskResult::decode(result).unwrap_or_default();
        let digests: BTreeSet<Digest> = result.slices().map(|slice| slice.digest).chain(result.checkpoint()).collect();
        digests.into_iter().collect()
    }

    fn check_blobs(
        &self,
        spec: &[u8],
        plan: &[u8],
        shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        let patterns = || {
            let Some(tasks) = Tasks::of(spec, plan) else { return Ok(Vec::new()) };
            Ok(tasks.output_patterns(PlanHead::of(plan).first + shard, tasks.values(shard, blobs)?))
        };
        let (required_count, has_workdir) = if PlanHead::of(plan).has_outputs {
            let spec: Spec = parse_checked(spec);
            (spec.required_count(), spec.workdir)
        } else {
            (0, false)
        };
        verify::check_blobs(result, patterns, required_count, has_workdir, blobs)
    }

    fn model(&self) -> ExecutionModel<'_> {
        ExecutionModel::Tasks(self)
    }
}

impl TaskAdapter for Command {
    fn check_tasks(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<u64, Vec<SpecFault>> {
        plan::check_tasks(&parse_checked(spec), blobs)
    }

    fn options_used(&self, spec: &[u8]) -> Vec<String> {
        crate::features::used_by(&fields::describe(), spec)
    }

    fn unrepeatable_option(&self, spec: &[u8]) -> Option<&'static str> {
        let spec: Spec = parse_checked(spec);
        if spec.checkpoint.is_empty() { spec.options.unrepeatable() } else { Some("checkpoints") }
    }

    fn default_memory_bytes(&self, spec: &[u8], gpu_count: u32) -> u64 {
        parse_checked::<Spec>(spec).options.default_memory_bytes(gpu_count)
    }

    fn accepts_files(&self) -> bool {
        true
    }

    fn plan_with_files(&self, spec: &[u8], trees: Vec<Vec<TreeEntry>>, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        if trees.iter().any(|files| !files.is_empty()) && parse_checked::<Spec>(spec).options.in_place.is_some() {
            let detail = "a job that runs in place cannot get another job's files as inputs; save those files into the \
                folder in which it runs";
            return Err(Fault::new(FailureCode::NotApplicable, detail));
        }
        plan::plan(spec, trees, blobs)
    }

    fn renumber(&self, plan: &[u8], first: ShardIndex) -> Vec<u8> {
        let mut body = PlanBody::of(plan);
        body.head.first = first;
        forge_spec::encoding::encode(&body)
    }

    fn needs(&self, plan: &[u8]) -> TaskNeeds {
        tasks::Layout::of(plan).needs
    }

    fn parameters(&self, plan: &[u8]) -> Vec<Parameter> {
        tasks::Layout::of(plan).parameters
    }

    fn place(&self, result: &[u8], place: forge_event::Place) -> Vec<u8> {
        task_result::place(result, place)
    }

    fn outcomes(&self, result: &Arc<[u8]>) -> Vec<TaskOutcome> {
        task_result::outcomes(result)
    }

    fn program(&self, spec: &[u8]) -> ProgramId {
        let spec = parse_checked::<Spec>(spec);
        match spec.env.get(BATCH_SCRIPT) {
            // Slurm users submit one script many times with different arguments, and those jobs can be compared.
            Some(script) if spec.options.in_place.is_some() => contents::program_id(KIND, script),
            // The manifest is left out, because it changes with the parameters' files and with every modification time.
            _ => contents::program_id(KIND, &spec.argv),
        }
    }

    fn product(&self, policy: &TaskPolicy, task: ShardIndex, result: &Arc<[u8]>) -> Product {
        contents::product(policy, task, result)
    }

    fn document(&self, tasks: u64, results: TaskResults<'_>) -> Vec<u8> {
        CommandResult { tasks, contents: contents::digest(results) }.encode()
    }
}
