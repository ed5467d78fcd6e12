//! What each event does to the state, by subject. No policy: events are facts that were admitted, or decisions that were taken.

mod agent;
mod backup;
mod batch;
mod change;
mod checkpoint;
mod cluster;
mod credit;
mod failures;
mod job;
mod lease;
mod payout;
mod project;
mod queue;
mod recall;
mod restore;
mod result;
mod spot_check;
mod trust_level;

pub use batch::RecordedBatch;
pub(crate) use spot_check::are_comparable;

use crate::adapter::Adapters;
use crate::agents::Agent;
use crate::jobs::Job;
use crate::state::World;
use alloc::sync::Arc;
use forge_event::*;

impl World {
    fn apply_event(&mut self, by: Option<&RequestOrigin>, event: &Event, adapters: &dyn Adapters) {
        match event {
            Event::LeaderStarted(e) => self.leader_started(e),
            Event::NodeInvited(e) => self.node_invited(e),
            Event::NodeAdmitted(e) => self.node_admitted(e),
            Event::NodeMoved(e) => self.node_moved(e),
            Event::NodeRemoved(e) => self.node_removed(e),
            Event::NodeLost(e) => self.node_lost(e),
            Event::SegmentArchived(e) => self.segment_archived(e),
            Event::PricesChanged(e) => self.prices_changed(e),
            Event::StateRooted(e) => self.state_rooted(e),

            Event::ProjectCreated(e) => self.project_created(e),
            Event::QuotaSet(e) => self.quota_set(e),
            Event::KeyCreated(e) => self.key_created(e),
            Event::KeyRevoked(e) => self.key_revoked(e),
            Event::BlobRecorded(e) => self.blob_recorded(e),

            Event::ProviderCreated(e) => self.provider_created(e),
            Event::EnrolmentCreated(e) => self.enrolment_created(e),
            Event::AgentEnrolled(e) => self.agent_enrolled(e),
            Event::AgentKeyReplaced(e) => self.agent_key_replaced(e),
            Event::AgentJoined(e) => self.agent_joined(e),
            Event::AgentDraining(e) => self.agent_draining(e),
            Event::AgentLost(e) => self.agent_lost(e),
            Event::AgentsObserved(e) => self.agents_observed(e),

            Event::JobSubmitted(e) => self.job_submitted(by, e, adapters),
            Event::EffectStarted(e) => self.effect_started(e),
            Event::EffectFailed(e) => self.effect_failed(e),
            Event::StagePlanned(e) => self.stage_planned(e, adapters),
            Event::JobAdmitted(e) => self.job_admitted(e),
            Event::JobReduced(e) => self.job_reduced(e),
            Event::JobCancelRequested(e) => self.job_cancel_requested(e),
            Event::JobChanged(e) => self.job_changed(e),
            Event::JobSucceeded(e) => self.job_succeeded(e, adapters),
            Event::JobFailed(e) => self.job_failed(e),
            Event::JobCancelled(e) => self.job_cancelled(e),
            Event::JobRecalled(e) => self.job_recalled(e),
            Event::StagesCompared(e) => self.stages_compared(e),

            Event::ShardAssigned(e) => self.shard_assigned(e),
            Event::LeaseExpired(e) => self.lease_expired(e),
            Event::LeaseRevoked(e) => self.lease_revoked(e),
            Event::AttemptLogged(e) => self.attempt_logged(e),
            Event::ShardReportedFailed(e) => self.shard_reported_failed(e),
            Event::ShardRequeued(e) => self.shard_requeued(e),
            Event::ShardSkipped(e) => self.shard_skipped(e),
            Event::CheckpointReceived(e) => self.checkpoint_received(e),
            Event::ShardResumed(e) => self.shard_resumed(e, adapters),

            Event::ResultReceived(e) => self.result_received(e),
            Event::ResultAccepted(e) => self.result_accepted(e),
            Event::ResultRejected(e) => self.result_rejected(e),
            Event::ResultsSigned(e) => self.results_signed(e, adapters),

            Event::VerificationChanged(e) => self.verification_changed(e),
            Event::SpotCheckChosen(e) => self.spot_check_chosen(e),
            Event::SpotCheckAbandoned(e) => self.spot_check_abandoned(e, adapters),
            Event::ShardVerified(e) => self.shard_verified(e),
            Event::TrustLevelRequested(e) => self.trust_level_requested(e),
            Event::AgentProvenWrong(e) => self.agent_proven_wrong(e),
            Event::AgentQuarantined(e) => self.agent_quarantined(e, adapters),
            Event::AgentReleased(e) => self.agent_released(e),
            Event::AgentRemoved(e) => self.agent_removed(e, adapters),

            Event::CreditsIssued(e) => self.credits_issued(event, e),
            Event::CreditHeld(e) => self.credit_held(event, e, adapters),
            Event::CreditAccrued(e) => self.credit_accrued(event, e),
            Event::CreditVoided(e) => self.credit_voided(e),
            Event::CreditReleased(e) => self.credit_released(event, e),
            Event::CreditRefunded(e) => self.credit_refunded(event, e),
            Event::CreditPosted(e) => self.credit_posted(event, e),
            Event::CreditForfeited(e) => self.credit_forfeited(event, e),
            Event::PayoutRequested(e) => self.payout_requested(e),
            Event::PayoutConfirmed(e) => self.payout_confirmed(event, e),
            Event::PayoutReturned(e) => self.payout_returned(e),
        }
    }

    /// # Panics
    /// As [`World::job`].
    fn job_mut(&mut self, job: JobId) -> &mut Job {
        self.jobs.jobs.get_mut(&job).expect("facts and decisions name only jobs that exist")
    }

    /// Notes that the running event belongs to a job; gives the job.
    fn touch(&mut self, id: JobId) -> &mut Job {
        let job = self.jobs.jobs.get_mut(&id).expect("facts and decisions name only jobs that exist");
        let is_late = job.ended.is_some() && job.updated_at < self.at && self.batch.rules_version >= RulesVersion(4);
        if is_late && !self.added.ended_at.contains(&id) {
            self.added.ended_at.insert(id, job.updated_at);
        }
        job.updated = self.batch.index;
        job.updated_at = self.at;
        self.batch.set_project(job.project());
        job
    }

    /// # Panics
    /// As [`World::agent`].
    fn agent_mut(&mut self, agent: AgentId) -> &mut Agent {
        let agent = self.agents.agents.get_mut(&agent);
        Arc::make_mut(agent.expect("facts and decisions name only enrolled agents"))
    }
}
