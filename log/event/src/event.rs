//! The list of event types, with their properties.

use crate::{AgentId, EventIndex, JobId, KeyId, Permission, ProjectId, ProviderId, Purpose, Runs, UserId};
use alloc::boxed::Box;
use alloc::string::{String, ToString};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Whether an event is a fact or a decision. A batch lists the two separately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Category {
    /// An external input, such as an API request or a message from a node or agent.
    Fact,
    /// Derived from the facts by deterministic rules, so anyone can re-derive it.
    Decision,
}

/// How an event identifies its project: directly, or through an API key or a user, whose project has to be looked up in
/// the state.
#[derive(Clone, Copy, Debug)]
pub enum ProjectRef {
    Id(ProjectId),
    OfKey(KeyId),
    OfUser(UserId),
}

/// How an event identifies its provider: directly, or through a key, an agent, an enrolment token or a pool, whose
/// provider has to be looked up in the state.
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

/// Defines the `Event` enum and its methods from a table with one row for each event type.
///
/// Each row is `Type Category(Permission) "name" boxed { properties }`. The permission is what a request needs to cause
/// the event, and is omitted if no request can.
///
/// The comment above a row says what causes the event, and the comment on its struct says what it means. Both appear in
/// the manual's catalogue of events, as do the comments on its fields.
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
        #[doc = $cause:literal]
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
        /// Each variant's comment says what causes it. The variant's index is part of the encoding, so changing this list changes the batch format.
        #[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
        pub enum Event {
            $(#[doc = $cause] $variant(stored!($variant $($boxed)?)),)*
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

            /// Returns the event's `job` field, if it has one. The `effect.*` events carry their job in their
            /// `EffectId` instead.
            pub fn job(&self) -> Option<JobId> {
                match self {
                    $($(Event::$variant($e) => Some($job),)?)*
                    _ => None,
                }
            }

            /// Returns whether the event is hidden from its job's owner for as long as the job can have spot checks.
            /// Such an event could reveal which results are being checked.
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

            /// Returns the project that the event at `index` names. `None` if it names none, although it may still
            /// belong to a project through its job.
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

            /// Serializes the event's fields. Returns `None` if that fails, or if this type of event is not marked
            /// `json(fields)`, which means that its public form differs from its stored fields.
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
    /// A node wins an election.
    LeaderStarted Fact "leader.started" { json(fields) }
    /// An operator creates a join token, as with `forge invite --node`.
    NodeInvited Fact(OperateCluster) "node.invited" {}
    /// A node joins the cluster, or the first one founds it.
    NodeAdmitted Fact "node.admitted" boxed {}
    /// A node starts with other addresses than before.
    NodeMoved Fact "node.moved" { json(fields) }
    /// An operator removes a node, or a node that has lost its disk rejoins and replaces its old membership.
    NodeRemoved Fact(OperateCluster) "node.removed" { json(fields) }
    /// The leader has not heard from a node for some seconds.
    NodeLost Fact "node.lost" { json(fields) }
    /// An operator restores a backup, or runs `forge hub recover`.
    ClusterRecovered Fact "cluster.recovered" {}
    /// A node moves a full segment of the log to its archive.
    SegmentArchived Fact "segment.archived" { json(fields) }
    /// An operator runs `forge audit prune`.
    LogPruned Fact(OperateCluster) "log.pruned" {}
    /// Enough events have passed since the state's digests were last recorded, or the cluster has been upgraded.
    StateRooted Decision "state.rooted" {}

    /// An operator creates a project, or the cluster is founded.
    ProjectCreated Fact(OperateCluster) "project.created" {
        subject(ProjectId::from_event(index)) project(Id(ProjectId::from_event(index))) json(fields)
    }
    /// An operator changes a project's settings.
    ProjectChanged Fact(OperateCluster) "project.changed" { subject(e.project) project(Id(e.project)) }
    /// An operator sets a project's quota.
    QuotaSet Fact(OperateCluster) "quota.set" boxed { subject(e.project) project(Id(e.project)) }
    /// A project's administrator sets its retention period.
    ProjectRetentionSet Fact(SetPolicy) "project.retention_set" { subject(e.project) project(Id(e.project)) }
    /// A project's administrator allows or forbids a provider's agents to have the project's programs and files.
    ProjectConsentSet Fact(SetPolicy) "project.consent_set" { subject(e.project) project(Id(e.project)) json(fields) }
    /// An operator deletes a project.
    ProjectDeleted Fact(OperateCluster) "project.deleted" { subject(e.project) project(Id(e.project)) }
    /// Someone creates an API key or invites a user, or the cluster is founded.
    KeyCreated Fact(ManageKeys) "key.created" {
        subject(KeyId::from_event(index)) project(Id(e.project?)) provider(Id(e.provider?))
    }
    /// Someone revokes an API key or an invitation.
    KeyRevoked Fact(ManageKeys) "key.revoked" {
        subject(e.key) project(OfKey(e.key)) provider(OfKey(e.key)) json(fields)
    }
    /// A client or an agent uploads a file, or a node stores one for a job.
    BlobRecorded Fact(UseBlobs) "blob.recorded" { subject(e.project) project(Id(e.project)) }
    /// A client deletes an upload, or its retention period ends.
    BlobDeleted Fact(DeleteBlobs) "blob.deleted" { subject(e.project) project(Id(e.project)) json(fields) }

    /// An operator creates a provider.
    ProviderCreated Fact(ControlTrust) "provider.created" {
        subject(ProviderId::from_event(index)) provider(Id(ProviderId::from_event(index))) json(fields)
    }
    /// An operator or a provider creates a token for agents.
    EnrolmentCreated Fact(ManageAgents) "enrolment.created" { provider(Id(e.provider)) }
    /// An operator or a provider revokes a token for agents.
    EnrolmentRevoked Fact(ManageAgents) "enrolment.revoked" { provider(OfEnrolment(e.enrolment)) json(fields) }
    /// A day has passed since an enrolment token was used up, expired or was revoked.
    EnrolmentForgotten Decision "enrolment.forgotten" { json(fields) }
    /// An agent connects for the first time, with an enrolment token.
    AgentEnrolled Fact "agent.enrolled" { subject(AgentId::from_event(index)) provider(Id(e.provider)) }
    /// An agent rotates its key.
    AgentKeyReplaced Fact "agent.key_replaced" boxed { subject(e.agent) provider(OfAgent(e.agent)) }
    /// An agent connects to a node.
    AgentJoined Fact "agent.joined" boxed { subject(e.agent) provider(OfAgent(e.agent)) }
    /// An agent is told to shut down, or reaches its own time limit.
    AgentStopping Fact "agent.stopping" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    /// An operator or the agent's provider drains it.
    AgentDrained Fact(ManageAgents) "agent.drained" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    /// An operator or the agent's provider ends the agent's drain, so that it gets work again.
    AgentUndrained Fact(ManageAgents) "agent.undrained" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    /// An agent's connection ends.
    AgentLost Fact "agent.lost" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    /// An agent has stayed offline for so long that it is not expected back.
    AgentForgotten Decision "agent.forgotten" { subject(e.agent) json(fields) }
    /// A node finds that the latency or the load of some of its agents has changed.
    AgentsObserved Fact "agents.observed" {}

    /// A client submits or retries a job.
    JobSubmitted Fact(SubmitJobs) "job.submitted" boxed { subject(JobId::from_event(index)) project(Id(e.project)) }
    /// The job's first stage has been planned (`stage.planned`), and its project has enough credits.
    JobAdmitted Decision "job.admitted" { job(e.job) hidden(false) }
    /// A client changes, pauses, resumes or closes a job, or the hub closes an idle open job.
    JobChanged Fact(ChangeJobs) "job.changed" { job(e.job) hidden(false) project(Id(e.project)) }
    /// A client cancels a job.
    JobCancelRequested Fact(ChangeJobs) "job.cancel_requested" { job(e.job) hidden(false) json(fields) }
    /// A client deletes a job, or its retention period ends.
    JobDeleted Fact(ChangeJobs) "job.deleted" { job(e.job) hidden(false) project(Id(e.project)) }
    /// A job needs a plan or a result document, and the leader starts to compute it.
    EffectStarted Fact "effect.started" {}
    /// The work that an `effect.started` began fails, or checking one of the job's results keeps crashing a node.
    EffectFailed Fact "effect.failed" {}
    /// The leader reads a job's manifest of input files, or the outputs of the jobs that it depends on.
    JobInputsListed Fact "job.inputs_listed" { job(e.job) hidden(false) json(fields) }
    /// The leader has split a new job, or its next stage, into shards.
    StagePlanned Fact "stage.planned" { job(e.job) hidden(false) }
    /// The leader has combined the results of all shards.
    JobReduced Fact "job.reduced" { job(e.job) hidden(false) }
    /// The job's result has been built (`job.reduced`) or its last task has ended, and no spot check is pending.
    JobSucceeded Decision "job.succeeded" { job(e.job) hidden(false) }
    /// A shard, a task or the hub's work on the job fails for good, a dependency fails, or the job reaches a limit.
    JobFailed Decision "job.failed" { job(e.job) hidden(false) }
    /// A client asks for it (`job.cancel_requested`), the owner is removed, or a dependency or tasks are cancelled.
    JobCancelled Decision "job.cancelled" { job(e.job) hidden(false) }
    // This event has no `job`, because retiring a job changes nothing that its owner can see.
    /// A finished job has stayed in memory for as long as the cluster's settings allow.
    JobRetired Decision "job.retired" { json(fields) }
    /// An operator changes the cluster's settings for finished jobs.
    RetentionChanged Fact(OperateCluster) "retention.changed" {}

    /// A shard is waiting and a suitable agent has room for it. `forge explain` says why that agent was chosen.
    ShardAssigned Decision "shard.assigned" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) }
    /// An agent reports that it is still working on leases that are more than halfway to their deadline.
    LeasesRenewed Fact "leases.renewed" { subject(e.agent) json(fields) }
    /// The deadline of a `shard.assigned` passes without a result or a renewal.
    LeaseExpired Decision "lease.expired" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) json(fields) }
    /// The agent is lost, another attempt finishes first, the job ends or runs out of credits, or consent is withdrawn.
    LeaseRevoked Decision "lease.revoked" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) json(fields) }
    /// An agent reports a failed attempt, and includes diagnostic output.
    AttemptLogged Fact "attempt.logged" { job(e.job) hidden(e.attempt > 1) }
    /// An agent cannot compute a shard, or hands it back unstarted.
    ShardReportedFailed Fact "shard.reported_failed" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) }
    /// An attempt ends without a final result, or its result is discarded because it is unsigned or distrusted.
    ShardRequeued Decision "shard.requeued" { job(e.job) hidden(false) runs([&e.shards]) json(fields) }
    /// A task is requeued (`shard.requeued`), but has used up its attempts or must not run twice.
    ShardAbandoned Decision "shard.abandoned" { job(e.job) hidden(false) runs([&e.shards]) }
    /// An agent has failed many more of a job's tasks than other agents.
    AgentExcluded Decision "job.agent_excluded" { job(e.job) hidden(false) }
    /// The time for which an agent was excluded from a job is up, or the job's tasks fail on all other agents too.
    AgentReadmitted Decision "job.agent_readmitted" { job(e.job) hidden(false) json(fields) }
    /// An agent saves the partial result of a long shard.
    CheckpointReceived Fact "checkpoint.received" boxed { job(e.job) hidden(false) }
    /// An attempt is lost after it has saved a partial result (`checkpoint.received`) that the hub can trust.
    ShardResumed Decision "shard.resumed" { job(e.job) hidden(false) }

    /// An agent delivers results. The `shard.assigned` with the same job, shard and attempt had asked for them.
    ResultReceived Fact "result.received" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) }
    /// A result arrives (`result.received`) while its lease is still valid, and passes the checks of its form.
    ResultAccepted Decision "result.accepted" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) json(fields) }
    /// A result arrives (`result.received`), but fails the checks of its form, is a duplicate, or comes too late.
    ResultRejected Decision "result.rejected" { job(e.job) hidden(e.attempt > 1) runs([&e.shards]) json(fields) }
    /// An agent signs the results that it has delivered since its last signature.
    ResultsSigned Fact "results.signed" { subject(e.agent) }

    /// An operator changes the settings for spot checks.
    VerificationChanged Fact(OperateCluster) "verification.changed" {}
    /// An agent has signed its results (`results.signed`), and the hub randomly picks some of them to check.
    SpotCheckChosen Decision "spot_check.chosen" { job(e.job) hidden(true) runs([&e.shards]) json(fields) }
    /// No independent agent can run a chosen spot check, or none of the agents that get it returns a result.
    SpotCheckAbandoned Decision "spot_check.abandoned" { job(e.job) hidden(true) runs([&e.shards]) json(fields) }
    /// The `result.received` of a spot check equals the original result.
    ShardVerified Decision "shard.verified" { job(e.job) hidden(true) runs([&e.shards]) }
    /// A trust anchor and one more agent, or three providers, agree on a result that differs from this agent's.
    AgentProvenWrong Decision "agent.proven_wrong" { job(e.job) hidden(true) subject(e.agent) json(fields) }
    /// An operator quarantines, releases or removes an agent.
    TrustLevelRequested Fact(ControlTrust) "agent.trust_level_requested" {
        subject(e.agent) provider(OfAgent(e.agent)) json(fields)
    }
    /// An agent loses a dispute about a result or keeps failing, its provider is suspect, or an operator asks for it.
    AgentQuarantined Decision "agent.quarantined" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    /// Enough of an agent's results have been confirmed, or an operator asks for it.
    AgentReleased Decision "agent.released" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    /// The agent has been proven wrong (`agent.proven_wrong`), or an operator asks for its removal.
    AgentRemoved Decision "agent.removed" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    /// An agent is proven wrong (`agent.proven_wrong`), and its provider has now had too many such agents.
    ProviderSuspended Decision "provider.suspended" { subject(e.provider) provider(Id(e.provider)) json(fields) }
    /// An earlier stage had results from an agent that was found wrong, and the last of them has been computed again.
    StagesCompared Decision "stages.compared" { job(e.job) hidden(false) json(fields) }
    /// A shard keeps failing, and was planned from results that were taken back because their agent was found wrong.
    ShardSkipped Decision "shard.skipped" { job(e.job) hidden(false) runs([&e.shards]) json(fields) }

    /// An operator sets prices, or the cluster is founded.
    PricesChanged Fact(OperateCluster) "prices.changed" {}
    /// An operator gives credits to a project.
    CreditIssued Fact(OperateCluster) "credit.issued" { subject(e.project) project(Id(e.project)) }
    /// An operator takes credits back from a project.
    CreditRevoked Fact(OperateCluster) "credit.revoked" { subject(e.project) project(Id(e.project)) }
    /// A stage has been planned (`stage.planned`), or tasks are about to start or to run for longer.
    CreditReserved Decision "credit.reserved" { job(e.job) hidden(false) project(Id(e.project)) }
    /// A result is accepted (`result.accepted`), or an attempt ends without a result but is paid for its time.
    CreditAccrued Decision "credit.accrued" {
        job(e.job) hidden(e.purpose == Purpose::SpotCheck || e.results.iter().any(|paid| paid.attempt > 1))
        runs(e.results.iter().map(|paid| &paid.shards))
    }
    /// An agent has not signed an accepted result in time.
    CreditVoided Decision "credit.voided" {
        job(e.job) hidden(e.results.iter().any(|paid| paid.attempt > 1)) project(Id(e.project))
        runs(e.results.iter().map(|paid| &paid.shards))
    }
    /// A job ends, or has reserved more than it can still use.
    CreditReleased Decision "credit.released" { job(e.job) hidden(false) project(Id(e.project)) }
    /// Recomputed results differ (`stages.compared`), so later stages for which the job had paid are discarded.
    CreditRefunded Decision "credit.refunded" { job(e.job) hidden(false) project(Id(e.project)) }
    /// An agent's earnings have been held for long enough.
    CreditPosted Decision "credit.posted" { subject(e.agent) provider(Id(e.provider)) }
    /// An agent is proven wrong, is contradicted by a trust anchor, or is removed as dishonest.
    CreditForfeited Decision "credit.forfeited" { subject(e.agent) }
    /// A spot check has to be paid, and the project's verification budget is too small.
    CreditShared Decision "credit.shared" { job(e.job) hidden(true) }
    /// A provider, or an operator on its behalf, requests a payout.
    PayoutRequested Fact(ManageAgents) "payout.requested" { subject(e.provider) provider(Id(e.provider)) }
    /// An operator confirms a payout.
    PayoutConfirmed Fact(OperateCluster) "payout.confirmed" { subject(e.provider) provider(Id(e.provider)) }
    /// An operator declines a payout.
    PayoutReturned Fact(OperateCluster) "payout.returned" { subject(e.provider) provider(Id(e.provider)) }

    /// A client adds tasks to an open job.
    TasksAdded Fact(AddTasks) "tasks.added" boxed { job(e.job) hidden(false) }
    /// A client cancels some of a job's tasks.
    TasksCancelRequested Fact(ChangeJobs) "tasks.cancel_requested" {
        job(e.job) hidden(false) runs([&e.tasks]) json(fields)
    }
    /// A client has asked to cancel these tasks (`tasks.cancel_requested`).
    TasksCancelled Decision "tasks.cancelled" { job(e.job) hidden(false) runs([&e.tasks]) json(fields) }
    /// An agent reports the phases of its running tasks.
    AttemptsObserved Fact "attempts.observed" { subject(e.agent) }
    /// An agent uploads the logs, and any checkpoint, of a task that was stopped.
    AttemptSalvaged Fact "attempt.salvaged" { job(e.job) hidden(false) }
    /// A job is about to fail, and some of the results that it builds on are unconfirmed.
    ResultsDoubted Decision "results.doubted" { job(e.job) hidden(false) runs([&e.shards]) json(fields) }
    /// The leader plans a job that reuses or retries an earlier one.
    TasksReused Fact "tasks.reused" boxed {
        job(e.job) hidden(false) runs(e.changes.iter().map(|changed| &changed.tasks))
    }
    /// A simulation limits the scheduler's searches, in order to test it. A real hub never records this event.
    SearchesLimited Fact(OperateCluster) "searches.limited" { json(fields) }
    /// The leader hits a bug in the hub while it derives the decisions of a batch.
    RulesFaulted Fact "rules.faulted" boxed {}
    /// The leader's process or machine was stalled, and runs again.
    LeaderResumed Fact "leader.resumed" { json(fields) }
    /// The leader's wall clock jumps, or time passes in an idle cluster that has timers running.
    ClockRead Fact "clock.read" { json(fields) }
    /// The hub loses all of its agents within a short time.
    LeasesPaused Decision "leases.paused" { json(fields) }
    /// The agents that were all lost at once have reconnected, or the time allowed for that has passed.
    LeasesResumed Decision "leases.resumed" { json(fields) }
    /// A disk fills up or fails, the object store becomes unavailable, or either recovers.
    StorageChanged Fact "storage.changed" {}
    /// A client asks which files the hub already has, in order to use them in a job.
    BlobsClaimed Fact(UseBlobs) "blobs.claimed" { project(Id(e.project)) json(fields) }
    /// A project's administrator renames a user or changes their role.
    UserChanged Fact(ManageUsers) "user.changed" { subject(e.user) project(OfUser(e.user)) json(fields) }
    /// A project's administrator removes a user.
    UserRemoved Fact(ManageUsers) "user.removed" { subject(e.user) project(OfUser(e.user)) json(fields) }
    /// Someone runs `forge join`.
    InvitationAccepted Fact(AcceptInvitation) "invitation.accepted" { subject(e.key) project(OfKey(e.key)) }
    /// The process of `forge pool run` reports a change.
    PoolPolled Fact(ManageAgents) "pool.polled" boxed { provider(Id(e.provider)) json(fields) }
    /// Other machine pools now have enough machines starting for the waiting work, or no longer have enough.
    PoolDeferred Decision "pool.deferred" { json(fields) }
    /// The process that runs a machine pool has not polled the hub for five minutes.
    PoolLost Decision "pool.lost" { provider(OfPool(e.pool)) json(fields) }
    /// The process that runs a machine pool has not polled the hub for a day.
    PoolForgotten Decision "pool.forgotten" { json(fields) }
    /// A machine pool polls the hub (`pool.polled`) while work is waiting that the pool's machines could run.
    MachineRequested Decision "machine.requested" { provider(OfPool(e.pool)) json(fields) }
    /// A pool's report (`pool.polled`) no longer lists the machine, or a pending machine is no longer needed.
    MachineEnded Decision "machine.ended" { provider(OfPool(e.pool)) json(fields) }
    /// An agent is told to stop a task that has checkpoints.
    AttemptSaving Fact "attempt.saving" { job(e.job) hidden(false) json(fields) }
    /// The leader plans the retry of a job whose tasks had saved checkpoints.
    TasksResumed Fact "tasks.resumed" boxed { job(e.job) hidden(false) }
    /// An operator runs `forge cluster upgrade`.
    UpgradeStarted Fact(OperateCluster) "upgrade.started" { json(fields) }
    /// The first leader of the new release takes over after an `upgrade.started`.
    ClusterUpgraded Decision "cluster.upgraded" { json(fields) }
    /// An agent of an incompatible release connects.
    AgentRejected Fact "agent.rejected" boxed { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    /// A task is waiting on one agent while another is idle.
    MoveRequested Decision "move.requested" { job(e.job) hidden(false) json(fields) }
    /// Enough agents have run a task that is being verified or has failed, or no other agent can run it.
    TaskSettled Decision "task.settled" { job(e.job) hidden(false) json(fields) }
    /// A project's administrator runs `forge agent clear`.
    AgentCleared Fact(SetPolicy) "agent.cleared" { subject(e.agent) project(Id(e.project)) json(fields) }
    /// An operator decides on an agent's earnings, which were held for review because it may have overcharged.
    ReviewSettled Fact(OperateCluster) "review.settled" { subject(e.agent) }
    /// An operator orders a refund when settling a review (`review.settled`) or removing a dishonest agent.
    CreditReturned Decision "credit.returned" { subject(e.agent) project(Id(e.project)) }
    /// The leader plans a job, or added tasks, that use the results of earlier jobs.
    LineageRecorded Fact "lineage.recorded" boxed { job(e.job) hidden(false) json(fields) }
    /// A user runs `forge agent run --in-place`.
    AgentClaimed Fact(SubmitJobs) "agent.claimed" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    /// A user allows or forbids a provider's agents to run their jobs in place, that is, in the user's own folder.
    UserConsentSet Fact(SubmitJobs) "user.consent_set" { subject(e.user) project(OfUser(e.user)) json(fields) }
    /// An operator revokes a join token.
    NodeInviteRevoked Fact(OperateCluster) "node.invite_revoked" { json(fields) }
    /// The first node founds a cluster whose number of nodes was declared in advance.
    ClusterDeclared Fact "cluster.declared" { json(fields) }
    /// The last of the nodes that were declared when the cluster was founded becomes a voter.
    ClusterFormed Fact "cluster.formed" { json(fields) }
    /// An operator turns preemption on or off.
    SchedulingChanged Fact(OperateCluster) "scheduling.changed" { json(fields) }
    /// A user or project has waited below its fair share for longer than the cluster's `preempt_after` setting.
    PreemptionOrdered Decision "preemption.ordered" { job(e.job) hidden(false) }
    /// The agent's provider, or an operator, runs `forge agent retire`.
    AgentRetired Fact(ManageAgents) "agent.retired" { subject(e.agent) provider(OfAgent(e.agent)) json(fields) }
    /// A project's administrator opens its built-in jobs to all providers, or closes them again.
    ProjectOpened Fact(SetPolicy) "project.opened" { subject(e.project) project(Id(e.project)) json(fields) }
    /// A user runs `forge key approve`.
    KeyApproved Fact(SubmitJobs) "key.approved" { subject(e.key) project(OfKey(e.key)) json(fields) }
    /// An upgrade has changed the kind of an unfinished job.
    JobReplanned Decision "job.replanned" { job(e.job) hidden(false) json(fields) }
    /// Only cluster format 2 has this event. `task.settled` has replaced it.
    FailuresConfirmed Decision "failures.confirmed" { job(e.job) hidden(false) runs([&e.tasks]) json(fields) }
    /// Only cluster format 2 has this event. `task.settled` has replaced it.
    DisputeEnded Decision "dispute.ended" { job(e.job) hidden(false) json(fields) }
}
