//! Routes each event to the subsystems that it concerns.

use super::base::jobs::enforce_shard_quota;
use super::base::trust::set_level;
use super::base::{agents, recall, served_keys};
use super::lifecycle::{blobs, credits, jobs, outages, results, scheduling, trust};
use super::{builtin, execution, pools, task_leases, tasks};
use crate::adapter::Adapters;
use crate::world::{World, job_of};
use forge_event::{
    AgentStopping, AgentUndrained, Event, MachineEnded, MachineRequested, NodeLost, NodeRemoved, PoolDeferred,
    PoolForgotten, PoolLost, RequestOrigin, RequeueReason,
};

/// Applies one event to the subsystems that it concerns, and then refreshes what depends on its job.
///
/// `by` is the request behind the event, if there is one. Applying never fails, because every check was made when the
/// event was admitted or decided.
pub(super) fn apply(world: &mut World, by: Option<&RequestOrigin>, event: &Event, adapters: &dyn Adapters) {
    let now = world.now();
    let job = job_of(now.index, event);
    if let Some(job) = job {
        // Name the job that is suspected if applying this event panics.
        world.working_on(job);
    }
    match event {
        Event::NodeInvited(e) => world.cluster.add_invite(e, now.index, by.and_then(|by| by.key)),
        Event::NodeInviteRevoked(_)
        | Event::ClusterDeclared(_)
        | Event::ClusterFormed(_)
        | Event::NodeAdmitted(_)
        | Event::NodeMoved(_)
        | Event::SegmentArchived(_) => {
            world.cluster.apply(event, now);
        }
        Event::LeaderStarted(_) | Event::LeaderResumed(_) => {
            // Agents could not reconnect while no leader was at work, so they get that time in addition.
            world.agents.losses_mut().skip_outage(world.cluster.timeline().since_last_batch());
            world.cluster.apply(event, now);
        }
        Event::LogPruned(_) | Event::ClockRead(_) | Event::UpgradeStarted(_) => world.cluster.apply(event, now),
        Event::ClusterUpgraded(e) => super::upgrades::upgraded(world, e, adapters),
        Event::JobReplanned(e) => super::upgrades::replanning::replanned(world, e, adapters),
        Event::FailuresConfirmed(_) | Event::DisputeEnded(_) => panic!("events of format 2 cannot be applied"),
        Event::LeasesPaused(_) => outages::paused(world),
        Event::LeasesResumed(_) => outages::resumed(world),
        Event::StorageChanged(e) => outages::storage_changed(world, e),
        Event::NodeRemoved(NodeRemoved { node }) | Event::NodeLost(NodeLost { node, .. }) => {
            world.cluster.apply(event, now);
            agents::disconnect_all(world, *node);
        }
        Event::ClusterRecovered(_) => {
            for node in world.cluster.members().map(|(id, _)| id).collect::<alloc::vec::Vec<_>>() {
                agents::disconnect_all(world, node);
            }
            // The recovery may have lost the record of tasks that have run in their user's own folder. Such tasks must
            // not run twice, so their jobs are cancelled.
            tasks::in_place::cluster_recovered(world);
            world.cluster.apply(event, now);
        }
        Event::RulesFaulted(e) => super::faults::faulted(world, e),
        Event::StateRooted(e) => {
            // An earlier format's digests cover a state with other fields.
            if !world.has_earlier_format() {
                super::faults::assert_same_state(world, e);
            }
            world.cluster.apply(event, now);
        }

        Event::ProjectCreated(_) => world.tenants.apply(event, now.index),
        Event::KeyCreated(_)
        | Event::KeyRevoked(_)
        | Event::InvitationAccepted(_)
        | Event::UserChanged(_)
        | Event::UserRemoved(_) => super::users::apply(world, by, event),
        Event::KeyApproved(e) => served_keys::key_approved(world, by, e),
        Event::BlobRecorded(e) => blobs::recorded(world, by, e),
        Event::ProjectRetentionSet(_) => world.tenants.apply(event, now.index),
        Event::BlobsClaimed(e) => world.tenants.blobs_mut().pin(e.project, &e.digests, now.at),
        Event::BlobDeleted(e) => world.tenants.blobs_mut().delete_upload(e.project, e.digest),
        Event::JobDeleted(e) => super::deletion::job_deleted(world, e),
        Event::ProjectConsentSet(e) => super::consent::set(world, e),
        Event::ProjectOpened(e) => super::consent::set_open(world, e),
        Event::UserConsentSet(e) => super::consent::set_of_user(world, e),
        Event::ProjectDeleted(e) => {
            world.scheduler.fleet_mut().forget_project(e.project);
            world.verification.forget_project(e.project);
            world.tenants.apply(event, now.index);
            credits::apply(world, event, adapters);
        }
        Event::ProjectChanged(e) => {
            world.tenants.apply(event, now.index);
            jobs::funding::refresh(world, e.project);
        }
        Event::QuotaSet(e) => {
            world.tenants.apply(event, now.index);
            enforce_shard_quota(world, e.project);
            jobs::funding::refresh(world, e.project);
        }

        Event::ProviderCreated(_)
        | Event::EnrolmentCreated(_)
        | Event::EnrolmentRevoked(_)
        | Event::AgentKeyReplaced(_) => world.agents.apply(event, now),
        Event::EnrolmentForgotten(e) => {
            world.agents.apply(event, now);
            // Record the token's creation as the cause of this event, for explanations.
            world.batch.record_cause(e.enrolment);
        }
        Event::AgentEnrolled(e) => {
            world.agents.apply(event, now);
            agents::enrolled(world, e);
        }
        Event::AgentJoined(e) => {
            let is_same_process = e.process.is_some() && e.process == world.agents[e.agent].process;
            world.agents.apply(event, now);
            world.scheduler.connect(e, &world.cluster, now);
            agents::availability_changed(world, e.agent);
            pools::agent_joined(world, e);
            builtin::trust::joined(world, e.agent);
            builtin::quarantine::note_heir(world, e);
            scheduling::crashes::reported(world, e);
            tasks::vanishing::survived(world, e);
            tasks::consequences::inherit_restrictions(world, e);
            if !is_same_process {
                task_leases::end_after_restart(world, e);
                served_keys::agent_restarted(world, e.agent);
            }
            tasks::resumption::agent_joined(world, e);
            // The new session may allow less than the previous one did, so the agent loses the tasks that it may no
            // longer run.
            world.scheduler.withdraw_unconsented(e.agent, &world.jobs, now.index);
            world.cluster.mark_reachable(e.node);
        }
        Event::AgentClaimed(e) => {
            served_keys::agent_claimed(world, by, e.agent);
            world.scheduler.fleet_mut().set_owner(e.agent, e.user, &world.agents[e.agent].capabilities)
        }
        Event::AgentDrained(e) => {
            let key = by.and_then(|by| world.tenants.key(by.key?));
            world.agents.drain(e, key.is_some_and(|key| key.provider.is_some()), now);
            agents::availability_changed(world, e.agent);
        }
        Event::AgentStopping(AgentStopping { agent, .. }) | Event::AgentUndrained(AgentUndrained { agent }) => {
            world.agents.apply(event, now);
            agents::availability_changed(world, *agent);
        }
        Event::AgentRetired(e) => {
            world.agents.apply(event, now);
            agents::retired(world, e.agent);
        }
        Event::AgentRejected(_) => world.agents.apply(event, now),
        Event::AgentForgotten(e) => agents::forgotten(world, e.agent),
        Event::AgentLost(e) => agents::lost(world, e),
        Event::AgentsObserved(e) => e.agents.iter().for_each(|seen| world.scheduler.fleet_mut().observe(seen)),

        Event::PoolPolled(e) => pools::polled(world, by, e),
        Event::PoolDeferred(PoolDeferred { pool, .. })
        | Event::PoolLost(PoolLost { pool })
        | Event::PoolForgotten(PoolForgotten { pool })
        | Event::MachineRequested(MachineRequested { pool, .. })
        | Event::MachineEnded(MachineEnded { pool, .. }) => pools::apply(world, *pool, event),

        Event::JobSubmitted(e) => jobs::apply::submitted(world, by, e, adapters),
        Event::JobChanged(e) => jobs::apply::changed(world, e),
        Event::JobCancelRequested(e) => world.jobs.request_cancellation(e, now.index),
        Event::EffectStarted(e) => world.jobs.start_effect(e, now.index),
        Event::EffectFailed(e) => jobs::apply::effect_failed(world, e),
        Event::JobInputsListed(e) => blobs::listed(world, e),
        Event::StagePlanned(e) => jobs::apply::planned(world, e, adapters),
        Event::JobAdmitted(e) => jobs::apply::admitted(world, e),
        Event::JobReduced(e) => jobs::apply::reduced(world, e),
        Event::JobSucceeded(e) => jobs::apply::succeeded(world, e),
        Event::JobFailed(e) => jobs::apply::failed(world, e),
        Event::JobCancelled(e) => jobs::apply::cancelled(world, e),
        Event::JobRetired(e) => jobs::retirement::retired(world, e.job),
        Event::RetentionChanged(e) => {
            world.jobs.set_retire_after(e.retire_after);
            world.tenants.apply(event, now.index);
        }

        Event::SearchesLimited(e) => world.scheduler.set_search_limit(e.limit),
        Event::ShardAssigned(e) => scheduling::apply::assigned(world, e),
        Event::LeasesRenewed(e) => {
            world.scheduler.renew(e, &world.cluster, now.at);
            world.scheduler.reserve_prefetched_tasks(e.agent, &world.jobs);
        }
        Event::LeaseExpired(e) => scheduling::apply::expired(world, e),
        Event::SchedulingChanged(e) => world.scheduler.set_preempt_after(e.preempt_after, &world.jobs, now.elapsed),
        Event::PreemptionOrdered(e) => scheduling::preemption::ordered(world, e),
        Event::MoveRequested(e) => scheduling::moves::requested(world, e),
        Event::LeaseRevoked(e) => scheduling::apply::revoked(world, e),
        Event::AttemptLogged(e) => world.scheduler.keep_attempt_log(e),
        Event::ShardReportedFailed(e) => scheduling::apply::reported_failed(world, e),
        Event::ShardRequeued(e) if e.reason == RequeueReason::Recalled => recall::requeued(world, e),
        Event::ShardRequeued(e) => scheduling::apply::requeued(world, e),
        Event::ShardAbandoned(e) => tasks::attempts::abandoned(world, e),
        Event::TaskSettled(e) => tasks::verdicts::settled(world, e, adapters),
        Event::AgentExcluded(e) => tasks::consequences::excluded(world, e),
        Event::AgentReadmitted(e) => tasks::consequences::readmitted(world, e),
        Event::AgentCleared(e) => {
            world.scheduler.fleet_mut().clear_outvoted(e.project, e.agent);
            agents::restart_absence(world, e.agent);
        }

        Event::TasksAdded(e) => tasks::additions::added(world, by, e, adapters),
        Event::TasksReused(e) => tasks::reuse::apply_part(world, e),
        Event::LineageRecorded(e) => world.jobs.extend_lineage(e),
        Event::TasksCancelRequested(e) => {
            e.tasks.iter().for_each(|task| world.scheduler.request_cancellation(e.job, task, now.index))
        }
        Event::TasksCancelled(e) => tasks::cancel::cancelled(world, e),
        Event::AttemptsObserved(e) => task_leases::observed(world, e),
        Event::AttemptSaving(e) => tasks::resumption::saving(world, e),
        Event::TasksResumed(e) => tasks::resumption::apply_part(world, e),
        Event::AttemptSalvaged(e) => tasks::interruptions::salvaged(world, e, adapters),

        Event::ResultReceived(e) => results::apply::received(world, e, adapters),
        Event::ResultAccepted(e) => execution::results_accepted(world, e, adapters),
        Event::ResultRejected(e) => results::apply::rejected(world, e),
        Event::ResultsSigned(e) => results::apply::signed(world, e, adapters),
        Event::CheckpointReceived(e) => world.aggregation.partial_shards_mut().set_checkpoint(e, now.index),
        Event::ShardResumed(e) => builtin::checkpoints::resumed(world, e, adapters),

        Event::VerificationChanged(e) => world.verification.change_settings(e),
        Event::SpotCheckChosen(e) => builtin::spot_checks::chosen(world, e),
        Event::SpotCheckAbandoned(e) => builtin::spot_checks::abandoned(world, e, adapters),
        Event::ShardVerified(e) => builtin::spot_checks::verified(world, e),
        Event::TrustLevelRequested(e) => trust::requested(world, e),
        Event::AgentProvenWrong(e) => builtin::trust::proven_wrong(world, e),
        Event::AgentQuarantined(e) => trust::quarantined(world, e, adapters),
        Event::AgentReleased(e) => set_level(world, e.agent, e.to, e.reason),
        Event::AgentRemoved(e) => trust::removed(world, e, adapters),
        Event::ProviderSuspended(e) => builtin::trust::provider_suspended(world, e),
        Event::ResultsDoubted(e) => builtin::suspect_inputs::doubted(world, e),
        Event::ShardSkipped(e) => builtin::recall::skipped(world, e),
        Event::StagesCompared(e) => {
            builtin::recall::stages_compared(world, e);
            if e.changed.is_some() {
                // The discarded stages have freed accumulator memory, for which other jobs may be waiting.
                jobs::funding::refresh(world, world.jobs[e.job].project());
            }
            // The job was held back only for this comparison, so it can now go on to its next plan or its result.
            builtin::spot_checks::try_finish_stage(world, e.job);
        }

        Event::ReviewSettled(e) => tasks::reviews::settled(world, e),
        Event::PricesChanged(_)
        | Event::CreditIssued(_)
        | Event::CreditRevoked(_)
        | Event::CreditReserved(_)
        | Event::CreditAccrued(_)
        | Event::CreditVoided(_)
        | Event::CreditReleased(_)
        | Event::CreditRefunded(_)
        | Event::CreditPosted(_)
        | Event::CreditForfeited(_)
        | Event::CreditReturned(_)
        | Event::CreditShared(_)
        | Event::PayoutRequested(_)
        | Event::PayoutConfirmed(_)
        | Event::PayoutReturned(_) => credits::apply(world, event, adapters),
    }
    builtin::open_disputes::release_jobs(world);

    // Skip a job that has retired from the state. Events can still name it, as when a result arrives late.
    if let Some(job) = job
        && !world.jobs.may_be_retired(job)
    {
        world.jobs.touch(job, now);
        jobs::funding::refresh_job(world, job);
        jobs::funding::refresh_escrow(world, job);
        // The event may have taken the job to its `max_concurrency`, or back below it.
        if world.jobs[job].concurrency_left().is_some() {
            world.scheduler.update_job(job, &world.jobs[job], &world.cluster);
        }
        jobs::retirement::refresh(world, job);
    }
    if let Some(project) = world.project_of(now.index, event) {
        world.batch.metadata.project = Some(project);
        // Each project numbers its own events, and `count_event` returns the number of this one.
        world.batch.metadata.seq = world.tenants.count_event(project);
        super::blob_quota::refresh(world, project, job, adapters);
    }
    if let Some(by) = by {
        // Record the request's idempotency key, so that a repeat of the request is recognized.
        world.tenants.remember(by, now);
    }
    world.scheduler.refresh_claims(&world.jobs);
}
