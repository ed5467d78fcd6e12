//! Routes each fact to the checks that it has to pass. A replay admits every recorded fact again.
//!
//! A *fact* is an event from outside the rules, such as a client's request or an agent's result.

use super::base::access::require_self;
use super::base::jobs::unfinished_job;
use super::lifecycle::{blobs, jobs, results, trust};
use super::{builtin, deletion, tasks};
use crate::adapter::Adapters;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::World;
use forge_event::{CreditIssued, CreditRevoked, Event, Fact, Timestamp};

/// Checks that a fact is permitted and valid in the current state, before it enters the log.
///
/// `at` is the date of the batch that the fact would join.
pub(super) fn admit(world: &World, fact: &Fact, at: Timestamp, adapters: &dyn Adapters) -> Admitted {
    super::permissions::authorise(world, fact, at)?;
    // Check the request's idempotency key, if it has one.
    world.tenants.admit_request(&fact.origin.unwrap_or_default(), world.clocks().elapsed_at(at))?;
    let event = &fact.event;
    let by = fact.origin.as_ref();
    let not_removed = |agent| ensure(!world.is_shut_out(agent), || Rejection::AgentUnknown);
    match event {
        // A *barrier* is the last batch of the old format in an upgrade. Only a recovery may follow it, so this arm
        // comes before the one that rejects every other fact.
        Event::ClusterRecovered(e) => world.cluster.admit_recovery(e, world.batch.index, world.head.events),
        _ if world.is_at_barrier() => Err(Rejection::invalid_transition("write", "the cluster is being upgraded")),
        Event::JobSubmitted(_) | Event::TasksAdded(_) if !world.cluster.accepts_work() => Err(Rejection::DiskFull),

        Event::LeaderStarted(_)
        | Event::LeaderResumed(_)
        | Event::ClockRead(_)
        | Event::StorageChanged(_)
        | Event::NodeInvited(_)
        | Event::NodeInviteRevoked(_)
        | Event::ClusterDeclared(_)
        | Event::ClusterFormed(_)
        | Event::NodeMoved(_)
        | Event::NodeRemoved(_)
        | Event::NodeLost(_)
        | Event::LogPruned(_)
        | Event::SegmentArchived(_) => world.cluster.admit(event, at, world.head.events),
        Event::NodeAdmitted(e) => {
            if let Some(index) = e.invite {
                let (_, invite) = world.cluster.invite_at(index).ok_or(Rejection::TokenUnknown)?;
                world.check_node_invite(invite, at)?;
            }
            world.cluster.admit(event, at, world.head.events)
        }
        Event::RulesFaulted(e) => super::faults::admit(world, e),
        Event::UpgradeStarted(e) => super::upgrades::admit(world, e),
        // The facts above are about the nodes themselves. All others are rejected while a new cluster is still waiting
        // for its planned number of nodes.
        _ if world.cluster.is_forming() => Err(Rejection::Forming),

        Event::ProjectCreated(_) | Event::ProjectChanged(_) | Event::QuotaSet(_) => world.tenants.admit(fact),
        Event::KeyCreated(_)
        | Event::KeyRevoked(_)
        | Event::InvitationAccepted(_)
        | Event::UserChanged(_)
        | Event::UserRemoved(_) => super::users::admit(world, fact, at),
        Event::BlobRecorded(e) => {
            blobs::admit(world, e, adapters)?;
            world.tenants.admit(fact)
        }
        Event::ProjectRetentionSet(e) => world.tenants.admit(fact).and_then(|()| deletion::check_period(e.period)),
        Event::ProjectConsentSet(e) => super::consent::admit(world, by, e),
        Event::ProjectOpened(e) => world.tenants.require_access(by, e.project).map(drop),
        Event::UserConsentSet(e) => {
            require_self(world, by, Some(e.user))?;
            world.agents.require_provider(e.provider)
        }
        Event::KeyApproved(e) => super::base::served_keys::admit_approval(world, by, e, at),
        Event::AgentClaimed(e) => super::consent::admit_owner(world, by, e),
        Event::AgentCleared(e) => super::consent::admit_clearing(world, by, e),
        Event::BlobsClaimed(e) => blobs::admit_pin(world, by, e),
        Event::BlobDeleted(e) => deletion::admit_blob(world, by, e, at),
        Event::JobDeleted(e) => deletion::admit_job(world, by, e, at),
        Event::ProjectDeleted(e) => deletion::admit_project(world, e, at),

        Event::ProviderCreated(_)
        | Event::EnrolmentCreated(_)
        | Event::EnrolmentRevoked(_)
        | Event::AgentEnrolled(_)
        | Event::AgentStopping(_)
        | Event::AgentRejected(_)
        | Event::AgentDrained(_)
        | Event::AgentUndrained(_)
        | Event::AgentLost(_) => world.agents.admit(event, at),
        Event::PoolPolled(e) => {
            require_self(world, by, e.spec.commands.named_owner())?;
            world.agents.admit(event, at)
        }
        Event::AgentRetired(e) => super::base::agents::admit_retirement(world, e.agent),
        Event::AgentKeyReplaced(e) => {
            not_removed(e.agent)?;
            // The agent must be offline with no unsigned results, or a signature by the old key could still be in
            // flight.
            let is_idle = world.agents.require(e.agent)?.session.is_none()
                && world.aggregation.chains()[e.agent].unsigned_count() == 0;
            ensure(is_idle, || {
                Rejection::invalid_transition(
                    "replace the agent's key",
                    "the agent is connected or has unsigned results",
                )
            })?;
            world.agents.admit(event, at)
        }
        Event::AgentJoined(e) => {
            not_removed(e.agent)?;
            world.cluster.require_member(e.node)?;
            world.agents.admit(event, at)?;
            world.scheduler.fleet().admit_class(e)
        }
        Event::AgentsObserved(e) => world.cluster.require_member(e.node).and_then(|_| world.agents.admit(event, at)),

        Event::JobSubmitted(e) => jobs::admit::submitted(world, by, e, adapters),
        Event::JobChanged(e) => jobs::admit::changed(world, by, e, at),
        Event::JobCancelRequested(e) => unfinished_job(world, by, e.job, "cancel the job").map(drop),
        Event::EffectStarted(e) => jobs::admit::effect_started(world, e),
        Event::EffectFailed(e) => jobs::admit::effect_failed(world, e),
        Event::JobInputsListed(e) => blobs::admit_listed(world, e),
        Event::StagePlanned(e) => jobs::admit::planned(world, e),
        Event::JobReduced(e) => jobs::admit::reduced(world, e),
        Event::RetentionChanged(e) => {
            jobs::retirement::admit_settings(e).and_then(|()| deletion::check_period(e.period.flatten()))
        }

        Event::SearchesLimited(_) => Ok(()),
        Event::SchedulingChanged(e) => super::lifecycle::scheduling::preemption::admit_setting(e),
        Event::LeasesRenewed(e) => {
            world.agents.require_session(e.agent, e.epoch)?;
            world.scheduler.admit_renewal(e, &world.cluster, at)
        }
        Event::ResultReceived(e) => results::admit::received(world, e),
        Event::ResultsSigned(e) => not_removed(e.agent).and_then(|()| results::admit::signed(world, e)),
        Event::CheckpointReceived(e) => builtin::checkpoints::admit(world, e, adapters),
        Event::ShardReportedFailed(e) => results::admit::failure(world, e),
        Event::AttemptLogged(e) => results::admit::attempt_log(world, e),

        Event::TasksAdded(e) => tasks::additions::admit(world, by, e, adapters),
        Event::TasksReused(e) => tasks::reuse::admit_part(world, e),
        Event::LineageRecorded(e) => tasks::reuse::admit_lineage(world, e),
        Event::TasksCancelRequested(e) => tasks::cancel::admit(world, by, e),
        Event::AttemptsObserved(e) => tasks::phases::admit(world, e),
        Event::AttemptSaving(e) => tasks::resumption::admit_saving(world, e),
        Event::TasksResumed(e) => tasks::resumption::admit_part(world, e),
        Event::AttemptSalvaged(e) => tasks::interruptions::admit_salvage(world, e),

        Event::TrustLevelRequested(e) => trust::admit_request(world, e),
        Event::VerificationChanged(e) => {
            let is_sorted = !e.settings.is_empty() && e.settings.is_sorted_by(|a, b| a.0 < b.0);
            let are_in_range = e.settings.iter().all(|(setting, value)| setting.range().contains(value));
            ensure(is_sorted && are_in_range, || {
                Rejection::internal(
                    "a change of verification settings must list at least one setting, sorted, without duplicates and \
                     within range",
                )
            })
        }

        Event::CreditIssued(CreditIssued { project, .. }) | Event::CreditRevoked(CreditRevoked { project, .. }) => {
            world.tenants.require(*project).and_then(|_| world.ledger.admit(event, adapters))
        }
        Event::ReviewSettled(e) => tasks::reviews::admit(world, e),
        Event::PayoutRequested(e) => {
            world.agents.require_provider(e.provider).and_then(|()| world.ledger.admit(event, adapters))
        }
        Event::PricesChanged(_) | Event::PayoutConfirmed(_) | Event::PayoutReturned(_) => {
            world.ledger.admit(event, adapters)
        }

        other => Err(Rejection::internal(alloc::format!("{} cannot be submitted as a fact", other.name()))),
    }
}
