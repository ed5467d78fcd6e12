//! What one task runs, worked out by the same code as on an agent.

use super::table::{Rows, TaskTable};
use crate::handle::Hub;
use crate::records::blobs::{blob_problem, bytes_of};
use crate::records::{self, JobSnapshot};
use crate::requester::Requester;
use crate::storage::blobs::Owner;
use forge_api::invocation::{TaskInputFile, TaskInvocation};
use forge_api::{Code, Problem};
use forge_event::{Digest, FailureCode, ProjectId, ShardIndex, UserId};
use forge_projections::adapter::{Blobs, Fault, MemoryCause};
use forge_projections::jobs::patched_spec;
use forge_tasks::command::comparison::Planned;
use forge_tasks::command::variables::HIDDEN;
use forge_tasks::command::{self, InputFile, Program, Spec, TreeEntry, escape_braces};
use forge_tasks::python::{self, Source};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

const CALL_SCRIPT: &str = ".forge/call.py";
const FILES: MemoryCause = MemoryCause { pointer: "/spec", fix: "use a job with fewer input files" };

/// What one task runs (its command line, environment variables and resources), and its input files.
pub struct Found {
    pub invocation: TaskInvocation,
    /// Where each of the invocation's `inputs` is stored.
    pub entries: Vec<TreeEntry>,
}

/// Works out the command line, the environment variables and the input files of task number `n` of a job.
pub async fn look_up(requester: &Requester, job: &JobSnapshot, n: &str) -> Result<Found, Problem> {
    let table = TaskTable::of(job)?;
    let task = table.number(n)?;
    let row = table.query(requester, move |rows| Ok(rows.entry(task)?.row)).await?;
    // A retry reuses the original job's results even if it has other inputs, so describe the task from the job that
    // defined it.
    let source = row.map_or(table.id, |row| row.described_by());
    let deleted = || Problem::new(Code::NotFound, format!("task {task} ran in job {source}, which has been deleted"));
    let table = TaskTable::of(&job.other(source)?.ok_or_else(deleted)?)?;
    let owner = Owner::TasksOf(table.job.project(), source);
    let hub = requester.hub.clone();
    let caller = requester.user;
    table.query_as(requester, owner, move |rows| describe(&hub, rows, task, caller)).await
}

/// Rebuilds what a task runs from its spec and plan. Unless `caller` is the user who submitted the task, the values of
/// its environment variables are hidden and its private blobs are left out.
fn describe(hub: &Hub, rows: Rows<'_>, task: ShardIndex, caller: Option<UserId>) -> Result<Found, Problem> {
    let TaskTable { id, job, .. } = rows.table;
    let unreadable =
        || Problem::new(Code::NotFound, format!("this release of the hub cannot read the plan of task {task} of {id}"));
    let adapter = hub.adapters().adapter(&job.submitted.kind, job.submitted.adapter_version);
    let adapter = adapter.and_then(|adapter| adapter.tasks()).ok_or_else(unreadable)?;
    let stage = job.stages.first().ok_or_else(unreadable)?;
    // A task beyond the planned stage was added later, and its addition has its own spec, plan and submitter.
    let (spec, plan, position, submitter) = if task <= stage.shards.last {
        (job.submitted.spec.clone(), stage.plan_body.clone(), task, stage.submitter)
    } else {
        let added = rows.reader.addition(*id, task).map_err(records::unreadable)?.ok_or_else(unreadable)?;
        let spec = patched_spec(&job.submitted.spec, &added.spec_patch).ok_or_else(unreadable)?;
        (spec.to_string().into_bytes(), added.plan_body, task - added.tasks.first, added.by.key)
    };

    let payload = adapter.payload(&spec, &plan, position);
    let recipe = if job.submitted.kind == command::KIND {
        rows.blobs.reserve(2 * Planned::memory_bytes(&plan), FILES).map_err(blob_problem)?;
        of_command(&payload, task, rows.blobs)
    } else {
        of_call(&payload, task, rows.blobs)
    };
    let Recipe { argv, mut env, mut spec, mut files, pickles, packages, inline_inputs } =
        recipe.map_err(blob_problem)?;
    let unsent = files.extract_if(.., |file| file.entry.is_placeholder());
    let placeholders = unsent.map(|file| file.entry.into()).collect();
    check_stored(hub, job.project(), &files)?;
    let is_submitter = hub.read(|world| world.tenants.user_of(submitter)) == caller;
    for digest in pickles {
        let bytes = rows.blobs.bytes(&digest).map_err(blob_problem)?;
        if is_submitter || bytes_of(hub, Owner::Project(job.project()), &digest)?.is_some() {
            files.push(TreeEntry::of_blob(format!(".forge/blobs/{}", digest.hex()), digest, bytes).into());
        }
    }
    if !is_submitter {
        spec.env.values_mut().for_each(|value| *value = HIDDEN.into());
        env.extend(spec.env.clone());
    }

    let needs = adapter.needs(&plan);
    let mut resources = stage.demand.resources();
    if let Some(cpus) = &needs.cpus {
        resources.cpus = cpus.of(position);
    }
    if let Some(memory_mib) = &needs.memory_mib {
        resources.memory_bytes = u64::from(memory_mib.of(position)) << 20;
    }
    // The task's last attempt may have had a higher memory limit than the job requested.
    let raised_bytes = rows.entry(task)?.result().map_or(0, |result| result.memory_limit_bytes);
    resources.memory_bytes = resources.memory_bytes.max(raised_bytes.min(spec.options.max_memory_bytes.unwrap_or(0)));

    let listed = |file: &InputFile| TaskInputFile {
        entry: file.entry.clone().into(),
        shared: file.is_shared,
        writable: file.is_writable,
    };
    let invocation = TaskInvocation {
        job: id.to_string(),
        task,
        argv,
        env,
        spec,
        resources: resources.into(),
        packages,
        inputs: files.iter().map(listed).collect(),
        inline_inputs,
        placeholders,
    };
    let entries = Vec::from_iter(files.into_iter().map(|file| file.entry));
    Ok(Found { invocation, entries })
}

/// Checks that the project still has these files. Inputs that came from an earlier job are deleted with that job.
fn check_stored(hub: &Hub, project: ProjectId, files: &[InputFile]) -> Result<(), Problem> {
    let mut seen = BTreeSet::new();
    for InputFile { entry, .. } in files {
        if let Some(slice) = entry.stored().filter(|slice| slice.bytes > 0 && seen.insert(slice.digest))
            && bytes_of(hub, Owner::Project(project), &slice.digest)?.is_none()
        {
            let detail = format!("the input `{}` has been deleted, alone or with the job that wrote it", entry.path);
            return Err(Problem::new(Code::NotFound, detail));
        }
    }
    Ok(())
}

/// The part of a [`TaskInvocation`] that depends on the job's kind.
#[derive(Default)]
struct Recipe {
    argv: Vec<String>,
    env: BTreeMap<String, String>,
    spec: Spec,
    files: Vec<InputFile>,
    /// The blobs that a Python call reads, such as its pickled function and arguments.
    pickles: BTreeSet<Digest>,
    packages: Vec<String>,
    inline_inputs: BTreeMap<String, String>,
}

fn bad_payload() -> Fault {
    Fault::new(FailureCode::BadPayload, "the stored description of what the task runs is malformed")
}

/// Works out the arguments, variables and input files of a `command` task from its payload.
fn of_command(payload: &[u8], task: ShardIndex, blobs: &dyn Blobs) -> Result<Recipe, Fault> {
    let payload = command::Payload::decode(payload).ok_or_else(bad_payload)?;
    let program = Program::load(&payload.program, blobs)?;
    let invocation = program.invocation(payload.task, task, blobs)?;
    let mut files = [program.shared_inputs(), &invocation.inputs[..]].concat();
    let access = command::InputAccess::load(&payload.program, blobs)?;
    for file in &mut files {
        access.locate(&mut file.entry);
    }
    Ok(Recipe {
        argv: invocation.argv,
        env: invocation.env.into_iter().collect(),
        spec: program.spec_of_task(payload.task, blobs)?,
        files,
        ..Recipe::default()
    })
}

/// Describes a Python call as an equivalent command: a script that loads the pickled function and arguments, which
/// become input files.
fn of_call(payload: &[u8], task: ShardIndex, blobs: &dyn Blobs) -> Result<Recipe, Fault> {
    let payload = python::Payload::decode(payload).ok_or_else(bad_payload)?;
    let python = payload.load_spec(blobs)?;
    let item = payload.calls(&python, 1, blobs)?.pop().ok_or_else(bad_payload)?.pickle;
    let sources = BTreeMap::from([("function", python.function.clone()), ("items", python.items.clone())]);
    let mut pickles: BTreeSet<Digest> =
        sources.values().filter_map(Source::blob).chain(python.objects.clone()).collect();
    let mut arguments = BTreeMap::new();
    for (position, job) in python.argument_jobs.iter().enumerate() {
        let digests = Vec::from_iter(payload.argument(position, blobs)?.iter().map(|part| part.digest));
        pickles.extend(&digests);
        arguments.insert(job, digests);
    }

    let mut files = python.module_files(blobs)?;
    // The modules must be writable, because a call adds its own files to their folders.
    files.iter_mut().for_each(|file| file.is_writable = true);
    // With `position` and `modules`, a client can repeat the other calls of the same spec without asking for each.
    let call = json!({
        "sources": sources,
        "arguments": arguments,
        "item": [item.start, item.end],
        "position": payload.task,
        "modules": python.modules,
        "workdir": python.folder(),
    });
    let inline_inputs = BTreeMap::from([
        (CALL_SCRIPT.into(), include_str!("call.py").into()),
        (".forge/call.json".into(), call.to_string()),
    ]);

    let argv = vec![format!("python{}", python.python), CALL_SCRIPT.into()];
    let mut spec = Spec { argv: argv.clone(), ..python.settings() };
    spec.env.values_mut().for_each(|value| *value = escape_braces(value));
    // The command starts at the root of the modules, whereas a call's outputs are relative to its working directory.
    for pattern in spec.outputs.iter_mut().chain(&mut spec.optional_outputs) {
        pattern.insert_str(0, &escape_braces(&python.workdir_prefix()));
    }
    let mut env = python.env.clone();
    env.insert("FORGE_TASK".into(), task.to_string());
    env.insert("FORGE_SEED".into(), python.item_seed(task).to_string());
    Ok(Recipe { argv, env, spec, files, pickles, packages: python.packages.clone().unwrap_or_default(), inline_inputs })
}
