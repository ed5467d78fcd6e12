//! The list of event types.

use crate::{JobId, Permission};
use alloc::boxed::Box;
use serde::{Deserialize, Serialize};

/// Whether an event is a fact or a decision. A batch lists the two separately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Category {
    /// An external input, such as an API request or a message from a node or agent.
    Fact,
    /// Derived from the facts by deterministic rules, so anyone can re-derive it.
    Decision,
}

/// Boxes rare, large events to keep [`Event`] small.
macro_rules! stored {
    ($variant:ident) => { crate::$variant };
    ($variant:ident boxed) => { Box<crate::$variant> };
}

/// Each row is `Type Category(Permission) "name" boxed (job)`. The permission is what a request needs to cause the
/// event, and is omitted if no request can. `(job)` marks events that have a `job` field.
macro_rules! events {
    ($($variant:ident $category:ident $(($permission:ident))? $name:literal $($boxed:ident)? $(($job:ident))?,)*) => {
        /// An entry in the log.
        ///
        /// The variant's index is part of the encoding, so changing this list changes the batch format.
        #[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
        pub enum Event {
            $($variant(stored!($variant $($boxed)?)),)*
        }

        impl Event {
            /// The name and category of every event type, in encoding order.
            pub const TYPES: &'static [(&'static str, Category)] = &[$(($name, Category::$category),)*];

            /// The type name used in JSON exports and in the REST API's `?type=` filter.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Event::$variant(_) => $name,)*
                }
            }

            /// Returns whether the event is a fact or a decision.
            pub fn category(&self) -> Category {
                match self {
                    $(Event::$variant(_) => Category::$category,)*
                }
            }

            /// The permission that a request needs to cause the event.
            pub fn permission(&self) -> Option<Permission> {
                match self {
                    $(Event::$variant(_) => None$(.or(Some(Permission::$permission)))?,)*
                }
            }

            /// The event's `job` field, if it has one. Effect events carry their job in the `EffectId` instead.
            pub fn job(&self) -> Option<JobId> {
                match self {
                    $(Event::$variant(_e) => None$(.or(Some(_e.$job)))?,)*
                }
            }
        }

        $(impl From<crate::$variant> for Event {
            fn from(event: crate::$variant) -> Event {
                Event::$variant(event.into())
            }
        })*
    };
}

events! {
    LeaderStarted Fact "leader.started",
    NodeInvited Fact(OperateCluster) "node.invited",
    NodeAdmitted Fact "node.admitted" boxed,
    NodeMoved Fact "node.moved",
    NodeRemoved Fact(OperateCluster) "node.removed",
    NodeLost Fact "node.lost",
    ClusterRecovered Fact "cluster.recovered",
    SegmentArchived Fact "segment.archived",
    LogPruned Fact(OperateCluster) "log.pruned",
    StateRooted Decision "state.rooted",

    ProjectCreated Fact(OperateCluster) "project.created",
    ProjectChanged Fact(OperateCluster) "project.changed",
    QuotaSet Fact(OperateCluster) "quota.set" boxed,
    ProjectRetentionSet Fact(SetPolicy) "project.retention_set",
    ProjectConsentSet Fact(SetPolicy) "project.consent_set",
    ProjectDeleted Fact(OperateCluster) "project.deleted",
    KeyCreated Fact(ManageKeys) "key.created",
    KeyRevoked Fact(ManageKeys) "key.revoked",
    BlobRecorded Fact(UseBlobs) "blob.recorded",
    BlobDeleted Fact(DeleteBlobs) "blob.deleted",

    ProviderCreated Fact(ControlTrust) "provider.created",
    EnrolmentCreated Fact(ManageAgents) "enrolment.created",
    EnrolmentRevoked Fact(ManageAgents) "enrolment.revoked",
    EnrolmentForgotten Decision "enrolment.forgotten",
    AgentEnrolled Fact "agent.enrolled",
    AgentKeyReplaced Fact "agent.key_replaced" boxed,
    AgentJoined Fact "agent.joined" boxed,
    AgentStopping Fact "agent.stopping",
    AgentDrained Fact(ManageAgents) "agent.drained",
    AgentUndrained Fact(ManageAgents) "agent.undrained",
    AgentLost Fact "agent.lost",
    AgentForgotten Decision "agent.forgotten",
    AgentsObserved Fact "agents.observed",

    JobSubmitted Fact(SubmitJobs) "job.submitted" boxed,
    JobAdmitted Decision "job.admitted" (job),
    JobChanged Fact(ChangeJobs) "job.changed" (job),
    JobCancelRequested Fact(ChangeJobs) "job.cancel_requested" (job),
    JobDeleted Fact(ChangeJobs) "job.deleted" (job),
    EffectStarted Fact "effect.started",
    EffectFailed Fact "effect.failed",
    JobInputsListed Fact "job.inputs_listed" (job),
    StagePlanned Fact "stage.planned" (job),
    JobReduced Fact "job.reduced" (job),
    JobSucceeded Decision "job.succeeded" (job),
    JobFailed Decision "job.failed" (job),
    JobCancelled Decision "job.cancelled" (job),
    // Not marked with `(job)`, because retiring a job changes nothing that its owner can see.
    JobRetired Decision "job.retired",
    RetentionChanged Fact(OperateCluster) "retention.changed",

    ShardAssigned Decision "shard.assigned" (job),
    LeasesRenewed Fact "leases.renewed",
    LeaseExpired Decision "lease.expired" (job),
    LeaseRevoked Decision "lease.revoked" (job),
    AttemptLogged Fact "attempt.logged" (job),
    ShardReportedFailed Fact "shard.reported_failed" (job),
    ShardRequeued Decision "shard.requeued" (job),
    ShardAbandoned Decision "shard.abandoned" (job),
    AgentExcluded Decision "job.agent_excluded" (job),
    AgentReadmitted Decision "job.agent_readmitted" (job),
    CheckpointReceived Fact "checkpoint.received" boxed (job),
    ShardResumed Decision "shard.resumed" (job),

    ResultReceived Fact "result.received" (job),
    ResultAccepted Decision "result.accepted" (job),
    ResultRejected Decision "result.rejected" (job),
    ResultsSigned Fact "results.signed",

    VerificationChanged Fact(OperateCluster) "verification.changed",
    SpotCheckChosen Decision "spot_check.chosen" (job),
    SpotCheckAbandoned Decision "spot_check.abandoned" (job),
    ShardVerified Decision "shard.verified" (job),
    AgentProvenWrong Decision "agent.proven_wrong" (job),
    TrustLevelRequested Fact(ControlTrust) "agent.trust_level_requested",
    AgentQuarantined Decision "agent.quarantined",
    AgentReleased Decision "agent.released",
    AgentRemoved Decision "agent.removed",
    ProviderSuspended Decision "provider.suspended",
    StagesCompared Decision "stages.compared" (job),
    ShardSkipped Decision "shard.skipped" (job),

    PricesChanged Fact(OperateCluster) "prices.changed",
    CreditIssued Fact(OperateCluster) "credit.issued",
    CreditRevoked Fact(OperateCluster) "credit.revoked",
    CreditReserved Decision "credit.reserved" (job),
    CreditAccrued Decision "credit.accrued" (job),
    CreditVoided Decision "credit.voided" (job),
    CreditReleased Decision "credit.released" (job),
    CreditRefunded Decision "credit.refunded" (job),
    CreditPosted Decision "credit.posted",
    CreditForfeited Decision "credit.forfeited",
    CreditShared Decision "credit.shared" (job),
    PayoutRequested Fact(ManageAgents) "payout.requested",
    PayoutConfirmed Fact(OperateCluster) "payout.confirmed",
    PayoutReturned Fact(OperateCluster) "payout.returned",

    TasksAdded Fact(AddTasks) "tasks.added" boxed (job),
    TasksCancelRequested Fact(ChangeJobs) "tasks.cancel_requested" (job),
    TasksCancelled Decision "tasks.cancelled" (job),
    AttemptsObserved Fact "attempts.observed",
    AttemptSalvaged Fact "attempt.salvaged" (job),
    ResultsDoubted Decision "results.doubted" (job),
    TasksReused Fact "tasks.reused" boxed (job),
    SearchesLimited Fact(OperateCluster) "searches.limited",
    RulesFaulted Fact "rules.faulted" boxed,
    LeaderResumed Fact "leader.resumed",
    ClockRead Fact "clock.read",
    LeasesPaused Decision "leases.paused",
    LeasesResumed Decision "leases.resumed",
    StorageChanged Fact "storage.changed",
    BlobsClaimed Fact(UseBlobs) "blobs.claimed",
    UserChanged Fact(ManageUsers) "user.changed",
    UserRemoved Fact(ManageUsers) "user.removed",
    InvitationAccepted Fact(AcceptInvitation) "invitation.accepted",
    PoolPolled Fact(ManageAgents) "pool.polled" boxed,
    PoolDeferred Decision "pool.deferred",
    PoolLost Decision "pool.lost",
    PoolForgotten Decision "pool.forgotten",
    MachineRequested Decision "machine.requested",
    MachineEnded Decision "machine.ended",
    AttemptSaving Fact "attempt.saving" (job),
    TasksResumed Fact "tasks.resumed" boxed (job),
    UpgradeStarted Fact(OperateCluster) "upgrade.started",
    ClusterUpgraded Decision "cluster.upgraded",
    AgentRejected Fact "agent.rejected" boxed,
    MoveRequested Decision "move.requested" (job),
}

impl Event {
    /// Whether every shard set in the event is in canonical form.
    pub(crate) fn is_canonical(&self) -> bool {
        match self {
            Event::ResultReceived(e) => e.shards.is_canonical(),
            Event::ShardReportedFailed(e) => e.shards.is_canonical(),
            Event::ShardAssigned(e) => e.shards.is_canonical(),
            Event::ShardRequeued(e) => e.shards.is_canonical(),
            Event::ShardAbandoned(e) => e.shards.is_canonical(),
            Event::ResultsDoubted(e) => e.shards.is_canonical(),
            Event::ShardSkipped(e) => e.shards.is_canonical(),
            Event::TasksCancelRequested(e) => e.tasks.is_canonical(),
            Event::TasksCancelled(e) => e.tasks.is_canonical(),
            Event::TasksReused(e) => e.changes.iter().all(|changed| changed.tasks.is_canonical()),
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
