//! Open jobs, to which a client adds tasks while they run. Each addition is a stage that starts at once.

use crate::adapter::Adapters;
use crate::jobs::{Job, Stage};
use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::jobs::admit::{check_spec, open_job};
use crate::rules::jobs::obstacle::too_large_task;
use crate::world::World;
use alloc::format;
use alloc::vec::Vec;
use forge_event::*;

/// Maximum number of additions to a job, of their tasks, and of the bytes in their specs and plans.
const ADDITIONS_MAX: usize = 4096;
const TASKS_MAX: u64 = 10_000_000;
const ADDED_BYTES_MAX: usize = 16 << 20;

pub fn admit(world: &World, by: Option<&RequestOrigin>, e: &TasksAdded, adapters: &dyn Adapters) -> Admitted {
    const ACTION: &str = "add tasks";
    let job = open_job(world, by, e.job, ACTION)?;
    let reject = |reason: &str| Rejection::invalid_transition(ACTION, reason);
    job.require_room_for_tasks()?;
    // A task's agent can read all that its job holds.
    let blobs = world.tenants.blobs();
    let project = job.project();
    let is_private = |digest| blobs.get(project, &digest).is_some_and(|blob| blob.is_private);
    let is_shared = job.stages.iter().any(|stage| stage.submitter != by.and_then(|by| by.key));
    let held = || blobs.held_by(project, e.job).into_iter().map(|(digest, _)| digest);
    ensure(!is_shared || !held().chain(e.inputs.iter().copied()).any(is_private), || {
        reject("if a job sets environment variables, all of its tasks must come from one API key")
    })?;
    ensure(e.count > 0 && e.spec.len() + e.plan_body.len() <= limits::INLINE_BYTES_MAX, || {
        Rejection::invalid(
            "/spec",
            "too-large-inline",
            "the spec and its plan exceed 64 KiB; add fewer tasks at a time",
        )
    })?;
    let adapter = job.adapter(adapters);
    check_spec(adapter, &e.spec, &e.inputs, None)?;
    ensure(adapter.policy(&e.spec) == adapter.policy(&job.submitted.spec), || {
        Rejection::out_of_range("/spec", "added tasks must have the job's options and need the same software")
    })?;
    if let Some(digest) = e.inputs.iter().find(|digest| world.tenants.blobs().usable(job.project(), digest).is_none()) {
        return Err(Rejection::not_found(format!("blob {digest}")));
    }
    let bytes: usize = job.stages.iter().map(|stage| stage.spec(&job.submitted).len() + stage.plan_body.len()).sum();
    ensure(
        job.stages.len() <= ADDITIONS_MAX
            && bytes <= ADDED_BYTES_MAX
            && job.shard_count + u64::from(e.count) <= TASKS_MAX,
        || {
            reject(&format!(
                "a job is limited to {ADDITIONS_MAX} additions, with {TASKS_MAX} tasks and {} MiB of specs; open another",
                ADDED_BYTES_MAX >> 20
            ))
        },
    )?;
    let too_large = too_large_task(world, job, &stage(job, e, world.batch.index, adapters));
    let Some(Failure::TaskTooLarge(task, _)) = too_large else { return Ok(()) };
    let detail = format!("task {task} needs more cores or memory than any agent has");
    Err(Rejection::Unschedulable { detail, remedies: Vec::new() })
}

fn stage(job: &Job, e: &TasksAdded, planned: EventIndex, adapters: &dyn Adapters) -> Stage {
    let adapter = job.adapter(adapters).tasks().expect("only jobs with tasks are open");
    let first = job.shard_count as ShardIndex;
    Stage {
        shards: Run { first, last: first + e.count - 1 },
        plan_body: adapter.renumber(&e.plan_body, first).into(),
        planned,
        needs: adapter.needs(&e.plan_body).into(),
        added_spec: Some(e.spec[..].into()),
        ..job.stages[0].clone()
    }
}

pub fn added(world: &mut World, by: Option<&RequestOrigin>, e: &TasksAdded, adapters: &dyn Adapters) {
    let stage =
        Stage { submitter: by.and_then(|by| by.key), ..stage(&world.jobs[e.job], e, world.batch.index, adapters) };
    let shards = stage.shards;
    world.jobs.add_tasks(e.job, stage);
    world.tenants.blobs_mut().hold_inputs(world.jobs[e.job].project(), e.job, &e.inputs);
    world.scheduler.queue_shards(e.job, &world.jobs[e.job], &[shards], world.batch.index);
}
