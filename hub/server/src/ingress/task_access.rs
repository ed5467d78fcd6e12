//! Makes sure that an agent which runs a task can download only the blobs that this task reads.
//!
//! Every agent of a command job gets the job's *program*, a blob that describes all of its tasks and lists their files.
//! An agent therefore knows the digests of other tasks' inputs too, and knowing a digest must not be enough to download
//! a blob. Python jobs need no check per task: all calls of one plan read the same blobs, and the job itself references
//! those blobs, including the values of earlier jobs.

use super::blob_request::BlobRequest;
use super::state::RestState;
use crate::budget::{Class, Lane, Meter};
use crate::records;
use crate::storage::blobs::{Operation, Owner, View};
use axum::http::Method;
use forge_api::{Code, Problem};
use forge_event::{Digest, FailureCode, LeaseId};
use forge_projections::World;
use forge_projections::adapter::{Adapter, Blobs, Fault};
use forge_tasks::command::{self, Command, InputAccess, Payload, Slice};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

/// A byte range of a blob whose files all go to the same tasks. Agents download it under a digest of its own.
pub type Bundle = Slice;

/// Limits of `AccessCache`: the number of jobs' programs, and their memory. The program that was loaded last is kept
/// whatever its size.
const PROGRAMS_MAX: usize = 1024;
const CACHE_BYTES_MAX: u64 = 128 << 20;

/// Caches which blobs each task of a command job may read, so that the job's program (the blob that describes its
/// tasks) is not decoded for every download. The oldest entry comes first.
#[derive(Default)]
pub struct AccessCache(Mutex<VecDeque<(Slice, Arc<InputAccess>)>>);

impl AccessCache {
    fn get(&self, program: &Slice) -> Option<Arc<InputAccess>> {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, access) = entries.iter().rfind(|(cached, _)| cached == program)?;
        Some(access.clone())
    }

    fn get_or_load(&self, program: &Slice, blobs: &dyn Blobs) -> Result<Arc<InputAccess>, Fault> {
        if let Some(access) = self.get(program) {
            return Ok(access);
        }
        let access = Arc::new(InputAccess::load(program, blobs)?);
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Another request may have loaded the same program meanwhile.
        entries.retain(|(cached, _)| cached != program);
        let mut bytes: u64 = entries.iter().map(|(_, cached)| cached.memory_bytes()).sum();
        while entries.len() >= PROGRAMS_MAX || bytes + access.memory_bytes() > CACHE_BYTES_MAX {
            let Some((_, oldest)) = entries.pop_front() else { break };
            bytes -= oldest.memory_bytes();
        }
        entries.push_back((*program, access.clone()));
        Ok(access)
    }
}

/// Checks that the caller may download a blob that [`BlobRequest::blob`] has found.
///
/// # Errors
/// 404 if the caller runs a task that does not read the blob, or 503 if this node cannot read the list of the task's
/// files at present.
pub async fn check(rest: &RestState, request: &BlobRequest, digest: Digest) -> Result<(), Problem> {
    let Some((_, lease)) = request.lease() else { return Ok(()) };
    // The signed URLs of a built-in shard say exactly what it may read, so it needs no further check.
    if request.grant.as_ref().is_some_and(|grant| grant.operation != Operation::Task) {
        return Ok(());
    }
    let hub = &request.hub;
    let project = request.project;
    let not_found = || Problem::not_found(format!("blob {digest}"));
    let is_command = hub.read(|world| world.jobs.get(lease.job).is_some_and(|job| job.submitted.kind == command::KIND));
    // A HEAD request for an input reveals only the size, which the command's program states anyway.
    if (!is_command || request.method == Method::HEAD)
        && records::blobs::bytes_of(hub, Owner::GivenTo(project, lease.job), &digest)?.is_some()
    {
        return Ok(());
    }
    let Payload { program, .. } = hub.read(|world| payload_of(world, lease)).ok_or_else(not_found)?;
    if digest == program.digest
        || rest.task_access.get(&program).is_some_and(|access| access.is_shared(&digest))
        || records::blobs::is_checkpoint_of(hub, lease, &digest)?
    {
        return Ok(());
    }

    check_input(rest, request, lease, digest).await.map(drop)
}

/// Resolves a `digest` that stands for a byte range of a larger blob, which holds the files of several tasks. Returns
/// that range, or `None` if the digest is not such a range or the caller's task may not read it.
///
/// # Errors
/// 503 if this node cannot read the list of the task's files at present.
pub async fn find_bundle(rest: &RestState, request: &BlobRequest, digest: Digest) -> Result<Option<Bundle>, Problem> {
    let Some((_, lease)) = request.lease() else { return Ok(None) };
    if request.grant.as_ref().is_none_or(|grant| grant.operation != Operation::Task) {
        return Ok(None);
    }
    match check_input(rest, request, lease, digest).await {
        Err(problem) if problem.code == Code::NotFound => Ok(None),
        checked => Ok(checked?.bundle(&digest)),
    }
}

/// Checks that the blob `digest` is one of the inputs of the task that `lease` is for. On success, returns the access
/// rules for all tasks of that plan.
async fn check_input(
    rest: &RestState,
    request: &BlobRequest,
    lease: LeaseId,
    digest: Digest,
) -> Result<Arc<InputAccess>, Problem> {
    let hub = &request.hub;
    let project = request.project;
    let not_found = || Problem::not_found(format!("blob {digest}"));
    let Payload { program, task } = hub.read(|world| payload_of(world, lease)).ok_or_else(not_found)?;
    let state = rest.clone();
    let runtime = tokio::runtime::Handle::current();
    let work = move |meter: &Meter| -> Result<Option<Arc<InputAccess>>, Fault> {
        let mut view = View::new(&state.blobs, runtime.clone(), meter, project, None);
        view.owner = Owner::TasksOf(project, lease.job);
        let blobs = meter.watch(&view);
        let access = state.task_access.get_or_load(&program, &blobs)?;
        Ok(if access.allows(task, &digest, &blobs)? { Some(access) } else { None })
    };
    let user = hub.read(|world| world.tenants.user_of(world.jobs.get(lease.job)?.by.key));
    let lane = Lane { project: Some(project), user, class: Class::Check };
    let cause = match rest.budget.run(lane, work).await {
        Ok(Ok(access)) => return access.ok_or_else(not_found),
        Ok(Err(fault)) if fault.code == FailureCode::BlobLost => return Err(records::blobs::blob_problem(fault)),
        Ok(Err(fault)) => fault.detail,
        Err(error) => error.to_string(),
    };
    // An agent waits after a 503, whereas a 404 would cost the task an attempt.
    Err(Problem::new(Code::BlobStoreUnavailable, format!("failed to read the list of the task's files: {cause}")))
}

/// Returns what the agent with this lease was told to run: the task's number and the blob that describes the job's
/// tasks. Returns `None` if the job is not a command job, or if the task's stage is no longer in the state.
fn payload_of(world: &World, lease: LeaseId) -> Option<Payload> {
    let job = world.jobs.get(lease.job).filter(|job| job.submitted.kind == command::KIND)?;
    let stage = job.stage_of(lease.shard)?;
    Payload::decode(&Command.payload(stage.spec(&job.submitted), &stage.plan_body, stage.local(lease.shard)))
}
