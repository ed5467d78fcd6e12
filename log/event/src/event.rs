//! The list of event types, with their properties.

use crate::{AgentId, EventIndex, JobId, KeyId, Permission, ProjectId, ProviderId, Purpose, Runs, UserId};
use alloc::boxed::Box;
use alloc::string::{String, ToString};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Whether an event is a fact or a decision. A batch lists the two separately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Category {
    /// An external input, such as an API request or a message from a node or agent.
    Fact,
    /// Derived from the facts by deterministic rules, so anyone can re-derive it.
    Decision,
}

/// How an event names its project. The state resolves the indirect forms.
#[derive(Clone, Copy, Debug)]
pub enum ProjectRef {
    Id(ProjectId),
    OfKey(KeyId),
    OfUser(UserId),
}

/// How an event names its provider. The state resolves the indirect forms.
#[derive(Clone, Copy, Debug)]
pub enum ProviderRef {
    Id(ProviderId),
    OfKey(KeyId),
    OfAgent(AgentId),
    OfEnrolment(EventIndex),
    OfPool(EventIndex),
}

fn are_canonical<'e>(sets: impl IntoIterator<Item = &'e Runs>) -> bool {
    sets.into_iter().all(Runs::is_canonical)
}

/// Boxes rare, large events to keep [`Event`] small.
macro_rules! stored {
    ($variant:ident) => { crate::$variant };
    ($variant:ident boxed) => { Box<crate::$variant> };
}

/// Each row is `Type Category(Permission) "name" boxed { properties }`. The permission is what a request needs to cause
/// the event, and is omitted if no request can.
///
/// The properties are optional, and come in this order. Their expressions can use the event `e`, and those for the
/// subject, the project and the provider also its `index`.
///
/// * `job` is the job that the event belongs to. It has to be followed by `hidden`: whether the event may reveal a spot
///   check. Most attempts after the first are spot checks.
/// * `subject` is what the event creates or concerns. The default is its job.
/// * `project` is the project whose keys may see the event. The default is that of its job.
/// * `provider` is the provider whose keys may see the event. Events about work have none, because they would reveal
///   projects, other agents and spot checks.
/// * `runs` lists the shard sets that have to be in canonical form.
/// * `json(fields)` publishes all of the event's fields as they are. Without it, the event needs a row in
///   `projections/contract/src/export/data.rs`.
macro_rules! events {
    (|$e:ident, $index:ident| $(
        $variant:ident $category:ident $(($permission:ident))? $name:literal $($boxed:ident)? {
            $(job($job:expr) hidden($hidden:expr))?
            $(subject($subject:expr))?
            $(project($project:expr))?
            $(provider($provider:expr))?
            $(runs($runs:expr))?
            $(json($fields:ident))?
        }
    )*) => {
        /// An entry in the log.
        ///
        /// The variant's index is part of the encoding, so changing this list changes the batch format.
        #[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
        pub enum Event {
            $($variant(stored!($variant $($boxed)?)),)*
        }

        #[allow(unused_variables, reason = "not every property depends on the event's fields")]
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
                    $($(Event::$variant($e) => Some($job),)?)*
                    _ => None,
                }
            }

            /// Returns whether the event is hidden from its job's owner while the job can have spot checks.
            pub fn is_hidden(&self) -> bool {
                match self {
                    $($(Event::$variant($e) => $hidden,)?)*
                    _ => false,
                }
            }

            /// Returns the ID of the object that the event at `index` creates or concerns.
            pub fn subject(&self, $index: EventIndex) -> Option<String> {
                match self {
                    $($(Event::$variant($e) => Some($subject.to_string()),)?)*
                    _ => self.job().map(|job| job.to_string()),
                }
            }

            /// Returns the project of the event at `index`, or `None` if at most its job leads to one.
            pub fn project(&self, $index: EventIndex) -> Option<ProjectRef> {
                use ProjectRef::*;
                match self {
                    $($(Event::$variant($e) => Some($project),)?)*
                    _ => None,
                }
            }

            /// Returns the provider whose keys may see the event at `index`.
            pub fn provider(&self, $index: EventIndex) -> Option<ProviderRef> {
                use ProviderRef::*;
                match self {
                    $($(Event::$variant($e) => Some($provider),)?)*
                    _ => None,
                }
            }

            /// Returns whether the event's shard sets are in canonical form.
            pub(crate) fn is_canonical(&self) -> bool {
                match self {
                    $($(Event::$variant($e) => are_canonical($runs),)?)*
                    _ => true,
                }
            }

            /// Serializes the event's fields. Returns `None` if that fails, or if its type does not publish them all.
            pub fn serialize_fields<S: Serializer>(&self, serializer: S) -> Option<S::Ok> {
                match self {
                    $($(Event::$variant($fields) => $fields.serialize(serializer).ok(),)?)*
                    _ => None,
                }
            }

            /// Reads what [`Event::serialize_fields`] has written for an event of the type `name`.
            pub fn deserialize_fields<'de, D: Deserializer<'de>>(name: &str, deserializer: D) -> Option<Event> {
                match name {
                    $($($name => {
                        let $fields = Deserialize::deserialize(deserializer).ok()?;
                        Some(Event::$variant($fields))
                    })?)*
                    _ => None,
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

events! { |e, index|
    LeaderStarted Fact "leader.started" { json(fields) }
    NodeInvited Fact(OperateCluster) "node.invited" {}
    NodeAdmitted Fact "node.admitted" boxed {}
    NodeMoved Fact "node.moved" { json(fields) }
    NodeRemoved Fact(OperateCluster) "node.removed" { json(fields) }
    NodeLost Fact "node.lost" { json(fields) }
    ClusterRecovered Fact "cluster.recovered" {}
    SegmentArchived Fact "segment.archived" { json(fields) }
    LogPruned Fact(OperateCluster) "log.pruned" {}
    StateRooted Decision "state.rooted" {}

    ProjectCreated Fact(OperateCluster) "project.created" {
        subject(ProjectId::from_event(index)) project(Id(ProjectId::from_event(index))) json(fields)
    }
    ProjectChanged Fact(OperateCluster) "project.changed" { subject(e.project) project(Id(e.project)) }
    QuotaSet Fact(OperateCluster) "quota.set" boxed { subject(e.project) project(Id(e.project)) }
    ProjectRetentionSet Fact(SetPolicy) "project.retention_set" { subject(e.project) project(Id(e.project)) }
    ProjectConsentSet Fact(SetPolicy) "project.consent_set" { subject(e.project) project(Id(e.project)) json(fields) }
    ProjectDeleted Fact(OperateCluster) "project.deleted" { subject(e.project) project(Id(e.project)) }
    KeyCreated Fact(ManageKeys) "key.created" {
        subject(KeyId::from_event(index)) project(Id(e.project?)) provider(Id(e.provider?))
    }
    KeyRevoked Fact(ManageKeys) "key.revoked" {
        subject(e.key) project(OfKey(e.key)) provider(OfKey(e.key)) json(fields)
    }
    BlobRecorded Fact(UseBlobs) "blob.recorded" { subject(e.project) project(Id(e.project)) }
    BlobDeleted Fact(DeleteBlobs) "blob.deleted" { subject(e.project) project(Id(e.project)) json(fields) }

    ProviderCreated Fact(ControlTrust) "provider.created" {
        subject(ProviderId::from_event(index)) provider(Id(ProviderId::from_event(index))) json(fields)
    }
    EnrolmentCreated Fact(ManageAgents) "enrolment.created" { provider(Id(e.provider)) }
    EnrolmentRevoked Fact(ManageAgents) "enrolment.revoked" { provider(OfEnrolment(e.enrolment)) json(fields) }
    EnrolmentForgotten Decision "enrolment.forgotten" { json(fields) }
    AgentEnrolled Fact "agent.enrolled" { subject(AgentId::from_event(index)) provider(Id(e.provider)) }
    AgentKeyReplaced Fact "agent.key_replaced" boxed { subject(e.agent) provider(OfAgent(e.agent)) }
    AgentJoined Fact "agent.joined" boxed { subject(e.agent) provider(OfAgent(e.agent)) }
    AgentStopping Fact "agent.stopping" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    AgentDrained Fact(ManageAgents) "agent.drained" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    AgentUndrained Fact(ManageAgents) "agent.undrained" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    AgentLost Fact "agent.lost" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    AgentForgotten Decision "agent.forgotten" { subject(e.agent) json(fields) }
    AgentsObserved Fact "agents.observed" {}

    JobSubmitted Fact(SubmitJobs) "job.submitted" boxed { subject(JobId::from_event(index)) project(Id(e.project)) }
    JobAdmitted Decision "job.admitted" { job(e.job) hidden(false) }
    JobChanged Fact(ChangeJobs) "job.changed" { job(e.job) hidden(false) project(Id(e.project)) }
    JobCancelRequested Fact(ChangeJobs) "job.cancel_requested" { job(e.job) hidden(false) json(fields) }
    JobDeleted Fact(ChangeJobs) "job.deleted" { job(e.job) hidden(false) project(Id(e.project)) }
    EffectStarted Fact "effect.started" {}
    EffectFailed Fact "effect.failed" {}
    JobInputsListed Fact "job.inputs_listed" { job(e.job) hidden(false) json(fields) }
    StagePlanned Fact "stage.planned" { job(e.job) hidden(false) }
    JobReduced Fact "job.reduced" { job(e.job) hidden(false) }
    JobSucceeded Decision "job.succeeded" { job(e.job) hidden(false) }
    JobFailed Decision "job.failed" { job(e.job) hidden(false) }
    JobCancelled Decision "job.cancelled" { job(e.job) hidden(false) }
    // This event has no `job`, because retiring a job changes nothing that its owner can see.
    JobRetired Decision "job.retired" { json(fields) }
    RetentionChanged Fact(OperateCluster) "retention.changed" {}

    ShardAssigned Decision "shard.assigned" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) }
    LeasesRenewed Fact "leases.renewed" { subject(e.agent) json(fields) }
    LeaseExpired Decision "lease.expired" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) json(fields) }
    LeaseRevoked Decision "lease.revoked" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) json(fields) }
    AttemptLogged Fact "attempt.logged" { job(e.job) hidden(e.attempt > 1) }
    ShardReportedFailed Fact "shard.reported_failed" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) }
    ShardRequeued Decision "shard.requeued" { job(e.job) hidden(false) runs([&e.shards]) json(fields) }
    ShardAbandoned Decision "shard.abandoned" { job(e.job) hidden(false) runs([&e.shards]) }
    AgentExcluded Decision "job.agent_excluded" { job(e.job) hidden(false) }
    AgentReadmitted Decision "job.agent_readmitted" { job(e.job) hidden(false) json(fields) }
    CheckpointReceived Fact "checkpoint.received" boxed { job(e.job) hidden(false) }
    ShardResumed Decision "shard.resumed" { job(e.job) hidden(false) }

    ResultReceived Fact "result.received" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) }
    ResultAccepted Decision "result.accepted" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) json(fields) }
    ResultRejected Decision "result.rejected" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) json(fields) }
    ResultsSigned Fact "results.signed" { subject(e.agent) }

    VerificationChanged Fact(OperateCluster) "verification.changed" {}
    SpotCheckChosen Decision "spot_check.chosen" { job(e.job) hidden(true) runs([&e.shards]) json(fields) }
    SpotCheckAbandoned Decision "spot_check.abandoned" { job(e.job) hidden(true) runs([&e.shards]) json(fields) }
    ShardVerified Decision "shard.verified" { job(e.job) hidden(true) runs([&e.shards]) }
    AgentProvenWrong Decision "agent.proven_wrong" { job(e.job) hidden(true) subject(e.agent) json(fields) }
    TrustLevelRequested Fact(ControlTrust) "agent.trust_level_requested" {
        subject(e.agent) provider(OfAgent(e.agent)) json(fields)
    }
    AgentQuarantined Decision "agent.quarantined" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    AgentReleased Decision "agent.released" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    AgentRemoved Decision "agent.removed" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    ProviderSuspended Decision "provider.suspended" { subject(e.provider) provider(Id(e.provider)) json(fields) }
    StagesCompared Decision "stages.compared" { job(e.job) hidden(false) json(fields) }
    ShardSkipped Decision "shard.skipped" { job(e.job) hidden(false) runs([&e.shards]) json(fields) }

    PricesChanged Fact(OperateCluster) "prices.changed" {}
    CreditIssued Fact(OperateCluster) "credit.issued" { subject(e.project) project(Id(e.project)) }
    CreditRevoked Fact(OperateCluster) "credit.revoked" { subject(e.project) project(Id(e.project)) }
    CreditReserved Decision "credit.reserved" { job(e.job) hidden(false) project(Id(e.project)) }
    CreditAccrued Decision "credit.accrued" {
        job(e.job) hidden(e.purpose == Purpose::SpotCheck || e.results.iter().any(|paid| paid.attempt > 1))
        runs(e.results.iter().map(|paid| &paid.shards))
    }
    CreditVoided Decision "credit.voided" {
        job(e.job) hidden(e.results.iter().any(|paid| paid.attempt > 1)) project(Id(e.project))
        runs(e.results.iter().map(|paid| &paid.shards))
    }
    CreditReleased Decision "credit.released" { job(e.job) hidden(false) project(Id(e.project)) }
    CreditRefunded Decision "credit.refunded" { job(e.job) hidden(false) project(Id(e.project)) }
    CreditPosted Decision "credit.posted" { subject(e.agent) provider(Id(e.provider)) }
    CreditForfeited Decision "credit.forfeited" { subject(e.agent) }
    CreditShared Decision "credit.shared" { job(e.job) hidden(true) }
    PayoutRequested Fact(ManageAgents) "payout.requested" { subject(e.provider) provider(Id(e.provider)) }
    PayoutConfirmed Fact(OperateCluster) "payout.confirmed" { subject(e.provider) provider(Id(e.provider)) }
    PayoutReturned Fact(OperateCluster) "payout.returned" { subject(e.provider) provider(Id(e.provider)) }

    TasksAdded Fact(AddTasks) "tasks.added" boxed { job(e.job) hidden(false) }
    TasksCancelRequested Fact(ChangeJobs) "tasks.cancel_requested" {
        job(e.job) hidden(false) runs([&e.tasks]) json(fields)
    }
    TasksCancelled Decision "tasks.cancelled" { job(e.job) hidden(false) runs([&e.tasks]) json(fields) }
    AttemptsObserved Fact "attempts.observed" { subject(e.agent) }
    AttemptSalvaged Fact "attempt.salvaged" { job(e.job) hidden(false) }
    ResultsDoubted Decision "results.doubted" { job(e.job) hidden(false) runs([&e.shards]) json(fields) }
    TasksReused Fact "tasks.reused" boxed {
        job(e.job) hidden(false) runs(e.changes.iter().map(|changed| &changed.tasks))
    }
    SearchesLimited Fact(OperateCluster) "searches.limited" { json(fields) }
    RulesFaulted Fact "rules.faulted" boxed {}
    LeaderResumed Fact "leader.resumed" { json(fields) }
    ClockRead Fact "clock.read" { json(fields) }
    LeasesPaused Decision "leases.paused" { json(fields) }
    LeasesResumed Decision "leases.resumed" { json(fields) }
    StorageChanged Fact "storage.changed" {}
    BlobsClaimed Fact(UseBlobs) "blobs.claimed" { project(Id(e.project)) json(fields) }
    UserChanged Fact(ManageUsers) "user.changed" { subject(e.user) project(OfUser(e.user)) json(fields) }
    UserRemoved Fact(ManageUsers) "user.removed" { subject(e.user) project(OfUser(e.user)) json(fields) }
    InvitationAccepted Fact(AcceptInvitation) "invitation.accepted" { subject(e.key) project(OfKey(e.key)) }
    PoolPolled Fact(ManageAgents) "pool.polled" boxed { provider(Id(e.provider)) json(fields) }
    PoolDeferred Decision "pool.deferred" { json(fields) }
    PoolLost Decision "pool.lost" { provider(OfPool(e.pool)) json(fields) }
    PoolForgotten Decision "pool.forgotten" { json(fields) }
    MachineRequested Decision "machine.requested" { provider(OfPool(e.pool)) json(fields) }
    MachineEnded Decision "machine.ended" { provider(OfPool(e.pool)) json(fields) }
    AttemptSaving Fact "attempt.saving" { job(e.job) hidden(false) json(fields) }
    TasksResumed Fact "tasks.resumed" boxed { job(e.job) hidden(false) }
    UpgradeStarted Fact(OperateCluster) "upgrade.started" { json(fields) }
    ClusterUpgraded Decision "cluster.upgraded" { json(fields) }
    AgentRejected Fact "agent.rejected" boxed { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    MoveRequested Decision "move.requested" { job(e.job) hidden(false) json(fields) }
    TaskSettled Decision "task.settled" { job(e.job) hidden(false) json(fields) }
    AgentCleared Fact(SetPolicy) "agent.cleared" { subject(e.agent) project(Id(e.project)) json(fields) }
    ReviewSettled Fact(OperateCluster) "review.settled" { subject(e.agent) }
    CreditReturned Decision "credit.returned" { subject(e.agent) project(Id(e.project)) }
    LineageRecorded Fact "lineage.recorded" boxed { job(e.job) hidden(false) json(fields) }
    AgentClaimed Fact(SubmitJobs) "agent.claimed" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    UserConsentSet Fact(SubmitJobs) "user.consent_set" { subject(e.user) project(OfUser(e.user)) json(fields) }
    NodeInviteRevoked Fact(OperateCluster) "node.invite_revoked" { json(fields) }
    ClusterDeclared Fact "cluster.declared" { json(fields) }
    ClusterFormed Fact "cluster.formed" { json(fields) }
    SchedulingChanged Fact(OperateCluster) "scheduling.changed" { json(fields) }
    PreemptionOrdered Decision "preemption.ordered" { job(e.job) hidden(false) }
}
