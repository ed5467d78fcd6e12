//! Log lines for operators: one for each thing that happened in the cluster, written by the leader.
//!
//! What is the same has the same name in all lines: `node`, `agent`, `provider`, `job`, `project`, and `key`, the API key that asked.
//! `index` is the event, for `forge log show`. Work on shards has no lines, because there is too much of it.

use crate::ingress::trace_context::trace_id;
use forge_api::change::TRACEPARENT;
use forge_event::*;
use forge_log::CommittedBatch;
use forge_projections::World;
use std::collections::BTreeMap;
use tracing::field::{DisplayValue, display};

macro_rules! line {
    ($level:ident, $index:ident, $what:literal, $($fields:tt)+) => {
        tracing::$level!(target: "cluster", $($fields)+, index = $index.0, $what)
    };
}

type AskedBy = Option<DisplayValue<KeyId>>;

/// What the state says about a job that ended.
pub struct EndedJob {
    seconds: f64,
    shards: u64,
    credits: Credits,
}

/// The jobs that ended in a turn. `world`: the state after it, or a later one.
pub fn ended_jobs(batch: &CommittedBatch, world: &World) -> BTreeMap<JobId, EndedJob> {
    let ended = batch.batch.events().filter_map(|(_, event)| match event {
        Event::JobSucceeded(e) => Some(e.job),
        Event::JobFailed(e) => Some(e.job),
        _ => None,
    });
    let read = |id: JobId| {
        let job = world.jobs.jobs.get(&id)?;
        let seconds = batch.batch.at.since(job.created_at).0 as f64 / 1000.0;
        Some((id, EndedJob { seconds, shards: job.shard_count, credits: Credits(job.charged) }))
    };
    ended.filter_map(read).collect()
}

/// `ended`: from [`ended_jobs`]. `led`: the last term that had a line.
pub fn write(batch: &CommittedBatch, ended: &BTreeMap<JobId, EndedJob>, led: &mut Term) {
    for (at, (index, event)) in batch.batch.events().enumerate() {
        let key = asked_by(&batch.batch, at, event).map(display);
        match event {
            // A leader starts again after each time in which it reached no majority.
            Event::LeaderStarted(e) if std::mem::replace(led, e.term) == e.term => {}
            _ => of_nodes(index, event, &key),
        }
        of_agents(index, event, &key);
        of_jobs(index, event, &key, ended);
        of_credits(index, event, &key);
    }
}

/// The API key of the request that caused an event.
fn asked_by(batch: &EventBatch, at: usize, event: &Event) -> Option<KeyId> {
    let fact = match event {
        // A decision. Its request is in the same turn.
        Event::JobCancelled(e) => batch.facts.iter().find(|fact| match &fact.event {
            Event::JobCancelRequested(request) => request.job == e.job,
            _ => false,
        }),
        _ => batch.facts.get(at),
    };
    fact?.origin.as_ref()?.key
}

fn of_nodes(index: EventIndex, event: &Event, key: &AskedBy) {
    match event {
        Event::LeaderStarted(e) => line!(info, index, "a node leads", node = %e.node, term = e.term),
        Event::NodeAdmitted(e) => line!(info, index, "a node joined", node = %e.node, address = e.addresses.peers),
        Event::NodeLost(e) => line!(warn, index, "a node is lost, and its agents connect to others", node = %e.node),
        Event::NodeRemoved(e) => line!(info, index, "a node was removed", node = %e.node, key),
        Event::KeyCreated(e) => {
            let created = KeyId::from_event(index);
            line!(info, index, "an API key was created", %created, label = e.label, key);
        }
        Event::KeyRevoked(e) => line!(info, index, "an API key was revoked", revoked = %e.key, key),
        _ => {}
    }
}

fn of_agents(index: EventIndex, event: &Event, key: &AskedBy) {
    match event {
        Event::AgentEnrolled(e) => {
            let agent = AgentId::from_event(index);
            line!(info, index, "an agent was enrolled", %agent, provider = %e.provider, anchor = e.anchor);
        }
        Event::VerificationChanged(e) => {
            for (setting, value) in &e.settings {
                line!(info, index, "a setting for checks changed", setting = setting.name(), value, key);
            }
        }
        Event::AgentKeyReplaced(e) => line!(warn, index, "an agent has another key", agent = %e.agent),
        Event::AgentProvenWrong(e) => {
            let shard = ShardId { job: e.job, shard: e.shard };
            line!(warn, index, "an agent gave a wrong result", agent = %e.agent, %shard);
        }
        Event::AgentQuarantined(e) => {
            line!(warn, index, "an agent was quarantined", agent = %e.agent, reason = e.reason.name());
        }
        Event::AgentRemoved(e) => {
            line!(warn, index, "an agent was removed", agent = %e.agent, reason = e.reason.name())
        }
        Event::TrustLevelRequested(e) => {
            let to = e.to.name();
            line!(info, index, "an agent's standing is to change", agent = %e.agent, to, reason = e.reason, key);
        }
        // There are too many for the usual level.
        Event::AgentJoined(e) => line!(debug, index, "an agent connected", agent = %e.agent, node = %e.node),
        Event::AgentLost(e) => {
            line!(debug, index, "an agent's connection ended", agent = %e.agent, reason = e.reason.name());
        }
        Event::AgentReleased(e) => line!(debug, index, "an agent is trusted more", agent = %e.agent, to = e.to.name()),
        _ => {}
    }
}

fn of_jobs(index: EventIndex, event: &Event, key: &AskedBy, ended: &BTreeMap<JobId, EndedJob>) {
    match event {
        Event::JobSubmitted(e) => {
            let (job, name) = (JobId::from_event(index), e.name.as_deref());
            let label = e.labels.iter().find(|(name, _)| name == TRACEPARENT);
            let trace = label.and_then(|(_, value)| trace_id(value));
            line!(info, index, "a job was submitted", %job, kind = e.kind, name, project = %e.project, key, trace);
        }
        Event::JobSucceeded(e) => {
            let job = ended.get(&e.job);
            let (seconds, shards) = (job.map(|job| job.seconds), job.map(|job| job.shards));
            let credits = job.map(|job| display(job.credits));
            line!(info, index, "a job succeeded", job = %e.job, seconds, shards, credits);
        }
        Event::JobFailed(e) => {
            let seconds = ended.get(&e.job).map(|job| job.seconds);
            line!(info, index, "a job failed", job = %e.job, seconds, code = e.code, detail = e.detail);
        }
        Event::JobCancelled(e) => line!(info, index, "a job was cancelled", job = %e.job, reason = e.reason, key),
        Event::StagesCompared(StagesCompared { job, changed: Some(stage) }) => {
            line!(warn, index, "a stage had wrong results, so the later ones run again", %job, stage);
        }
        Event::JobRecalled(e) => {
            line!(warn, index, "a job's result has parts from an agent that gives wrong ones", job = %e.job, agent = %e.agent);
        }
        _ => {}
    }
}

fn of_credits(index: EventIndex, event: &Event, key: &AskedBy) {
    match event {
        Event::CreditsIssued(e) => {
            let (project, credits) = (e.project, e.amount);
            line!(info, index, "a project got credits", %project, %credits, reference = e.reference, key);
        }
        Event::PayoutRequested(e) => {
            let payout = TransferId::from_event(index);
            line!(info, index, "a provider asks for a payout", %payout, provider = %e.provider, credits = %e.amount, key);
        }
        Event::PayoutConfirmed(e) => {
            let (payout, provider) = (e.payout, e.provider);
            line!(info, index, "a provider was paid", %payout, %provider, credits = %e.amount, reference = e.reference, key);
        }
        Event::PayoutReturned(e) => {
            line!(info, index, "a payout was refused", payout = %e.payout, provider = %e.provider, reason = e.reason, key);
        }
        Event::PricesChanged(e) => line!(info, index, "the prices changed", version = e.version, key),
        _ => {}
    }
}
