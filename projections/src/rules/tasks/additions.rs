//! Open jobs, to which clients add tasks while they run.
//!
//! An addition names its first task, and is admitted only if that is the job's next one. A repeated or concurrent
//! request can therefore never add tasks twice, although the state remembers no request.
//!
//! Each addition becomes a stage of the job, and brings its spec as a patch to the job's spec. A *demand* is what a
//! task requires of its agent.

use crate::adapter::{Adapters, TaskAdapter};
use crate::jobs::{AddedStage, Addition, AdditionSummary, Job, Stage, patched_spec};
use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::base::blobs;
use crate::rules::base::jobs::unfinished_job;
use crate::rules::base::unmet_requirement::{check_schedulable, too_large_task};
use crate::world::{RetiredChange, World};
use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::limits::{INLINE_BYTES_MAX, OPEN_JOB_TASKS_MAX};
use forge_event::{Digest, Failure, RequestOrigin, Run, TasksAdded};

const ACTION: &str = "add tasks";
/// Maximum number of additions (requests that add tasks to an open job) with unfinished tasks in one job. Each addition
/// is a stage, and this limit keeps the positions of stages within a `u16`.
const UNFINISHED_MAX: usize = 4096;
/// Maximum total size of the specs and plans of the additions of tasks to one open job that are still unfinished.
const UNFINISHED_BYTES_MAX: usize = 16 << 20;
/// Maximum number of different parameters over all tasks of a job.
const PARAMETERS_MAX: usize = 256;

/// Checks whether tasks may be added to an open job.
pub fn admit(world: &World, by: Option<&RequestOrigin>, e: &TasksAdded, adapters: &dyn Adapters) -> Admitted {
    let job = unfinished_job(world, by, e.job, ACTION)?;
    ensure(u64::from(e.first) == job.shard_count, || Rejection::NotNextTask { first: e.first, next: job.shard_count })?;
    job.require_room_for_tasks()?;
    check_limits(job, e)?;
    if let Some(digest) = e.inputs.iter().find(|digest| world.tenants.blobs().usable(job.project(), digest).is_none()) {
        return Err(Rejection::not_found(format!("blob {digest}")));
    }

    let by = by.copied().unwrap_or_default();
    // An agent decides by the job's key whether to run its tasks in place.
    ensure(job.in_place().is_none() || by.key == job.by.key, || {
        Rejection::invalid_transition(ACTION, "all tasks of a job in place must come from one API key")
    })?;
    let adapter = job.adapter(adapters).tasks().expect("only jobs with tasks are open");
    let summary = summary_after(world, by, e, adapter);
    // A task's agent can read every blob of the job, so one submitter's tasks could read another's variables.
    ensure(!(summary.has_variables && summary.has_several_submitters), || {
        let reason =
            "if a job sets environment variables or has private blobs, all its tasks must come from one API key";
        Rejection::invalid_transition(ACTION, reason)
    })?;
    ensure(summary.parameters.len() <= PARAMETERS_MAX, || {
        let detail = format!(
            "a job is limited to {PARAMETERS_MAX} parameters; the added tasks must use parameter names that the job \
             already has"
        );
        Rejection::out_of_range("/spec/each", detail)
    })?;

    let stage = build_stage(world, by, e, adapter)?;
    // The job's own demand was checked at submission, so only a different one has to be checked here.
    if stage.demand != job.stages[0].demand {
        check_schedulable(world, &stage.demand, job.submitted.allow_wait)?;
    }
    let Some(Failure::TaskTooLarge(task, _)) = too_large_task(world, job, &stage) else { return Ok(()) };
    let detail = format!("task {task} needs more CPUs or memory than any agent has");
    Err(Rejection::Unschedulable { detail, remedies: Vec::new() })
}

/// Checks an addition against a job's limits on tasks and on unfinished additions.
fn check_limits(job: &Job, e: &TasksAdded) -> Admitted {
    ensure(e.count > 0, || Rejection::internal("a request to add tasks to a job must contain at least one task"))?;
    ensure(job.shard_count + u64::from(e.count) <= OPEN_JOB_TASKS_MAX, || {
        Rejection::invalid_transition(
            ACTION,
            format!("a job is limited to {OPEN_JOB_TASKS_MAX} tasks; open another job for the rest"),
        )
    })?;
    let bytes: usize = job.stages.iter().map(|stage| stage.spec(&job.submitted).len() + stage.plan_body.len()).sum();
    ensure(job.stages.len() <= UNFINISHED_MAX && bytes <= UNFINISHED_BYTES_MAX, || Rejection::TooManyJobs {
        detail: format!(
            "a job is limited to {UNFINISHED_MAX} unfinished additions of tasks, with {} MiB of specs in total; retry \
             when some have finished, and add more tasks per request",
            UNFINISHED_BYTES_MAX >> 20
        ),
    })
}

/// Returns the summary of an open job as it will be once the tasks of `e` have been added.
///
/// The summary holds what the limits need to know about the submission and all additions together. The first addition
/// starts it from the submission.
fn summary_after(world: &World, by: RequestOrigin, e: &TasksAdded, adapter: &dyn TaskAdapter) -> AdditionSummary {
    let job = &world.jobs[e.job];
    let is_private =
        |digest: &Digest| world.tenants.blobs().get(job.project(), digest).is_some_and(|blob| blob.is_private);
    let mut summary = job.additions().cloned().unwrap_or_else(|| AdditionSummary {
        parameters: adapter.parameters(&job.stages[0].plan_body),
        has_variables: job.submitted.inputs.iter().any(is_private),
        has_several_submitters: false,
    });
    summary.add_parameters(adapter.parameters(&e.plan_body));
    summary.has_variables |= e.inputs.iter().any(is_private);
    summary.has_several_submitters |= by.key != job.by.key;
    summary
}

/// Builds the stage that holds tasks added to an open job. Fails if their spec is invalid or has other options than the
/// job.
fn build_stage(
    world: &World,
    by: RequestOrigin,
    e: &TasksAdded,
    adapter: &dyn TaskAdapter,
) -> Result<Stage, Rejection> {
    let job = &world.jobs[e.job];
    let patched = patched_spec(&job.submitted.spec, &e.spec_patch);
    let patched = patched.ok_or_else(|| {
        Rejection::internal("the changes that added tasks make to their job's spec must be a JSON object")
    })?;
    let checked = adapter.check_spec(&patched, None);
    let spec = checked.map_err(|faults| Rejection::Invalid(faults.into_iter().map(Into::into).collect()))?.spec;
    ensure(spec.len().max(e.spec_patch.len()) + e.plan_body.len() <= INLINE_BYTES_MAX, || {
        let detail = "the spec and its plan exceed 64 KiB; add fewer tasks at a time";
        Rejection::invalid("/spec", "too_large_inline", detail)
    })?;

    // An addition may need further software, as when an executor's calls begin to use packages.
    let mut policy = adapter.policy(&spec);
    let software = core::mem::take(&mut policy.software);
    let mut inherited = adapter.policy(&job.submitted.spec);
    let inherited_software = core::mem::take(&mut inherited.software);
    // The addition's options must equal the job's original ones. If the time limit has been raised since, treat any
    // limit from the original up to the raised one as equal to the original.
    if let (Some(added_policy), Some(original_policy)) = (&mut policy.tasks, &inherited.tasks)
        && Some(added_policy.metering.time_limit) <= job.tasks().and_then(|tasks| tasks.raised_time_limit)
    {
        added_policy.metering.time_limit = added_policy.metering.time_limit.min(original_policy.metering.time_limit);
    }
    // Each addition has its own outputs, and an open job is never verified.
    for tasks in policy.tasks.iter_mut().chain(&mut inherited.tasks) {
        tasks.is_stdout_a_log = false;
    }
    let keeps_software = inherited_software.iter().all(|name| software.contains(name));
    ensure(keeps_software && policy == inherited, || {
        Rejection::out_of_range(
            "/spec",
            "added tasks must have the job's options, unchanged, and must require all of the software that the job \
             requires",
        )
    })?;
    // The stage demands what the job does, plus the further software and the agent features that its spec needs.
    let mut demand = job.stages[0].demand.clone();
    for name in software.into_iter().filter(|name| !inherited_software.contains(name)) {
        if let Err(position) = demand.required.software.binary_search(&name) {
            Arc::make_mut(&mut demand).required.software.insert(position, name);
        }
    }
    for option in adapter.options_used(&spec) {
        if !demand.features.contains(&option) {
            Arc::make_mut(&mut demand).features.extend([option]);
        }
    }

    Ok(Stage {
        shards: Run { first: e.first, last: e.first + e.count - 1 },
        plan_body: adapter.renumber(&e.plan_body, e.first).into(),
        planned: world.batch.index,
        demand,
        needs: adapter.needs(&e.plan_body).into(),
        kept_bytes: 0,
        added: Some(AddedStage { spec: spec.into(), unfinished_count: e.count.into() }),
        submitter: by.key,
        ..job.stages[0].clone()
    })
}

/// Adds tasks to an open job and queues them.
pub fn added(world: &mut World, by: Option<&RequestOrigin>, e: &TasksAdded, adapters: &dyn Adapters) {
    let by = by.copied().unwrap_or_default();
    let adapter = world.jobs[e.job].adapter(adapters).tasks().expect("only jobs with tasks are open");
    let summary = summary_after(world, by, e, adapter);
    let stage = build_stage(world, by, e, adapter).expect("admitted with this spec");
    let tasks = stage.shards;
    let record = Addition {
        job: e.job,
        tasks,
        recorded: world.batch.index,
        by,
        spec_patch: e.spec_patch.clone(),
        plan_body: stage.plan_body.clone(),
    };
    // The stage leaves the state once its tasks have finished, so a record of the addition goes to disk.
    world.batch.retired_changes.push(RetiredChange::AddAddition(Arc::new(record)));
    world.jobs.add_tasks(e.job, stage, summary);
    // The job holds the blobs of the new tasks, so that they cannot be deleted before those tasks run.
    blobs::reference_inputs(world, e.job, &e.inputs);
    world.scheduler.queue_shards(e.job, &world.jobs[e.job], &[tasks], world.batch.index, world.elapsed());
}
