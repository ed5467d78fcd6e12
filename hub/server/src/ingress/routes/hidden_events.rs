//! The events that a job's owner must not see while the job is active.

use forge_event::{Event, Purpose};
use forge_projections::World;

/// Returns whether an event would reveal a spot check of an active job, or its outcome. Most attempts after the first
/// are spot checks, so all such attempts are hidden until the job finishes. Jobs of tasks have no spot checks.
pub fn reveals_spot_check(event: &Event, world: &World) -> bool {
    let job = match event {
        Event::SpotCheckChosen(e) => e.job,
        Event::SpotCheckAbandoned(e) => e.job,
        Event::ShardVerified(e) => e.job,
        Event::ShardAssigned(e) if e.attempt > 1 => e.job,
        Event::ResultReceived(e) if e.attempt > 1 => e.job,
        Event::ResultAccepted(e) if e.attempt > 1 => e.job,
        Event::ResultRejected(e) if e.attempt > 1 => e.job,
        Event::AgentProvenWrong(e) => e.job,
        Event::CreditShared(e) => e.job,
        Event::CreditAccrued(e) if e.purpose == Purpose::SpotCheck || e.results.iter().any(|paid| paid.attempt > 1) => {
            e.job
        }
        Event::CreditVoided(e) if e.results.iter().any(|paid| paid.attempt > 1) => e.job,
        Event::LeaseExpired(e) if e.attempt > 1 => e.job,
        Event::LeaseRevoked(e) if e.attempt > 1 => e.job,
        Event::ShardReportedFailed(e) if e.attempt > 1 => e.job,
        Event::AttemptLogged(e) if e.attempt > 1 => e.job,
        // No wildcard, so that adding an event type forces a decision here.
        Event::ShardAssigned(_)
        | Event::ResultReceived(_)
        | Event::ResultAccepted(_)
        | Event::ResultRejected(_)
        | Event::CreditAccrued(_)
        | Event::LeaseExpired(_)
        | Event::LeaseRevoked(_)
        | Event::ShardReportedFailed(_)
        | Event::AttemptLogged(_)
        | Event::LeaderStarted(_)
        | Event::UpgradeStarted(_)
        | Event::ClusterUpgraded(_)
        | Event::NodeInvited(_)
        | Event::NodeAdmitted(_)
        | Event::NodeMoved(_)
        | Event::NodeRemoved(_)
        | Event::NodeLost(_)
        | Event::ClusterRecovered(_)
        | Event::SegmentArchived(_)
        | Event::LogPruned(_)
        | Event::RulesFaulted(_)
        | Event::ProjectCreated(_)
        | Event::ProjectChanged(_)
        | Event::KeyCreated(_)
        | Event::KeyRevoked(_)
        | Event::InvitationAccepted(_)
        | Event::UserChanged(_)
        | Event::UserRemoved(_)
        | Event::ProviderCreated(_)
        | Event::PricesChanged(_)
        | Event::EnrolmentCreated(_)
        | Event::EnrolmentRevoked(_)
        | Event::EnrolmentForgotten(_)
        | Event::PoolPolled(_)
        | Event::PoolDeferred(_)
        | Event::PoolLost(_)
        | Event::PoolForgotten(_)
        | Event::MachineRequested(_)
        | Event::MachineEnded(_)
        | Event::AgentEnrolled(_)
        | Event::AgentKeyReplaced(_)
        | Event::AgentJoined(_)
        | Event::AgentStopping(_)
        | Event::AgentRejected(_)
        | Event::AgentDrained(_)
        | Event::AgentUndrained(_)
        | Event::AgentForgotten(_)
        | Event::ProviderSuspended(_)
        | Event::AgentLost(_)
        | Event::LeasesRenewed(_)
        | Event::TasksAdded(_)
        | Event::TasksCancelRequested(_)
        | Event::TasksReused(_)
        | Event::TasksCancelled(_)
        | Event::AttemptsObserved(_)
        | Event::AttemptSalvaged(_)
        | Event::AttemptSaving(_)
        | Event::MoveRequested(_)
        | Event::TasksResumed(_)
        | Event::AgentsObserved(_)
        | Event::JobSubmitted(_)
        | Event::JobCancelRequested(_)
        | Event::JobChanged(_)
        | Event::StagePlanned(_)
        | Event::EffectStarted(_)
        | Event::EffectFailed(_)
        | Event::ResultsSigned(_)
        | Event::JobReduced(_)
        | Event::CreditIssued(_)
        | Event::CreditRevoked(_)
        | Event::CreditPosted(_)
        | Event::CreditForfeited(_)
        | Event::PayoutRequested(_)
        | Event::PayoutConfirmed(_)
        | Event::PayoutReturned(_)
        | Event::StagesCompared(_)
        | Event::ShardSkipped(_)
        | Event::ResultsDoubted(_)
        | Event::CreditRefunded(_)
        | Event::VerificationChanged(_)
        | Event::JobAdmitted(_)
        | Event::JobSucceeded(_)
        | Event::JobFailed(_)
        | Event::JobCancelled(_)
        | Event::JobRetired(_)
        | Event::RetentionChanged(_)
        | Event::SearchesLimited(_)
        | Event::LeaderResumed(_)
        | Event::ClockRead(_)
        | Event::LeasesPaused(_)
        | Event::LeasesResumed(_)
        | Event::StorageChanged(_)
        | Event::BlobsClaimed(_)
        | Event::ShardRequeued(_)
        | Event::ShardAbandoned(_)
        | Event::AgentExcluded(_)
        | Event::AgentReadmitted(_)
        | Event::CreditReserved(_)
        | Event::CreditVoided(_)
        | Event::CreditReleased(_)
        | Event::StateRooted(_)
        | Event::BlobRecorded(_)
        | Event::BlobDeleted(_)
        | Event::JobDeleted(_)
        | Event::JobInputsListed(_)
        | Event::ProjectRetentionSet(_)
        | Event::ProjectConsentSet(_)
        | Event::ProjectDeleted(_)
        | Event::CheckpointReceived(_)
        | Event::ShardResumed(_)
        | Event::QuotaSet(_)
        | Event::AgentQuarantined(_)
        | Event::AgentReleased(_)
        | Event::AgentRemoved(_)
        | Event::TrustLevelRequested(_) => return false,
    };
    world.jobs.get(job).is_some_and(|job| job.ended.is_none() && job.is_verifiable())
}
