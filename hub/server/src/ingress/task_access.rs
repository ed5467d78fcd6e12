//! Restricts the downloads under a task's lease to the blobs that it reads.
//!
//! A command's program lists the files of all its tasks, so knowing a digest proves nothing. The Python calls of one
//! plan all read the same blobs, none of which comes from their attempts: the job holds the values of earlier jobs.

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

/// The part of a blob that holds one task's files.
pub type Bundle = Slice;

/// Limits of the cache. The program that was loaded last is kept whatever its size.
const PROGRAMS_MAX: usize = 1024;
const CACHE_BYTES_MAX: u64 = 128 << 20;

/// A cache of decoded programs, oldest first.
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
/// 404 if the caller runs a task that does not read the blob, or 503 if the node cannot tell yet.
pub async fn check(rest: &RestState, request: &BlobRequest, digest: Digest) -> Result<(), Problem> {
    let Some((_, lease)) = request.lease() else { return Ok(()) };
    // A built-in shard has a signature for each of its blobs.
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

/// Returns the range of a stored blob that the caller's task knows by `digest`, if it may read such a bundle.
///
/// # Errors
/// 503 if the node cannot tell yet.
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

/// Checks that a command's program lists a blob for the task of this lease.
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

/// Returns the payload of a lease, or `None` if it is not a command's or its stage has left the state.
fn payload_of(world: &World, lease: LeaseId) -> Option<Payload> {
    let job = world.jobs.get(lease.job).filter(|job| job.submitted.kind == command::KIND)?;
    let stage = job.stage_of(lease.shard)?;
    Payload::decode(&Command.payload(stage.spec(&job.submitted), &stage.plan_body, stage.local(lease.shard)))
}
