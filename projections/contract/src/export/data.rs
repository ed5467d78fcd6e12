//! The published `data` of those event types whose fields are not simply published as they are. A single table defines
//! each type's published fields, how they are computed from the event, and their JSON form.
//!
//! The table is an allowlist: a field of an event stays private unless its row names it. A test requires that
//! `log/event/README.md` lists every field that is left out.

use super::convert::Export;
use super::request::{VerifyMode, canonical_request, changes, dependency};
use crate::{digest_of, message};
use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::iter::repeat_n;
use forge_event::digest::hex;
use forge_event::unit::signed;
use forge_event::{
    Addresses, AgentLink, AttemptNumber, AttemptStatus, Capabilities, Checks, Credits, Digest, EffectId, Epoch, Event,
    EventIndex, JobId, Part, PostReason, Purpose, Rate, ResultReceived, ResultRun, ReusedRange, Role, Run, Runs, Scope,
    ShardId, ShardIndex, TransferId, UserRole, VerificationSetting,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// One side of a double-entry transfer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LedgerPosting {
    /// An account, such as `project:p4:available`.
    pub account: String,
    /// Negative if credits left the account.
    pub amount: String,
}

/// The shards of one attempt that a payment covers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PaidShards {
    pub agent: String,
    pub attempt: AttemptNumber,
    pub shards: Runs,
}

/// How many of a job's shards were verified in each way.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct VerificationCounts {
    pub spot_checked: u64,
    pub structural: u64,
}

/// The parts of an event's data that the log does not store, and that the state has to supply.
#[derive(Default)]
pub struct Context {
    pub index: EventIndex,
    /// The digest of the idempotency key of the request that caused the event.
    pub idempotency: Option<Digest>,
    pub entries: Vec<LedgerPosting>,
    /// How many micro-credits the entries take out of a project's accounts, which include the escrow of its jobs.
    pub cost: i128,
    /// For `credit.accrued`: what the project is charged, and what the provider is paid.
    pub charge_and_payout: (Credits, Credits),
    /// The ledger transfer that reserved credits for the job that the event is about.
    pub hold: Option<TransferId>,
    /// The number of shards of the event's job.
    pub shard_count: u64,
    /// For `job.succeeded`: the level of verification that the job achieved, and the upper bound on the fraction of its
    /// results that are wrong. `None` if the job has been deleted.
    pub assurance: Option<(&'static str, String)>,
}

impl Context {
    fn transfer(&self) -> String {
        TransferId::from_event(self.index).to_string()
    }

    fn assurance(&self) -> (&'static str, String) {
        self.assurance.clone().unwrap_or_else(|| ("none", "1".into()))
    }

    fn entries(&self) -> Vec<LedgerPosting> {
        self.entries.clone()
    }

    fn cost(&self) -> Option<String> {
        Some(signed(self.cost))
    }
}

/// Defines `EventData` from a table. Each row is `Variant "type" { field: Type, derived_field: Type = expression }`. A
/// field without an expression is converted from the event's field of the same name. The event reference documents such
/// a field with the comment of the event's field, unless the row gives it a comment of its own.
macro_rules! event_data {
    (@value $e:ident $field:ident) => { $e.$field.export() };
    (@value $e:ident $field:ident $value:expr) => { $value };
    (|$e:ident, $cx:ident| $($variant:ident $name:literal {
        $($(#[$doc:meta])* $field:ident: $type:ty $(= $value:expr)?),* $(,)?
    })*) => {
        /// The payload of an exported event. IDs, timestamps and credit amounts are strings, as in the REST API, and
        /// binary values are hex-encoded.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
        pub enum EventData {
            $(#[doc = concat!("`", $name, "`")] #[serde(rename = $name)] $variant { $($(#[$doc])* $field: $type),* },)*
            /// An event whose type publishes all of its fields as they are.
            #[serde(skip)]
            Fields(Event),
        }

        impl EventData {
            /// Converts an event to its exported data.
            pub fn of(event: &Event, $cx: &Context) -> EventData {
                match event {
                    $(Event::$variant($e) => EventData::$variant { $($field: event_data!(@value $e $field $($value)?)),* },)*
                    _ => EventData::Fields(event.clone()),
                }
            }
        }
    };
}

event_data! { |e, cx|
    StorageChanged "storage.changed" { fault: Option<String> = e.fault.map(|fault| fault.name().into()) }
    NodeInvited "node.invited" { token_digest: Digest, expires_at: String }
    NodeAdmitted "node.admitted" {
        node: String, invite: Option<EventIndex>, addresses: Addresses, public_key: String,
    }
    ClusterRecovered "cluster.recovered" { node: String, wall: String, incarnation: EventIndex }
    LogPruned "log.pruned" { first: EventIndex, last: EventIndex, at: String, head: Digest }
    RulesFaulted "rules.faulted" {
        node: String, message: String,
        jobs: Vec<String> = e.jobs.iter().map(ToString::to_string).collect(),
        steps: Vec<String> = e.steps.iter().map(ToString::to_string).collect(),
    }
    StateRooted "state.rooted" {
        upto: EventIndex,
        roots: BTreeMap<Part, Digest> = Part::ALL.into_iter().zip(e.roots.iter().copied()).collect(),
    }

    ProjectChanged "project.changed" {
        project: String, name: Option<String>, weight: Option<u16>, unlimited: Option<bool> = e.is_unlimited,
    }
    QuotaSet "quota.set" {
        project: String, credits: Option<String> = e.quota.credits.export(),
        shards: Option<u64> = e.quota.shards,
        blob_bytes: Option<u64> = e.quota.blob_bytes,
        blob_count: Option<u64> = e.quota.blob_count,
        accumulator_bytes: Option<u64> = e.quota.accumulator_bytes,
        uploads: Option<u32> = e.quota.uploads,
        credits_per_day: Option<String> = e.quota.credits_per_day.export(),
        submissions_per_minute: Option<u32> = e.quota.submissions_per_minute,
        replaces: Option<EventIndex>,
    }
    ProjectRetentionSet "project.retention_set" {
        project: String, period_ms: Option<u64> = e.period.map(|period| period.0),
    }
    ProjectDeleted "project.deleted" { project: String, balance: String, entries: Vec<LedgerPosting> = cx.entries() }
    KeyCreated "key.created" {
        label: String, scopes: Vec<Scope>, project: Option<String>, provider: Option<String>,
        expires_at: Option<String>, digest: Digest, user: Option<String>, role: UserRole, is_invitation: bool,
    }
    InvitationAccepted "invitation.accepted" { key: String }
    // The uploader is omitted, because it would show clients which attempts are spot checks.
    BlobRecorded "blob.recorded" {
        project: String,
        digest: Digest, bytes: u64, job: Option<String>, name: Option<String>, media_type: Option<String>,
    }

    EnrolmentCreated "enrolment.created" {
        provider: String, anchor: bool, name: Option<String>, expires_at: Option<String>, uses_max: Option<u32>,
        token_digest: Digest,
    }
    AgentEnrolled "agent.enrolled" { provider: String, anchor: bool, public_key: String, enrolment: EventIndex }
    AgentKeyReplaced "agent.key_replaced" { agent: String, replaces: String, public_key: String, signature: String }
    AgentJoined "agent.joined" {
        agent: String, node: String, epoch: Epoch, cpus: u32, capabilities: Capabilities,
        crashed: Vec<String> = e.crashed.iter().map(ToString::to_string).collect(),
        held: Vec<String> = e.held.iter().map(ToString::to_string).collect(),
        process: Option<String> = e.process.map(|process| alloc::format!("{:016x}", process.0)),
    }
    AgentsObserved "agents.observed" {
        node: String,
        agents: Vec<(String, AgentLink, u16)> =
            e.agents.iter().map(|seen| (seen.agent.to_string(), seen.link, seen.load_permille)).collect(),
    }

    JobSubmitted "job.submitted" {
        job: String = JobId::from_event(cx.index).to_string(), project: String, kind: String, name: Option<String>,
        /// The name of the job's group, if it has one.
        group: Option<String> = e.group.as_ref().map(|group| group.name.clone()),
        /// The labels that the client has given the job.
        labels: BTreeMap<String, String> = e.labels.iter().cloned().collect(),
        /// The digest of the job's spec, which is part of `body`.
        spec: Digest = Digest::of(&e.spec),
        /// The digest of `body`, which is the whole request.
        request: Digest = Digest::of(canonical_request(e).as_bytes()),
        /// The most that the job may cost, if the client has set a limit.
        max_credits: Option<String> = e.limits.max_credits().export(),
        inputs: Vec<Digest>,
        /// The jobs that have to finish first. Each has its `job`, and the `folder` in which its outputs appear.
        after: Vec<Value> = e.after.iter().map(dependency).collect(),
        /// The mode of verification, unless it is the kind's default.
        verify: Option<VerifyMode> = e.verify.map(VerifyMode::from),
        /// The digest of the request's `Idempotency-Key`, if it had one.
        idempotency: Option<Digest> = cx.idempotency,
        /// The spec, the requirements and the limits, with all defaults filled in, as JSON in hex.
        body: String = hex(canonical_request(e).as_bytes()),
        /// The contents of `body` as plain JSON instead of hex. An integer above 2^53 is written as a string.
        body_json: Option<Value> = as_json(canonical_request(e).as_bytes()),
        adapter_version: u16,
    }
    JobDeleted "job.deleted" { project: String, job: String, ended_at: String }
    JobChanged "job.changed" {
        project: String, job: String, changes: BTreeMap<String, Value> = changes(&e.changes), reason: Option<String>,
    }
    JobAdmitted "job.admitted" {
        job: String,
        /// The transfer that has reserved the job's credits.
        hold: Option<String> = cx.hold.export(),
        reserved: String,
    }
    StagePlanned "stage.planned" {
        job: String, stage: u16,
        effect: String = EffectId::Plan { job: e.job, stage: e.stage }.to_string(),
        try_number: u8, shards: Run, last: bool,
        plan: Digest = Digest::of(&e.plan_body),
        plan_body: String = hex(&e.plan_body),
    }
    EffectStarted "effect.started" {
        job: String = e.effect.job().to_string(), effect: String, try_number: u8, node: String,
    }
    EffectFailed "effect.failed" {
        job: String = e.effect.job().to_string(), effect: String, try_number: u8,
        code: String = e.failure.code().name().into(), detail: String = message::of_effect(e.effect, &e.failure),
    }
    JobReduced "job.reduced" {
        job: String, effect: String = EffectId::Reduce { job: e.job }.to_string(),
        try_number: u8, digest: Digest, bytes: u64,
        /// The result document in hex, or null if it is stored as a blob.
        document: Option<String> = e.document.as_deref().map(hex),
        /// The contents of `document` as plain JSON instead of hex.
        document_json: Option<Value> = e.document.as_deref().and_then(as_json),
        summary: Option<String> = e.summary.as_deref().map(hex),
    }
    JobSucceeded "job.succeeded" {
        job: String, digest: Digest, bytes: u64,
        /// The level of verification that the job has achieved: `standard`, `critical` or `none`.
        assurance: String = cx.assurance().0.into(),
        /// An upper bound on the fraction of wrong shard results, at 95% confidence. It is 1 if too little was checked.
        error_bound: String = cx.assurance().1,
        /// How many shards were spot-checked, and how many were checked only for the form of their result.
        verification: VerificationCounts = VerificationCounts {
            spot_checked: cx.shard_count.saturating_sub(e.structural),
            structural: e.structural,
        },
        evidence: Digest,
    }
    JobFailed "job.failed" {
        job: String,
        /// The failure code.
        code: String = e.failure.code().name().into(),
        /// A description for people. Its wording may change from one release to the next.
        detail: String = message::of_job(e.job, &e.failure),
    }
    JobCancelled "job.cancelled" { job: String, reason: Option<String> }
    RetentionChanged "retention.changed" {
        retire_after_ms: Option<u64> = e.retire_after.map(|delay| delay.0),
        period_changed: bool = e.period.is_some(),
        period_ms: Option<u64> = e.period.flatten().map(|period| period.0),
    }

    ShardAssigned "shard.assigned" {
        job: String,
        agent: String, epoch: Epoch, shards: Runs, attempt: AttemptNumber, role: Role, deadline: String, batch_size: u32,
    }
    PreemptionOrdered "preemption.ordered" {
        job: String, agent: String, shard: ShardIndex, attempt: AttemptNumber,
        /// The job that gets the stopped task's resources. Only auditors see this field, because that job may belong to
        /// another project.
        for_job: Option<String> = Some(e.for_job.to_string()),
        for_shard: Option<ShardIndex> = Some(e.for_shard),
    }
    ShardResumed "shard.resumed" { job: String, agent: String, attempt: AttemptNumber, shard: ShardIndex, from: u64 }
    ShardAbandoned "shard.abandoned" {
        job: String,
        agent: String, shards: Runs, code: String = e.cause.code().name().into(), detail: String = message::of_task(&e.cause),
    }
    AgentExcluded "job.agent_excluded" { job: String, agent: String, until: String, task: ShardIndex, attempt: AttemptNumber }
    ShardReportedFailed "shard.reported_failed" {
        job: String,
        agent: String, epoch: Epoch, attempt: AttemptNumber, shards: Runs, code: String = e.code.name().into(),
        never_started: bool,
    }
    AttemptLogged "attempt.logged" {
        job: String, agent: String, epoch: Epoch, attempt: AttemptNumber, shard: ShardIndex, text: String,
    }
    TasksAdded "tasks.added" {
        job: String, inputs: Vec<Digest>, first: ShardIndex, count: u32,
        spec_patch: Value = serde_json::from_slice(&e.spec_patch).unwrap_or_default(),
        plan_body: String = hex(&e.plan_body),
    }
    TasksReused "tasks.reused" {
        job: String, tasks: Runs = reused_tasks(e),
        ranges: Vec<Value> = e.ranges.iter().map(reused_range).collect(),
        changes: Vec<String> = e.changes.iter().map(message::of_changed_tasks).collect(),
    }
    AttemptsObserved "attempts.observed" {
        agent: String, epoch: Epoch, attempts: Vec<Value> = e.attempts.iter().map(attempt_status).collect(),
    }
    AttemptSalvaged "attempt.salvaged" {
        job: String, agent: String, shard: ShardIndex, attempt: AttemptNumber, result: String = hex(&e.result),
    }
    TasksResumed "tasks.resumed" {
        job: String,
        checkpoints: Vec<Value> = e.checkpoints.iter().map(super::request::checkpoint).collect(), undelivered_count: u32,
    }
    CheckpointReceived "checkpoint.received" {
        job: String, agent: String, epoch: Epoch, attempt: AttemptNumber, shard: ShardIndex, cells: u64, digest: Digest,
        checks: Checks, inline: String = hex(&e.inline), question: Option<Digest>, signature: String,
    }
    ResultReceived "result.received" {
        job: String, agent: String, epoch: Epoch, attempt: AttemptNumber, shards: Runs, position: u64,
        /// The digest of each result, in the order of `shards`.
        digests: Vec<Digest> = per_result(e, |run| run.digest),
        /// For each result, the digest of the assignment that it answers. The agent's signature covers both.
        questions: Option<Vec<Option<Digest>>> = Some(per_result(e, |run| run.question)),
        checks: Checks,
        /// The total size of the results.
        bytes: u64 = e.results.iter().map(|run| run.bytes.saturating_mul(u64::from(run.count))).sum(),
        /// Each result in hex, or null if it is stored as a blob. It has the binary encoding of the job's kind.
        inline: Vec<Option<String>> = per_result(e, |run| run.inline.as_deref().map(hex)),
    }
    ResultsSigned "results.signed" { agent: String, upto: u64, head: String, signature: String }

    VerificationChanged "verification.changed" {
        settings: BTreeMap<VerificationSetting, u32> = e.settings.iter().copied().collect(),
    }
    ShardVerified "shard.verified" { job: String, shards: Runs, attempt: AttemptNumber, evidence: Vec<EventIndex> }

    PricesChanged "prices.changed" {
        version: u32,
        /// The digest of the price table.
        digest: Digest = digest_of(e),
        prices: BTreeMap<String, Rate> = e.prices.iter().cloned().collect(),
        payout: Rate, fee: Rate, verification: Rate, gpu_weight: Option<u16> = Some(e.gpu_weight),
    }
    CreditIssued "credit.issued" {
        project: String, amount: String, reference: String, entries: Vec<LedgerPosting> = cx.entries(),
    }
    CreditRevoked "credit.revoked" {
        project: String, amount: String, reference: String, entries: Vec<LedgerPosting> = cx.entries(),
    }
    CreditReserved "credit.reserved" {
        project: String,
        transfer: String = cx.transfer(), job: String, amount: String, entries: Vec<LedgerPosting> = cx.entries(),
    }
    CreditAccrued "credit.accrued" {
        transfer: String = cx.transfer(), job: String, provider: String, purpose: Purpose, results: Vec<PaidShards>,
        count: u64, rate: Rate,
        /// The price of the results, whether the project or the hub pays it. For what the project has paid, use `cost`.
        charge: String = cx.charge_and_payout.0.to_string(),
        /// What the provider has earned.
        payout: String = cx.charge_and_payout.1.to_string(),
        cost: Option<String> = cx.cost(), prices: u32, entries: Vec<LedgerPosting> = cx.entries(),
    }
    CreditVoided "credit.voided" {
        project: String, transfer: String = cx.transfer(), of: String, job: String, results: Vec<PaidShards>,
        cost: Option<String> = cx.cost(), entries: Vec<LedgerPosting> = cx.entries(),
    }
    CreditReleased "credit.released" {
        project: String, transfer: String = cx.transfer(), of: String, job: String, amount: String,
        entries: Vec<LedgerPosting> = cx.entries(),
    }
    CreditRefunded "credit.refunded" {
        project: String, cost: Option<String> = cx.cost(),
        transfer: String = cx.transfer(), job: String, amount: String, entries: Vec<LedgerPosting> = cx.entries(),
    }
    CreditPosted "credit.posted" {
        provider: String,
        transfer: String = cx.transfer(), agent: String, amount: String, entries: Vec<LedgerPosting> = cx.entries(),
        reason: PostReason,
    }
    CreditForfeited "credit.forfeited" {
        provider: String, transfer: String = cx.transfer(), agent: String, project: String, amount: String,
        entries: Vec<LedgerPosting> = cx.entries(),
    }
    ReviewSettled "review.settled" { agent: String, project: String, refund: String }
    CreditReturned "credit.returned" {
        provider: String, transfer: String = cx.transfer(), agent: String, project: String, amount: String,
        hub_share: String, cost: Option<String> = cx.cost(), entries: Vec<LedgerPosting> = cx.entries(),
    }
    CreditShared "credit.shared" {
        provider: String, transfer: String = cx.transfer(), job: String, agent: String, amount: String,
        entries: Vec<LedgerPosting> = cx.entries(),
    }
    PayoutRequested "payout.requested" { provider: String, amount: String }
    PayoutConfirmed "payout.confirmed" {
        provider: String, payout: String, amount: String, reference: String, entries: Vec<LedgerPosting> = cx.entries(),
    }
    PayoutReturned "payout.returned" { provider: String, payout: String, reason: String }
}

impl EventData {
    /// Parses the `data` of an event of type `name`. Returns `None` if the type is unknown or `data` is malformed.
    pub fn from_json(name: &str, data: &Value) -> Option<EventData> {
        if let Some(event) = Event::deserialize_fields(name, data) {
            return Some(EventData::Fields(event));
        }
        serde_json::from_value(serde_json::json!({name: data})).ok()
    }

    /// Returns the fields as a JSON object.
    pub fn to_json(&self) -> Value {
        if let EventData::Fields(event) = self {
            let fields = event.serialize_fields(serde_json::value::Serializer);
            return fields.expect("an event type without a row publishes its fields");
        }
        let mut tagged = serde_json::to_value(self).expect("event data serializes to JSON");
        let fields = tagged.as_object_mut().and_then(|tagged| tagged.values_mut().next());
        fields.expect("a variant is an object with one entry").take()
    }

    /// The event's ledger entries; empty if it moves no credits.
    pub fn entries(&self) -> &[LedgerPosting] {
        match self {
            EventData::CreditIssued { entries, .. }
            | EventData::CreditRevoked { entries, .. }
            | EventData::CreditReserved { entries, .. }
            | EventData::CreditAccrued { entries, .. }
            | EventData::CreditVoided { entries, .. }
            | EventData::CreditReleased { entries, .. }
            | EventData::CreditRefunded { entries, .. }
            | EventData::CreditPosted { entries, .. }
            | EventData::CreditForfeited { entries, .. }
            | EventData::CreditReturned { entries, .. }
            | EventData::CreditShared { entries, .. }
            | EventData::ProjectDeleted { entries, .. }
            | EventData::PayoutConfirmed { entries, .. } => entries,
            _ => &[],
        }
    }

    /// The operator's reference for a transfer, such as an invoice number, if one was given.
    pub fn reference(&self) -> Option<&str> {
        match self {
            EventData::CreditIssued { reference, .. }
            | EventData::CreditRevoked { reference, .. }
            | EventData::PayoutConfirmed { reference, .. } => Some(reference.as_str()).filter(|text| !text.is_empty()),
            _ => None,
        }
    }
}

/// Parses bytes if they are JSON.
fn as_json(bytes: &[u8]) -> Option<Value> {
    serde_json::from_slice(bytes).ok()
}

/// Returns `value` once for each result in the event. The log stores a run of identical results only once, but an
/// export lists each one.
fn per_result<T: Clone>(event: &ResultReceived, value: impl Fn(&ResultRun) -> T) -> Vec<T> {
    event.results.iter().flat_map(|run| repeat_n(value(run), run.count as usize)).collect()
}

fn attempt_status(AttemptStatus { lease, phase, ran, batch_size, .. }: &AttemptStatus) -> Value {
    serde_json::json!({"lease": lease.to_string(), "phase": phase, "ran_ms": ran.0, "batch_size": batch_size})
}

fn reused_tasks(e: &forge_event::TasksReused) -> Runs {
    let mut tasks = Runs::default();
    for range in &e.ranges {
        tasks.push_run(range.tasks);
    }
    tasks
}

fn reused_range(ReusedRange { tasks, origin }: &ReusedRange) -> Value {
    serde_json::json!({
        "described_by": origin.described_by.to_string(),
        "from": ShardId { job: origin.job, shard: origin.task }.to_string(),
        "tasks": [tasks.first, tasks.last],
    })
}
