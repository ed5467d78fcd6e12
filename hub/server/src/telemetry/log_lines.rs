//! Operator-facing log lines for notable cluster events, written by the leader.
//!
//! Field names are consistent across lines: `node`, `agent`, `provider`, `job`, `project`, and `key` for the API key
//! that made the request. `index` names the event for `forge audit events`. Shard-level events are too frequent to
//! log.

use forge_api::change::{TRACEPARENT, trace_and_span};
use forge_api::retention::show_period;
use forge_event::{
    AgentId, Credits, Event, EventBatch, EventIndex, JobId, KeyId, ShardId, StagesCompared, Term, TransferId,
};
use forge_log::CommittedBatch;
use forge_projections::World;
use std::collections::BTreeMap;
use tracing::field::{DisplayValue, display};

macro_rules! line {
    ($level:ident, $index:ident, $what:literal, $($fields:tt)+) => {
        tracing::$level!(target: "cluster", $($fields)+, index = $index.0, $what)
    };
}

type RequestingKey = Option<DisplayValue<KeyId>>;

/// Summary of a finished job.
pub struct FinishedJob {
    seconds: f64,
    shards: u64,
    credits: Credits,
}

/// Returns the jobs that finished in a batch. `world` must include that batch.
pub fn finished_jobs(batch: &CommittedBatch, world: &World) -> BTreeMap<JobId, FinishedJob> {
    let ended = batch.batch.events().filter_map(|(_, event)| match event {
        Event::JobSucceeded(e) => Some(e.job),
        Event::JobFailed(e) => Some(e.job),
        _ => None,
    });
    let read = |id: JobId| {
        let job = world.jobs.get(id)?;
        let seconds = batch.batch.at.since(job.created_at).0 as f64 / 1000.0;
        Some((id, FinishedJob { seconds, shards: job.shard_count, credits: Credits(job.charged) }))
    };
    ended.filter_map(read).collect()
}

/// Writes a log line for each notable event in a batch. `ended` comes from [`finished_jobs`], and `logged_term` is the
/// last Raft term whose election was logged.
pub fn write(batch: &CommittedBatch, ended: &BTreeMap<JobId, FinishedJob>, logged_term: &mut Term) {
    for (position, (index, event)) in batch.batch.events().enumerate() {
        let key = requesting_key(&batch.batch, position, event).map(display);
        match event {
            // Log each term's leader only once. A leader repeats this event whenever it regains its quorum.
            Event::LeaderStarted(e) if std::mem::replace(logged_term, e.term) == e.term => {}
            _ => log_node_event(index, event, &key),
        }
        log_agent_event(index, event, &key);
        log_job_event(index, event, &key, ended);
        log_credit_event(index, event, &key);
    }
}

/// Returns the API key of the request that caused an event.
fn requesting_key(batch: &EventBatch, position: usize, event: &Event) -> Option<KeyId> {
    let fact = match event {
        // `job.cancelled` is a decision and has no API key, so use the request that triggered it, which is in the same
        // batch.
        Event::JobCancelled(e) => batch.facts.iter().find(|fact| match &fact.event {
            Event::JobCancelRequested(request) => request.job == e.job,
            _ => false,
        }),
        _ => batch.facts.get(position),
    };
    fact?.origin.as_ref()?.key
}

/// Logs an event if it concerns the cluster, a project, a user, a key or a requested deletion.
fn log_node_event(index: EventIndex, event: &Event, key: &RequestingKey) {
    match event {
        Event::LeaderStarted(e) => line!(info, index, "leader elected", node = %e.node, term = e.term),
        Event::UpgradeStarted(e) => line!(info, index, "writes paused for an upgrade", release = e.release, key),
        Event::ClusterUpgraded(e) => line!(info, index, "cluster upgraded", to_format = e.format),
        Event::NodeAdmitted(e) => line!(info, index, "node joined", node = %e.node, address = e.addresses.peers),
        Event::NodeLost(e) => line!(warn, index, "node lost; its agents will reconnect to other nodes", node = %e.node),
        Event::ClusterRecovered(e) => {
            line!(warn, index, "cluster recovered from one node's log; all other nodes were removed", node = %e.node, incarnation = e.incarnation.0)
        }
        Event::NodeInviteRevoked(e) => line!(info, index, "join token revoked", token = %e.invite, key),
        Event::ClusterFormed(e) => line!(info, index, "cluster formed", voters = e.voters.len()),
        Event::NodeRemoved(e) => line!(info, index, "node removed", node = %e.node, key),
        Event::KeyCreated(e) => {
            let created = KeyId::from_event(index);
            line!(info, index, "API key created", %created, label = e.label, provider = e.provider.map(display), key);
        }
        Event::ProjectChanged(e) => {
            let unlimited = e.is_unlimited;
            line!(info, index, "project changed", project = %e.project, name = e.name, weight = e.weight, unlimited, key);
        }
        Event::ProjectRetentionSet(e) => {
            let period = e.period.map_or("none".into(), show_period);
            line!(info, index, "retention period set", project = %e.project, period, key);
        }
        Event::ProjectConsentSet(e) => {
            line!(info, index, "project allowed or disallowed a provider to run its programs", project = %e.project, provider = %e.provider, allowed = e.is_allowed, key);
        }
        Event::ProjectOpened(e) => {
            line!(info, index, "project opened or closed its built-in jobs to any provider", project = %e.project, open = e.is_open, key);
        }
        Event::ProjectDeleted(e) => {
            line!(info, index, "project deleted", project = %e.project, credits = %e.balance, key)
        }
        // Log only deletions that an API key requested. Those caused by retention are too frequent.
        Event::BlobDeleted(e) if key.is_some() => {
            line!(info, index, "blob deleted", project = %e.project, digest = %e.digest, key);
        }
        Event::JobDeleted(e) if key.is_some() => line!(info, index, "job deleted", job = %e.job, key),
        Event::InvitationAccepted(_) => line!(info, index, "invitation accepted", key),
        Event::UserChanged(e) => line!(info, index, "user changed", user = %e.user, role = e.role.map(display), key),
        Event::UserRemoved(e) => line!(info, index, "user removed", user = %e.user, key),
        Event::KeyApproved(e) => line!(info, index, "API key approved", approved = %e.key, key),
        Event::KeyRevoked(e) => line!(info, index, "API key revoked", revoked = %e.key, key),
        _ => {}
    }
}

fn log_agent_event(index: EventIndex, event: &Event, key: &RequestingKey) {
    match event {
        Event::EnrolmentCreated(e) if e.uses_max != Some(1) => {
            line!(info, index, "reusable enrolment token created", provider = %e.provider, name = e.name, key);
        }
        Event::PoolLost(e) => line!(warn, index, "machine pool has stopped polling the hub", pool = %e.pool),
        Event::EnrolmentRevoked(e) => line!(info, index, "enrolment token revoked", token = %e.enrolment, key),
        Event::AgentRejected(e) => {
            line!(warn, index, "agent rejected: incompatible release", agent = %e.agent, reason = e.reason)
        }
        Event::AgentDrained(e) => line!(info, index, "agent drained", agent = %e.agent, reason = e.reason, key),
        Event::AgentRetired(e) => line!(info, index, "agent retired", agent = %e.agent, key),
        Event::AgentUndrained(e) => {
            line!(info, index, "agent drain lifted; it accepts work again", agent = %e.agent, key)
        }
        Event::AgentForgotten(e) => {
            line!(info, index, "agent forgotten after a long absence; it has to enrol again", agent = %e.agent)
        }
        Event::ProviderSuspended(e) => {
            line!(warn, index, "provider suspended: too many of its agents returned wrong results", provider = %e.provider)
        }
        Event::AgentEnrolled(e) => {
            let agent = AgentId::from_event(index);
            line!(info, index, "agent enrolled", %agent, provider = %e.provider, anchor = e.anchor);
        }
        Event::VerificationChanged(e) => {
            for (setting, value) in &e.settings {
                line!(info, index, "verification setting changed", setting = setting.name(), value, key);
            }
        }
        Event::SchedulingChanged(e) => {
            let preempt_after_ms = e.preempt_after.map(|after| after.0);
            line!(info, index, "scheduling settings changed", preempt_after_ms, key);
        }
        Event::RetentionChanged(e) => {
            let retire_after_ms = e.retire_after.map(|delay| delay.0);
            let period = e.period.map(|period| period.map_or("none".into(), show_period));
            line!(info, index, "retention settings changed", retire_after_ms, period, key);
        }
        Event::AgentKeyReplaced(e) => line!(warn, index, "agent key replaced", agent = %e.agent),
        Event::AgentProvenWrong(e) => {
            let shard = ShardId { job: e.job, shard: e.shard };
            line!(warn, index, "agent proven to have returned a wrong result", agent = %e.agent, %shard);
        }
        Event::AgentQuarantined(e) => {
            line!(warn, index, "agent quarantined; all its further results are recomputed", agent = %e.agent, reason = e.reason.name());
        }
        Event::AgentRemoved(e) => {
            line!(warn, index, "agent removed", agent = %e.agent, reason = e.reason.name())
        }
        Event::TrustLevelRequested(e) => {
            let to = e.to.name();
            line!(info, index, "trust level change requested", agent = %e.agent, to, reason = e.reason, key);
        }
        // Agents connect and disconnect too often for the info level.
        Event::AgentJoined(e) => line!(debug, index, "agent connected", agent = %e.agent, node = %e.node),
        Event::AgentLost(e) => {
            line!(debug, index, "agent disconnected", agent = %e.agent, reason = e.reason.name());
        }
        Event::AgentReleased(e) => line!(debug, index, "agent trust level raised", agent = %e.agent, to = e.to.name()),
        _ => {}
    }
}

fn log_job_event(index: EventIndex, event: &Event, key: &RequestingKey, ended: &BTreeMap<JobId, FinishedJob>) {
    match event {
        Event::JobSubmitted(e) => {
            let job = JobId::from_event(index);
            let name = e.name.as_deref();
            let label = e.labels.iter().find(|(name, _)| name == TRACEPARENT);
            let trace = label.and_then(|(_, value)| trace_and_span(value)).map(|(trace, _)| trace);
            line!(info, index, "job submitted", %job, kind = e.kind, name, project = %e.project, key, trace);
        }
        Event::JobSucceeded(e) => {
            let job = ended.get(&e.job);
            let seconds = job.map(|job| job.seconds);
            let shards = job.map(|job| job.shards);
            let credits = job.map(|job| display(job.credits));
            line!(info, index, "job succeeded", job = %e.job, seconds, shards, credits);
        }
        Event::JobFailed(e) => {
            let seconds = ended.get(&e.job).map(|job| job.seconds);
            let detail = forge_projections::explain::message::of_job(e.job, &e.failure);
            line!(info, index, "job failed", job = %e.job, seconds, code = e.failure.code().name(), detail);
        }
        Event::JobCancelled(e) => line!(info, index, "job cancelled", job = %e.job, reason = e.reason, key),
        Event::StagesCompared(StagesCompared { job, changed: Some(stage) }) => {
            line!(warn, index, "stage had incorrect results; rerunning later stages", %job, stage);
        }
        _ => {}
    }
}

fn log_credit_event(index: EventIndex, event: &Event, key: &RequestingKey) {
    match event {
        Event::CreditIssued(e) => {
            let project = e.project;
            let credits = e.amount;
            line!(info, index, "credits issued", %project, %credits, reference = e.reference, key);
        }
        Event::CreditRevoked(e) => {
            let project = e.project;
            let credits = e.amount;
            line!(info, index, "credits revoked", %project, %credits, reference = e.reference, key);
        }
        Event::PayoutRequested(e) => {
            let payout = TransferId::from_event(index);
            line!(info, index, "payout requested", %payout, provider = %e.provider, credits = %e.amount, key);
        }
        Event::PayoutConfirmed(e) => {
            let payout = e.payout;
            let provider = e.provider;
            line!(info, index, "payout confirmed", %payout, %provider, credits = %e.amount, reference = e.reference, key);
        }
        Event::PayoutReturned(e) => {
            line!(info, index, "payout rejected", payout = %e.payout, provider = %e.provider, reason = e.reason, key);
        }
        Event::PricesChanged(e) => line!(info, index, "prices changed", version = e.version, key),
        _ => {}
    }
}
