//! The list of event types.

use crate::change::JobChanged;
use crate::decision::*;
use crate::fact::*;
use crate::id::JobId;
use crate::payout::*;
use crate::quota::*;
use crate::verification::VerificationChanged;
use alloc::boxed::Box;
use serde::{Deserialize, Serialize};

/// Whether an event type is a fact or a decision. A turn has a list of each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Nature {
    /// Something that happened: a request, or a message of a node or agent.
    Fact,
    /// Follows from the facts by fixed rules, so that anyone can derive it again.
    Decision,
}

/// Rare, large events are boxed, so that the frequent ones stay small.
macro_rules! stored {
    ($variant:ident) => { $variant };
    ($variant:ident boxed) => { Box<$variant> };
}

/// Behind `Fact` stands the scope that an API key needs to cause the event; without one, no request does. Behind the name stands
/// `(job)` if the event has this field.
macro_rules! events {
    ($($variant:ident $nature:ident $(($scope:ident))? $name:literal $($boxed:ident)? $(($job:ident))?,)*) => {
        /// An event.
        ///
        /// Append only: an event is stored as its place in this list.
        #[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
        pub enum Event {
            $($variant(stored!($variant $($boxed)?)),)*
        }

        impl Event {
            /// Name and nature of each event type, in the order of their numbers.
            pub const TYPES: &'static [(&'static str, Nature)] = &[$(($name, Nature::$nature),)*];

            /// The name in JSON exports and in `?type=` of the REST API.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Event::$variant(_) => $name,)*
                }
            }

            pub fn nature(&self) -> Nature {
                match self {
                    $(Event::$variant(_) => Nature::$nature,)*
                }
            }

            /// The scope that an API key needs to cause the event.
            pub fn scope(&self) -> Option<Scope> {
                match self {
                    $(Event::$variant(_) => None$(.or(Some(Scope::$scope)))?,)*
                }
            }

            /// The job that the event names. Effects name theirs in their id.
            pub fn job(&self) -> Option<JobId> {
                match self {
                    $(Event::$variant(_e) => None$(.or(Some(_e.$job)))?,)*
                }
            }
        }

        $(impl From<$variant> for Event {
            fn from(event: $variant) -> Event {
                Event::$variant(event.into())
            }
        })*
    };
}

events! {
    LeaderStarted Fact "leader.started",
    NodeInvited Fact(ClusterAdmin) "node.invited",
    NodeAdmitted Fact "node.admitted" boxed,
    NodeMoved Fact "node.moved",
    NodeRemoved Fact(ClusterAdmin) "node.removed",
    NodeLost Fact "node.lost",
    SegmentArchived Fact "segment.archived",
    ProjectCreated Fact(ClusterAdmin) "project.created",
    KeyCreated Fact(ClusterAdmin) "key.created",
    KeyRevoked Fact(ClusterAdmin) "key.revoked",
    ProviderCreated Fact(AgentsAdmin) "provider.created",
    PricesChanged Fact(ClusterAdmin) "prices.changed",
    EnrolmentCreated Fact(AgentsAdmin) "enrolment.created",
    AgentEnrolled Fact "agent.enrolled",
    AgentJoined Fact "agent.joined" boxed,
    AgentDraining Fact(AgentsAdmin) "agent.draining",
    AgentLost Fact "agent.lost",
    AgentsObserved Fact "agents.observed",
    JobSubmitted Fact(JobsWrite) "job.submitted" boxed,
    JobCancelRequested Fact(JobsWrite) "job.cancel_requested" (job),
    StagePlanned Fact "stage.planned" (job),
    EffectStarted Fact "effect.started",
    EffectFailed Fact "effect.failed",
    ResultReceived Fact "result.received" (job),
    ResultsSigned Fact "results.signed",
    ShardReportedFailed Fact "shard.reported_failed" (job),
    JobReduced Fact "job.reduced" (job),
    CreditsIssued Fact(ClusterAdmin) "credits.issued",
    JobAdmitted Decision "job.admitted" (job),
    JobSucceeded Decision "job.succeeded" (job),
    JobFailed Decision "job.failed" (job),
    JobCancelled Decision "job.cancelled" (job),
    ShardAssigned Decision "shard.assigned" (job),
    ShardRequeued Decision "shard.requeued" (job),
    LeaseExpired Decision "lease.expired" (job),
    LeaseRevoked Decision "lease.revoked" (job),
    ResultAccepted Decision "result.accepted" (job),
    ResultRejected Decision "result.rejected" (job),
    CreditHeld Decision "credit.held" (job),
    CreditAccrued Decision "credit.accrued" (job),
    CreditVoided Decision "credit.voided" (job),
    CreditReleased Decision "credit.released" (job),
    StateRooted Decision "state.rooted",
    BlobRecorded Fact(Blobs) "blob.recorded",
    CheckpointReceived Fact "checkpoint.received" boxed (job),
    ShardResumed Decision "shard.resumed" (job),
    QuotaChanged Fact(ClusterAdmin) "quota.changed" boxed,
    AttemptLogged Fact "attempt.logged" (job),
    SpotCheckChosen Decision "spot_check.chosen" (job),
    SpotCheckAbandoned Decision "spot_check.abandoned" (job),
    ShardVerified Decision "shard.verified" (job),
    AgentProvenWrong Decision "agent.proven_wrong" (job),
    AgentQuarantined Decision "agent.quarantined",
    AgentReleased Decision "agent.released",
    AgentRemoved Decision "agent.removed",
    TrustLevelRequested Fact(AgentsAdmin) "agent.trust_level_requested",
    JobChanged Fact(JobsWrite) "job.changed" (job),
    CreditPosted Decision "credit.posted",
    CreditForfeited Decision "credit.forfeited",
    PayoutRequested Fact(AgentsAdmin) "payout.requested",
    PayoutConfirmed Fact(ClusterAdmin) "payout.confirmed",
    PayoutReturned Fact(ClusterAdmin) "payout.returned",
    JobRecalled Decision "job.recalled" (job),
    QuotaSet Fact(ClusterAdmin) "quota.set" boxed,
    AgentKeyReplaced Fact "agent.key_replaced" boxed,
    StagesCompared Decision "stages.compared" (job),
    VerificationChanged Fact(ClusterAdmin) "verification.changed",
    CreditRefunded Decision "credit.refunded" (job),
    ShardSkipped Decision "shard.skipped" (job),
}

impl Event {
    /// Whether all its sets of shards have their canonical form.
    pub(crate) fn is_canonical(&self) -> bool {
        match self {
            Event::ResultReceived(e) => e.shards.is_canonical(),
            Event::ShardReportedFailed(e) => e.shards.is_canonical(),
            Event::ShardAssigned(e) => e.shards.is_canonical(),
            Event::ShardRequeued(e) => e.shards.is_canonical(),
            Event::ShardSkipped(e) => e.shards.is_canonical(),
            Event::LeaseExpired(e) => e.shards.is_canonical(),
            Event::LeaseRevoked(e) => e.shards.is_canonical(),
            Event::ResultAccepted(e) => e.shards.is_canonical(),
            Event::ResultRejected(e) => e.shards.is_canonical(),
            Event::SpotCheckChosen(e) => e.shards.is_canonical(),
            Event::SpotCheckAbandoned(e) => e.shards.is_canonical(),
            Event::ShardVerified(e) => e.shards.is_canonical(),
            Event::CreditAccrued(e) => e.results.iter().all(|r| r.shards.is_canonical()),
            Event::CreditVoided(e) => e.results.iter().all(|r| r.shards.is_canonical()),
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Names of planned events. They must not be used for anything else.
    const RESERVED: [&str; 3] = ["block.checked", "entropy.drawn", "recall.listed"];

    #[test]
    fn no_event_has_a_reserved_name() {
        assert!(Event::TYPES.iter().all(|(name, _)| !RESERVED.contains(name)));
    }
}
