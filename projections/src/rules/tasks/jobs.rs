//! What submitting, admitting and finishing mean for a job of tasks.

use super::verifiers;
use crate::adapter::TaskAdapter;
use crate::jobs::Job;
use crate::rejection::{Admitted, FieldFault, Rejection, ensure};
use crate::rules::base::unmet_requirement::what_others_lack;
use crate::tenants::Outputs;
use crate::world::World;
use alloc::format;
use forge_event::{Failure, JobId, JobSubmitted, StagePlanned};

/// Checks that a submitted job can be verified: its tasks can be repeated on a second machine, and a second machine is
/// available unless the job may wait for one.
pub fn check_verifiable(world: &World, e: &JobSubmitted, adapter: &dyn TaskAdapter) -> Admitted {
    let unmet_requirement =
        if e.is_open { Some("tasks that are added while it runs") } else { adapter.unrepeatable_option(&e.spec) };
    if let Some(unmet_requirement) = unmet_requirement {
        let detail =
            format!("a job with {unmet_requirement} cannot be verified; leave out either that feature or `verify`");
        return Err(Rejection::out_of_range("/verify", detail));
    }
    // A job that may wait can be submitted before its second machine has connected.
    if e.allow_wait {
        return Ok(());
    }
    let demand = world.demand_of(e, adapter);
    // A job that no agent can run at all is rejected for that reason.
    let has_one_machine = world.agents_for(&demand).take(2).count() == 1 && world.pools_for(&demand).next().is_none();
    ensure(!has_one_machine, || {
        let lacking = what_others_lack(world, &demand, |id| !world.scheduler.fleet().meets(id, &demand));
        Rejection::Invalid(alloc::vec![FieldFault {
            pointer: "/verify".into(),
            code: "out_of_range".into(),
            detail: format!(
                "verification needs a second machine, but only one connected agent can run the job{lacking}"
            ),
            fix: Some("connect another agent, set `allow_wait`, or leave out `verify`".into()),
        }])
    })
}

/// Checks that a plan has all of a job's tasks.
pub fn check_plan(job: &Job, e: &StagePlanned) -> Admitted {
    let has_reused_tasks = job.reused.tasks.0.last().is_none_or(|reused| reused.last <= e.shards.last);
    ensure(e.last && has_reused_tasks, || {
        Rejection::internal("a job with tasks must have one stage, which includes all reused tasks")
    })
}

/// Prepares a job whose tasks have just been queued.
pub fn admitted(world: &mut World, id: JobId) {
    if world.jobs[id].task_verification().is_some() {
        verifiers::choose_independence(world, id);
    }
    // All of the job's tasks may have been reused, in which case the job is already complete.
    world.jobs.conclude(id, world.batch.index);
}

/// Handles the end of a job of tasks. For a verified job, it records whether verification was completed, which
/// determines the task outcomes that clients see. The job keeps its files even if it has failed, because its task
/// outcomes refer to them.
pub fn finished(world: &mut World, id: JobId) {
    let job = &world.jobs[id];
    let project = job.project();
    if job.task_verification().is_some() {
        // Failed or cancelled tasks leave the verification of the others intact, whereas other failures cut it short.
        let has_ended_normally = matches!(job.error, None | Some(Failure::Tasks { .. } | Failure::Cancelled(_)));
        let is_verified = has_ended_normally && job.is_complete();
        world.jobs.end_verification(id, is_verified);
    }
    // Record the agents behind the results, so that a later verdict against one of them can recall this job.
    if !world.jobs[id].withholds_results() {
        world.jobs.set_contributors(id, world.scheduler.track_records().contributors(id).collect());
    }
    world.tenants.blobs_mut().finish_job(project, id, Outputs::Keep, world.at);
}
