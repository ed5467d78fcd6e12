//! The steps from each cluster format to the next, for what `#[serde(default)]` cannot express. A step never changes
//! once its format has been released.
//!
//! Every node and every auditor takes the steps separately, so they depend on nothing but the state.

use crate::adapter::Adapters;
use crate::rules::base::served_keys;
use crate::rules::tasks;
use crate::scheduler::{Rerun, ShardState};
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{JobCancelRequested, JobId, RequeueReason, Run, ShardIndex};

/// Converts a state from the format before `format` to that format.
pub(super) fn convert_to(world: &mut World, format: u8) {
    match format {
        3 => to_format_3(world),
        5 => to_format_5(world),
        _ => {}
    }
}

/// Format 2 also pauses leases while some agents are connected. Such a pause must not wait for another to connect.
fn to_format_3(world: &mut World) {
    if world.agents.connected_count() > 0 {
        world.agents.losses_mut().note_reachable();
    }
}

/// Format 5 tells agents apart by the providers that projects allow, knows which API key has started an agent, and
/// keeps totals for fair shares.
fn to_format_5(world: &mut World) {
    for project in Vec::from_iter(world.tenants.project_ids()) {
        for provider in Vec::from_iter(world.scheduler.fleet().allowed_providers(project)) {
            world.scheduler.fleet_mut().name_provider(provider, |id| &world.agents[id].capabilities);
        }
    }
    served_keys::infer_starters(world);
    world.scheduler.reset_claims(&world.jobs);
}

/// Adapts the unfinished jobs of tasks that format 1 or 2 has left. Decisions have to follow, so this is part of the
/// `cluster.upgraded` event instead of the conversion.
pub(super) fn continue_tasks_of_format_2(world: &mut World, adapters: &dyn Adapters) {
    let unfinished = world.jobs.iter().filter(|(_, job)| job.ended.is_none() && job.has_tasks());
    for id in Vec::from_iter(unfinished.map(|(id, _)| id)) {
        world.working_on(id);
        if world.jobs[id].submitted.recheck.is_some() {
            let reason = Some("rechecks have been removed; run the original job with verification".into());
            world.jobs.request_cancellation(&JobCancelRequested { job: id, reason }, world.batch.index);
        }
        world.jobs.identify_program(id, world.jobs[id].adapter(adapters));
        if world.scheduler.work(id).is_some() {
            rerun_unsettled_tasks(world, id);
        }
    }
}

/// Starts afresh whatever format 2 had not settled about a job's tasks, because it has not recorded what each agent
/// reported. Failures that are not final and unverified results run again, and excluded agents get another chance.
fn rerun_unsettled_tasks(world: &mut World, id: JobId) {
    for agent in world.jobs[id].stages[0].demand.excluded.clone() {
        world.jobs.set_excluded(id, agent, false);
    }
    let job = &world.jobs[id];
    let accepted = world.batch.index;
    world.scheduler.update(id, job, |work| {
        for task in work.recorded(Run { first: 0, last: ShardIndex::MAX }) {
            if let ShardState::Pending(agent) = *work.state(task) {
                let attempt = work.history(task).last_attempt + 1;
                work.rerun(job, task, Rerun { agent, attempt, reason: RequeueReason::Probed, accepted });
            }
        }
    });
    if let Some(computed) = job.task_verification().map(|verification| verification.computed.clone()) {
        world.verification.spot_checks_mut().drop_checks_of_tasks(id);
        tasks::recall::rerun(world, id, &computed);
    }
}
