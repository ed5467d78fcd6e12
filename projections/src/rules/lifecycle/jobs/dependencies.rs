//! Jobs that run after others: which dependencies are admitted, and how a failure reaches the jobs that wait for it.
//!
//! A job lists its dependencies in `after`. A dependency can name a `folder` in which the job's tasks get that
//! dependency's outputs. A *retired* job has finished and left the state.

use crate::adapter::Adapter;
use crate::jobs::{Job, JobState};
use crate::rejection::{Admitted, FieldFault, Rejection, ensure};
use crate::remedy::Remedy;
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::fail;
use crate::rules::execution;
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::format;
use forge_contract::limits::is_dependency_folder;
use forge_event::limits::{DEPENDENCIES_MAX, INLINE_BYTES_MAX};
use forge_event::{Dependency, Failure, JobId, JobSubmitted, ProjectId, UserId};

/// Maximum number of dependencies of a project's unfinished jobs together. It also bounds the number of jobs that are
/// waiting, and so the cost of the event that ends a dependency.
const PROJECT_DEPENDENCIES_MAX: u64 = 5120;
/// Maximum number of dependencies of one user's unfinished jobs. It is lower than the project's limit, so that one user
/// cannot use that limit up.
const USER_DEPENDENCIES_MAX: u64 = 4096;
/// An upper bound on the encoded size of a dependency without its folder.
const DEPENDENCY_BYTES: usize = 16;

/// Checks that a job of `project` can depend on `dependency`, which is at `position` in its `after`.
///
/// # Errors
/// If the dependency is not a job of the project, or can no longer succeed. A job that has moved from the state to disk
/// is accepted only if the submitting node has marked the dependency as [met](Dependency::is_met), or if the job has
/// been [loaded back](World::reinstate).
pub fn check_dependency(world: &World, project: ProjectId, position: usize, dependency: &Dependency) -> Admitted {
    let id = dependency.job;
    let pointer = format!("/after/{position}/job");
    // Another project's job and a deleted job are treated as if they did not exist.
    let job = world.jobs.get(id).filter(|job| job.project() == project && !world.jobs.deleted().contains_key(&id));
    if let Some(job) = job {
        // Reject an imported recheck, which has results for only some of its tasks.
        require_ordinary(id, job, "depend on the job")?;
    }
    let reject = |code: &str, detail, remedy| {
        Err(Rejection::BadReference(alloc::vec![FieldFault { pointer, code: code.into(), detail, fix: None }], remedy))
    };
    match job.map(|job| job.state) {
        // The submitting node has seen that the job belongs to the project and has ended as required.
        None if dependency.is_met && world.jobs.may_be_retired(id) => Ok(()),
        None => reject("unknown_job", format!("job {id} does not exist in this project"), Remedy::FindJob),
        Some(state @ (JobState::Failed | JobState::Cancelled)) if !dependency.accepts_failure => {
            let remedy = Remedy::ReplaceDependency(id, dependency.folder.clone());
            reject("dependency_failed", format!("dependency {id} {}", state.outcome()), remedy)
        }
        Some(_) => Ok(()),
    }
}

/// Checks the dependencies of a job that `user` has submitted.
pub fn admit(world: &World, user: Option<UserId>, e: &JobSubmitted, adapter: &dyn Adapter) -> Admitted {
    let folders = || e.after.iter().filter_map(|dependency| dependency.folder.as_deref());
    ensure(e.after.len() <= DEPENDENCIES_MAX && folders().all(is_dependency_folder), || {
        Rejection::internal("the job has too many dependencies, or an invalid folder name for a dependency's outputs")
    })?;
    let bytes = e.spec.len() + e.after.len() * DEPENDENCY_BYTES + folders().map(str::len).sum::<usize>();
    // The event has to fit into a batch. A single dependency is always allowed, so that any job can be retried.
    ensure(e.after.len() <= 1 || bytes <= INLINE_BYTES_MAX, || {
        let detail = "the dependencies are too large: with the job's spec, they exceed 64 KiB; use fewer dependencies, \
            or shorter folder names";
        Rejection::invalid("/after", "too_large_inline", detail)
    })?;
    let mut seen = BTreeSet::new();
    for (position, dependency) in e.after.iter().enumerate() {
        let id = dependency.job;
        ensure(seen.insert(id), || {
            Rejection::out_of_range(&format!("/after/{position}/job"), format!("{id} is listed more than once"))
        })?;
        ensure(dependency.folder.is_none() || adapter.tasks().is_some_and(|tasks| tasks.accepts_files()), || {
            let detail = format!("a `{}` job has no folder for the outputs of {id}", e.kind);
            let fix = format!("omit the folder; once {id} has succeeded, a file field accepts `{id}:FILE`");
            let pointer = format!("/after/{position}/folder");
            Rejection::Invalid(alloc::vec![FieldFault {
                pointer,
                code: "not_supported".into(),
                detail,
                fix: Some(fix)
            }])
        })?;
        check_dependency(world, e.project, position, dependency)?;
    }
    check_totals(world, user, e)
}

/// Checks that a submitted job's kind supports the reuse of results that it asks for.
pub fn check_reuse(e: &JobSubmitted, adapter: &dyn Adapter) -> Admitted {
    let mut reuses = e.after.iter().filter_map(|after| after.reuse);
    let Some(reuse) = reuses.next() else { return Ok(()) };
    ensure(execution::supports_reuse(adapter, reuse) && !e.is_open && reuses.next().is_none(), || {
        Rejection::out_of_range(
            "/after",
            "only a new command job that is not open for more tasks can reuse another job's results, and only those of \
             one job",
        )
    })
}

/// Checks that the user and the project have room for the dependencies of a submitted job.
fn check_totals(world: &World, user: Option<UserId>, e: &JobSubmitted) -> Admitted {
    let added_count = e.after.len() as u64;
    let project_count = world.jobs.load(e.project).dependency_count;
    // If the whole project stays within one user's limit, there is no need to count the user's own.
    if added_count == 0 || project_count + added_count <= USER_DEPENDENCIES_MAX {
        return Ok(());
    }
    let jobs = world.jobs.of_project_before(e.project, JobId(u64::MAX)).map(|job| &world.jobs[job]);
    let own_unfinished = jobs.filter(|job| job.ended.is_none() && world.tenants.user_of(job.by.key) == user);
    let own_count: u64 = own_unfinished.map(|job| job.submitted.after.len() as u64).sum();
    ensure(own_count + added_count <= USER_DEPENDENCIES_MAX, || Rejection::TooManyJobs {
        detail: format!(
            "your unfinished jobs already have {own_count} dependencies, and the limit is {USER_DEPENDENCIES_MAX}; \
             retry when some have finished"
        ),
    })?;
    ensure(project_count + added_count <= PROJECT_DEPENDENCIES_MAX, || Rejection::TooManyJobs {
        detail: format!(
            "the unfinished jobs of project {} already have {project_count} dependencies, and the limit is \
             {PROJECT_DEPENDENCIES_MAX}; retry when some have finished",
            e.project
        ),
    })
}

/// Fails the jobs with a dependency that did not succeed, which in turn fails their own dependents. Those that do not
/// fit into this batch stay on the list, which wakes the leader again.
pub fn fail_unmet(d: &mut Decider<'_>) {
    while let Some((job, unmet)) = d.world.jobs.dependencies().first_unmet()
        && !d.is_full()
    {
        fail(d, job, Failure::Dependency { job: unmet.dependency, was_cancelled: unmet.state == JobState::Cancelled });
    }
}

/// Checks that the results of `job` may be used by another job, for example as a dependency or for a retry. `action`
/// describes that use in the error.
///
/// # Errors
/// [`Rejection::InvalidTransition`] if the job is a *recheck*: a job from an earlier format of the state that reran
/// only a sample of another job's tasks, and so lacks most results.
pub fn require_ordinary(id: JobId, job: &Job, action: &str) -> Admitted {
    let Some(recheck) = &job.submitted.recheck else { return Ok(()) };
    let reason = format!("{id} is a recheck, which ran only a sample of its tasks; use {} instead", recheck.job);
    Err(Rejection::invalid_transition(action, reason))
}
