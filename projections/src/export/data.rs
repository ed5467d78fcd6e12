//! The `data` field of each event.

use super::json::{Object, fields};
use super::request::{canonical_request, changes, verify_mode};
use crate::accounting::Entry;
use crate::digest::digest_of;
use crate::price::PriceUnit;
use crate::state::{EventMetadata, World};
use alloc::string::ToString;
use alloc::vec::Vec;
use core::iter::repeat_n;
use forge_event::digest::hex;
use forge_event::unit::signed;
use forge_event::*;
use serde::{Serialize, Serializer};

pub(super) fn data(
    index: EventIndex,
    event: &Event,
    meta: Option<&EventMetadata>,
    by: Option<&RequestOrigin>,
    world: &World,
) -> Object {
    let o = Object::new();
    let transfer = TransferId::from_event(index);
    let entries = |o: Object| match meta.map(|m| m.entries.clone()).or_else(|| world.entries_of(event)) {
        Some(entries) => o.field("entries", entries),
        None => o,
    };
    match event {
        Event::LeaderStarted(e) => fields!(o, e, node term wall extend_ms),
        Event::NodeInvited(e) => fields!(o, e, token_digest expires_at),
        Event::NodeAdmitted(e) => {
            let o = fields!(o, e, node invite addresses).field("public_key", hex(&e.public_key));
            fields!(o, e, tip voter)
        }
        Event::NodeMoved(e) => fields!(o, e, node addresses),
        Event::NodeRemoved(e) => fields!(o, e, node),
        Event::NodeLost(e) => fields!(o, e, node term),
        Event::SegmentArchived(e) => fields!(o, e, node first last digest),
        Event::ProjectCreated(e) => fields!(o, e, name quota weight),
        Event::QuotaChanged(e) => {
            let o = fields!(o, e.quota, credits shards blob_bytes blob_count vmem_bytes uploads);
            fields!(o, e, replaces)
        }
        Event::QuotaSet(e) => {
            let o = fields!(o, e.quota, credits shards blob_bytes blob_count vmem_bytes uploads);
            fields!(o, e, credits_per_day submissions_per_minute replaces)
        }
        Event::KeyCreated(e) => fields!(o, e, label scopes project expires_at digest),
        Event::KeyRevoked(_) => o,
        Event::ProviderCreated(e) => fields!(o, e, name),
        Event::PricesChanged(e) => {
            let prices = e.prices.iter().map(|(entry, price)| (PriceUnit::of_entry(entry).0, price));
            let unit = PriceUnit::of_all(&e.prices).expect("admission takes tables of one unit");
            let o = fields!(o, e, version).field("digest", digest_of(e)).object("prices", prices);
            fields!(o, e, payout fee verification).field("unit", unit)
        }
        Event::EnrolmentCreated(e) => fields!(o, e, provider anchor expires_at token_digest),
        Event::AgentEnrolled(e) => {
            fields!(fields!(o, e, provider anchor).field("public_key", hex(&e.public_key)), e, enrolment)
        }
        Event::AgentKeyReplaced(e) => {
            let o = o.field("replaces", hex(&e.replaces)).field("public_key", hex(&e.public_key));
            o.field("signature", hex(e.signature.as_flattened()))
        }
        Event::AgentJoined(e) => fields!(o, e, node epoch slots capabilities),
        Event::AgentDraining(e) => fields!(o, e, epoch),
        Event::AgentLost(e) => fields!(o, e, epoch reason),
        Event::AgentsObserved(e) => {
            let seen = e.agents.iter().map(|s| (s.agent, s.latency_us, s.load_permille, s.speed));
            fields!(o, e, node).field("agents", seen.collect::<Vec<_>>())
        }
        Event::JobSubmitted(e) => {
            let body = canonical_request(e);
            fields!(o, e, kind name)
                .object("labels", e.labels.iter().map(|(key, value)| (key, value)))
                .field("spec", Digest::of(&e.spec))
                .field("request", Digest::of(body.as_bytes()))
                .field("max_credits", e.limits.max_credits)
                .field("inputs", &e.inputs)
                .json("verify", &verify_mode(e.verify))
                .field("idempotency", by.and_then(|b| b.idempotency))
                .field("body", hex(body.as_bytes()))
                .field("adapter_version", e.adapter_version)
        }
        Event::JobCancelRequested(e) => fields!(o, e, reason),
        Event::JobChanged(e) => fields!(o.json("changes", &changes(&e.changes)), e, reason),
        Event::StagePlanned(e) => {
            let effect = EffectId::Plan { job: e.job, stage: e.stage };
            let o = fields!(o, e, stage).field("effect", effect.to_string()).field("try", e.try_number);
            let o = fields!(o, e, shards segments last);
            o.field("plan", Digest::of(&e.plan_body)).field("plan_body", hex(&e.plan_body))
        }
        Event::EffectStarted(e) => {
            o.field("effect", e.effect.to_string()).field("try", e.try_number).field("node", e.node)
        }
        Event::EffectFailed(e) => {
            fields!(o.field("effect", e.effect.to_string()).field("try", e.try_number), e, code detail)
        }
        Event::ResultReceived(e) => received(o, e),
        Event::ResultsSigned(e) => {
            let o = fields!(o, e, upto).field("head", hex(&e.head));
            o.field("signature", hex(e.signature.as_flattened()))
        }
        Event::ShardReportedFailed(e) => fields!(o, e, agent epoch attempt shards code),
        Event::AttemptLogged(e) => fields!(o, e, agent epoch attempt shard text),
        Event::JobReduced(e) => {
            let effect = EffectId::Reduce { job: e.job, version: e.version };
            let o = o.field("effect", effect.to_string()).field("try", e.try_number);
            let o = fields!(o, e, version digest bytes).field("document", e.document.as_deref().map(hex));
            fields!(o, e, outputs)
        }
        Event::CreditsIssued(e) => entries(fields!(o, e, amount reference)),
        Event::CheckpointReceived(e) => fields!(o, e, agent epoch attempt shard cells digest checks)
            .field("inline", hex(&e.inline))
            .field("signature", hex(e.signature.as_flattened())),
        Event::BlobRecorded(e) => fields!(o, e, digest bytes job),

        Event::JobAdmitted(e) => {
            let hold = world.jobs.jobs.get(&e.job).and_then(|job| job.hold).map(|hold| hold.transfer);
            fields!(o.field("hold", hold), e, max_cost)
        }
        Event::JobSucceeded(e) => {
            let count = world.jobs.jobs.get(&e.job).map_or(e.structural, |job| job.shard_count);
            let tally = [
                ("spot_checked", count - e.structural),
                ("credible", 0),
                ("structural", e.structural),
                ("recomputed", 0),
            ];
            let (assurance, error_bound) = world.assurance_of(e.job);
            fields!(o, e, version digest bytes)
                .field("assurance", assurance)
                .field("error_bound", error_bound)
                .object("verification", tally)
                .field("evidence", e.evidence)
        }
        Event::JobFailed(e) => fields!(o, e, code detail),
        Event::JobCancelled(e) => fields!(o, e, reason),
        Event::JobRecalled(e) => fields!(o, e, agent version),
        Event::ShardSkipped(e) => fields!(o, e, shards),
        Event::StagesCompared(e) => fields!(o, e, changed),
        Event::VerificationChanged(e) => {
            o.object("settings", e.settings.iter().map(|(setting, value)| (setting.name(), value)))
        }
        Event::ShardAssigned(e) => fields!(o, e, agent epoch shards attempt role)
            .field("probation", false)
            .field("segment", ())
            .field("deadline", e.deadline),
        Event::ShardRequeued(e) => fields!(o, e, shards reason attempt),
        Event::LeaseExpired(e) => fields!(o, e, agent shards attempt),
        Event::LeaseRevoked(e) => fields!(o, e, agent shards attempt reason),
        Event::ResultAccepted(e) => fields!(o, e, agent attempt shards class),
        Event::ResultRejected(e) => fields!(o, e, agent attempt shards code),
        Event::CreditHeld(e) => entries(fields!(o.field("transfer", transfer), e, job amount)),
        Event::CreditAccrued(e) => {
            let (charge, payout) = world.charge_of(e).unwrap_or_default();
            let o = fields!(o.field("transfer", transfer), e, job provider).field("for", e.purpose);
            let o = fields!(o, e, results count rate).field("charge", charge).field("payout", payout);
            entries(fields!(o, e, prices).field("warranty_block", ()))
        }
        Event::CreditVoided(e) => {
            entries(fields!(o.field("transfer", transfer), e, of job results)).field("reason", e.reason)
        }
        Event::CreditReleased(e) => entries(fields!(o.field("transfer", transfer), e, of job amount)),
        Event::CreditRefunded(e) => entries(fields!(o.field("transfer", transfer), e, job amount)),
        Event::CreditPosted(e) => {
            entries(fields!(o.field("transfer", transfer), e, agent amount)).field("because", e.because)
        }
        Event::CreditForfeited(e) => entries(fields!(o.field("transfer", transfer), e, agent amount)),
        Event::PayoutRequested(e) => fields!(o, e, amount),
        Event::PayoutConfirmed(e) => entries(fields!(o, e, payout amount reference)),
        Event::PayoutReturned(e) => fields!(o, e, payout reason),
        Event::StateRooted(e) => {
            let roots = Part::ALL.iter().zip(&e.roots).map(|(part, root)| (part.name(), root));
            fields!(o, e, upto).object("roots", roots)
        }
        Event::ShardResumed(e) => fields!(o, e, agent attempt shard from),
        Event::SpotCheckChosen(e) => fields!(o, e, agent attempt shards),
        Event::SpotCheckAbandoned(e) => fields!(o, e, shards reason),
        Event::ShardVerified(e) => fields!(o, e, shards attempt class evidence),
        Event::TrustLevelRequested(e) => fields!(o, e, to reason),
        Event::AgentProvenWrong(e) => fields!(o, e, job shard result against strike),
        Event::AgentQuarantined(e) => fields!(o, e, reason),
        Event::AgentReleased(e) => fields!(o, e, to reason),
        Event::AgentRemoved(e) => fields!(o, e, reason),
    }
}

fn received(o: Object, e: &ResultReceived) -> Object {
    // The log stores equal results once; an export shows each.
    let runs = || e.results.iter().map(|run| (run, run.count as usize));
    let digests = runs().flat_map(|(run, count)| repeat_n(run.digest, count));
    let root = |run: &ResultRun| run.root.unwrap_or_else(|| seal::single_root(&run.digest));
    let roots = runs().flat_map(|(run, count)| repeat_n(root(run), count));
    let inline = runs().flat_map(|(run, count)| repeat_n(run.inline.as_deref().map(hex), count));
    let bytes: u64 = e.results.iter().map(|run| run.bytes.saturating_mul(u64::from(run.count))).sum();
    fields!(o, e, agent epoch attempt shards position)
        .field("digests", digests.collect::<Vec<_>>())
        .field("roots", roots.collect::<Vec<_>>())
        .field("checks", e.checks)
        .field("bytes", bytes)
        .field("inline", inline.collect::<Vec<_>>())
}

impl Serialize for Entry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([("account", self.account.to_string()), ("amount", signed(self.amount))])
    }
}
