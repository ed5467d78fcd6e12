//! Admission: which facts the log takes. Replay admits every recorded fact again.

mod job;

pub use job::{OPEN_JOBS_MIN, QUORUM_COPIES_MAX, REMAINING_SHARDS_MAX};

use crate::accounting::Account;
use crate::adapter::Adapters;
use crate::agents::UNSEALED_COUNT_MAX;
use crate::jobs::Job;
use crate::price::PriceUnit;
use crate::projects::IDEMPOTENCY_COUNT_MAX;
use crate::rejection::{FieldFault, Rejection};
use crate::state::{Payout, World};
use alloc::string::ToString;
use forge_event::limits::{
    ATTEMPT_LOG_BYTES_MAX, CHECKPOINT_STEPS_MAX, INLINE_BYTES_MAX, JOB_SHARDS_MAX, NAME_BYTES_MAX, WORDS_MAX,
};
use forge_event::unit::{CREDITS_MAX, signed};
use forge_event::*;

/// Stages of one job.
const STAGES_MAX: usize = 1024;
/// Checkpoints that one job keeps at once. Units: bytes.
const CHECKPOINT_BYTES_MAX: u64 = 16 << 20;

type Admitted = Result<(), Rejection>;

fn internal(detail: &str) -> Rejection {
    Rejection::Internal { detail: detail.into() }
}

fn ensure(holds: bool, rejection: impl FnOnce() -> Rejection) -> Admitted {
    if holds { Ok(()) } else { Err(rejection()) }
}

fn invalid(pointer: &str, code: &str, detail: &str) -> Rejection {
    let fault = FieldFault { pointer: pointer.into(), code: code.into(), detail: detail.into(), fix: None };
    Rejection::Invalid(alloc::vec![fault])
}

fn name_fits(pointer: &str, name: &str) -> Admitted {
    let fits = !name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.chars().any(char::is_control);
    ensure(fits, || invalid(pointer, "out-of-range", "a name is 1 to 255 bytes without control characters"))
}

fn not_found(what: impl ToString) -> Rejection {
    Rejection::NotFound(what.to_string())
}

impl World {
    /// Whether the log takes a fact now, with all earlier facts of the running turn applied.
    ///
    /// # Errors
    /// Why not.
    pub fn admit(&self, fact: &Fact, at: Timestamp, adapters: &dyn Adapters) -> Admitted {
        ensure(at >= self.at, || Rejection::TimeGoesBack)?;
        self.admit_origin(fact, at)?;
        match &fact.event {
            Event::LeaderStarted(e) => self.known_node(e.node),
            Event::NodeInvited(e) => {
                let known = self.cluster.invites.contains(&e.token_digest);
                ensure(!known && e.expires_at > at, || internal("an invite has a new token and an end that lies ahead"))
            }
            Event::NodeAdmitted(e) => self.admit_node(e, at),
            Event::NodeMoved(e) => self.known_node(e.node),
            Event::NodeRemoved(e) => {
                self.known_node(e.node)?;
                let voters = self.cluster.members().filter(|(id, _)| *id != e.node).count();
                let detail = || Rejection::QuorumAtRisk { detail: "the last voter cannot be removed".into() };
                ensure(voters > 0, detail)
            }
            Event::NodeLost(e) => self.known_node(e.node),
            Event::SegmentArchived(e) => {
                self.known_node(e.node)?;
                let node = self.cluster.nodes.get(&e.node).ok_or_else(|| not_found(e.node))?;
                let follows =
                    e.first.0 == node.archived_upto.0 + 1 && e.first <= e.last && e.last.0 <= self.head.events;
                ensure(follows, || internal("segments follow one another without gap"))
            }
            Event::ProjectCreated(e) => {
                name_fits("/name", &e.name)?;
                let fits = (1..=1000).contains(&e.weight);
                ensure(fits, || invalid("/weight", "out-of-range", "a weight is 1 to 1000"))
            }
            Event::QuotaSet(e) => self.admit_quota(e.project, e.replaces),
            Event::KeyCreated(e) => {
                name_fits("/label", &e.label)?;
                let ascending = !e.scopes.is_empty() && e.scopes.windows(2).all(|w| w[0] < w[1]);
                ensure(ascending, || invalid("/scopes", "out-of-range", "name at least one scope, each once"))?;
                e.project.map_or(Ok(()), |p| self.known_project(p))
            }
            Event::KeyRevoked(e) => {
                let key = self.projects.keys.get(&e.key).ok_or_else(|| not_found(e.key))?;
                ensure(key.revoked.is_none(), || Rejection::InvalidTransition {
                    asked: "revoke".into(),
                    reason: "the key is revoked already".into(),
                })
            }
            Event::ProviderCreated(e) => name_fits("/name", &e.name),
            Event::PricesChanged(e) => self.admit_prices(e, adapters),
            Event::EnrolmentCreated(e) => {
                ensure(self.projects.providers.contains(&e.provider), || not_found(e.provider))?;
                let fresh = !self.projects.enrolment_tokens.contains(&e.token_digest) && e.expires_at > at;
                ensure(fresh, || internal("an enrolment has a new token and an end that lies ahead"))
            }
            Event::AgentEnrolled(e) => self.admit_enrolled(e, at),
            Event::AgentKeyReplaced(e) => self.admit_new_key(e),
            Event::AgentJoined(e) => self.admit_joined(e),
            Event::AgentDraining(e) => self.current_epoch(e.agent, e.epoch),
            Event::AgentLost(e) => self.current_epoch(e.agent, e.epoch),
            Event::TrustLevelRequested(e) => self.admit_trust_level(e),
            Event::VerificationChanged(e) => {
                let are_ordered = !e.settings.is_empty() && e.settings.windows(2).all(|w| w[0].0 < w[1].0);
                let fit = e.settings.iter().all(|(setting, value)| setting.range().contains(value));
                ensure(are_ordered && fit, || internal("settings come in their order, each once and within its range"))
            }
            Event::AgentsObserved(e) => {
                self.known_node(e.node)?;
                let known = e.agents.iter().all(|o| self.agents.agents.contains(&o.agent));
                ensure(known, || Rejection::AgentUnknown)
            }
            Event::JobSubmitted(e) => self.admit_submitted(fact.origin.as_ref(), e, adapters),
            Event::JobCancelRequested(e) => self.open_job(fact.origin.as_ref(), e.job, "cancel").map(drop),
            Event::JobChanged(e) => self.admit_changed(fact.origin.as_ref(), e, at),
            Event::StagePlanned(e) => self.admit_planned(e),
            Event::EffectStarted(e) => {
                let due = self.effect_due(e.effect.job());
                ensure(due == Some((e.effect, e.try_number)), || Rejection::EffectNotCurrent(e.effect))?;
                self.known_node(e.node)
            }
            Event::EffectFailed(e) => {
                ensure(e.code.len() <= NAME_BYTES_MAX && e.detail.len() <= 4096, || {
                    internal("a failure's text is short")
                })?;
                self.current_effect(e.effect, e.try_number)
            }
            Event::ResultReceived(e) => self.admit_received(e),
            Event::ResultsSigned(e) => {
                let agent = self.agents.agents.get(&e.agent).ok_or(Rejection::AgentUnknown)?;
                ensure(!self.is_removed(e.agent), || Rejection::AgentUnknown)?;
                let bad = || Rejection::BadSeal { position: e.upto };
                ensure(agent.sealed < e.upto && e.upto <= agent.position, bad)?;
                let chain = self.aggregator.unsealed.get(e.agent, e.upto).map(|p| p.chain);
                ensure(chain == Some(e.head), bad)
            }
            Event::ShardReportedFailed(e) => {
                self.current_epoch(e.agent, e.epoch)?;
                ensure(e.code.len() <= NAME_BYTES_MAX, || internal("a failure's code is short"))?;
                let lease = |shard| LeaseId { job: e.job, shard, attempt: e.attempt };
                let role = |shard| self.scheduler.leases.find(e.agent, lease(shard)).map(|grant| grant.role);
                let mut roles = e.shards.iter().map(role);
                let first = roles.next().flatten();
                let alike = first.is_some() && roles.all(|role| role == first);
                ensure(alike, || {
                    internal("only live leases of the agent can fail, and only those of one role together")
                })
            }
            Event::AttemptLogged(e) => {
                self.current_epoch(e.agent, e.epoch)?;
                ensure(e.text.len() <= ATTEMPT_LOG_BYTES_MAX, || internal("an attempt's log is short"))?;
                let held = self.scheduler.leases.holds(e.agent, e.lease());
                ensure(held, || internal("only live leases of the agent have a log"))
            }
            Event::JobReduced(e) => {
                self.current_effect(EffectId::Reduce { job: e.job, version: e.version }, e.try_number)?;
                self.inline_fits(e.document.as_deref(), &e.digest, e.bytes)?;
                let project = self.jobs.jobs.get(&e.job).map_or(ProjectId(0), Job::project);
                let kept = |digest| self.projects.blobs.is_kept(project, digest, e.job);
                let ascending = e.outputs.windows(2).all(|w| w[0] < w[1]);
                ensure(ascending && e.outputs.iter().all(kept), || internal("a result names blobs that are kept"))
            }
            Event::BlobRecorded(e) => self.admit_blob(fact.origin.as_ref(), e),
            Event::CheckpointReceived(e) => {
                self.current_epoch(e.agent, e.epoch)?;
                self.inline_fits(Some(&e.inline), &e.digest, e.inline.len() as u64)?;
                self.admit_checkpoint(e, adapters)
            }
            Event::PayoutRequested(e) => self.admit_payout(e),
            Event::PayoutConfirmed(e) => {
                name_fits("/reference", &e.reference)?;
                self.open_payout(e.payout, |open| (open.provider, open.amount) == (e.provider, e.amount))
            }
            Event::PayoutReturned(e) => {
                name_fits("/reason", &e.reason)?;
                self.open_payout(e.payout, |open| open.provider == e.provider)
            }
            Event::CreditsIssued(e) => {
                self.known_project(e.project)?;
                let fits = e.amount.0 > 0 && e.amount <= CREDITS_MAX;
                ensure(fits, || {
                    invalid("/amount", "out-of-range", "an amount is above 0 and at most 2^100 micro-credits")
                })?;
                ensure(e.reference.len() <= NAME_BYTES_MAX, || {
                    invalid("/reference", "out-of-range", "at most 255 bytes")
                })
            }
            Event::JobAdmitted(_)
            | Event::JobSucceeded(_)
            | Event::JobFailed(_)
            | Event::JobCancelled(_)
            | Event::ShardAssigned(_)
            | Event::ShardRequeued(_)
            | Event::LeaseExpired(_)
            | Event::LeaseRevoked(_)
            | Event::ResultAccepted(_)
            | Event::ResultRejected(_)
            | Event::CreditHeld(_)
            | Event::CreditAccrued(_)
            | Event::CreditVoided(_)
            | Event::CreditReleased(_)
            | Event::StateRooted(_)
            | Event::ShardResumed(_)
            | Event::SpotCheckChosen(_)
            | Event::SpotCheckAbandoned(_)
            | Event::ShardVerified(_)
            | Event::AgentProvenWrong(_)
            | Event::AgentQuarantined(_)
            | Event::AgentReleased(_)
            | Event::AgentRemoved(_)
            | Event::CreditRefunded(_)
            | Event::CreditPosted(_)
            | Event::CreditForfeited(_)
            | Event::ShardSkipped(_)
            | Event::StagesCompared(_)
            | Event::JobRecalled(_) => Err(internal("a decision is not admitted")),
        }
    }

    fn admit_origin(&self, fact: &Fact, at: Timestamp) -> Admitted {
        let scope = match &fact.event {
            // The hub records the blobs that a job needs between its shards.
            Event::BlobRecorded(e) if e.job.is_some() => None,
            event => event.scope(),
        };
        let key = fact.origin.and_then(|by| by.key);
        // The first turn creates the first key. Agents drain without one.
        let by_itself = matches!(fact.event, Event::AgentDraining(_));
        let needs_key = scope.is_some() && !by_itself && !self.projects.keys.is_empty();
        ensure(key.is_some() || !needs_key, || internal("this fact needs a key"))?;
        let Some(by) = &fact.origin else { return Ok(()) };
        if let Some(id) = key {
            let key = self.projects.keys.get(&id).ok_or(Rejection::KeyNotLive(id))?;
            ensure(key.is_live(at), || Rejection::KeyNotLive(id))?;
            let scope = scope.ok_or_else(|| internal("this fact does not come from a request"))?;
            ensure(key.has(scope), || Rejection::Forbidden { scope })?;
        }
        let Some(idempotency) = by.idempotency else { return Ok(()) };
        let project = self.projects.memory_of(by.key);
        if let Some(first) = self.projects.recall(project, idempotency, at) {
            return Err(Rejection::IdempotencyKeyReuse { first: first.index });
        }
        let count = self.projects.projects.get(&project).map_or(0, |p| p.remembered_count);
        ensure(count < IDEMPOTENCY_COUNT_MAX, || Rejection::IdempotencyFull)
    }

    fn may_act_for(&self, by: Option<&RequestOrigin>, project: ProjectId) -> Admitted {
        let key = by.and_then(|b| b.key).and_then(|k| self.projects.keys.get(&k));
        let may = key.is_none_or(|k| k.project == Some(project) || k.has(Scope::ClusterAdmin));
        ensure(may, || not_found(project))
    }

    fn known_node(&self, node: NodeId) -> Admitted {
        let known = self.cluster.nodes.get(&node).is_some_and(|n| !n.removed);
        ensure(known, || not_found(node))
    }

    fn known_project(&self, project: ProjectId) -> Admitted {
        ensure(self.projects.projects.contains(&project), || not_found(project))
    }

    fn current_epoch(&self, agent: AgentId, epoch: Epoch) -> Admitted {
        let known = self.agents.agents.get(&agent).ok_or(Rejection::AgentUnknown)?;
        let current = known.session.is_some() && known.epoch == epoch;
        ensure(current, || Rejection::StaleEpoch { agent, current: known.epoch })
    }

    fn inline_fits(&self, inline: Option<&[u8]>, digest: &Digest, bytes: u64) -> Admitted {
        let Some(inline) = inline else {
            let detail = "a result travels in the log; what is longer lies in blobs that it names";
            return Err(invalid("", "too-large-inline", detail));
        };
        ensure(inline.len() <= INLINE_BYTES_MAX, || {
            invalid("", "too-large-inline", "at most 64 KiB travel in the log")
        })?;
        let fits = inline.len() as u64 == bytes && Digest::of(inline) == *digest;
        ensure(fits, || internal("bytes and digest belong together"))
    }

    fn admit_node(&self, e: &NodeAdmitted, at: Timestamp) -> Admitted {
        ensure(e.node == self.cluster.next_node(), || internal("node numbers follow one another"))?;
        let known = self.cluster.members().any(|(_, n)| n.public_key == e.public_key);
        ensure(!known, || internal("each node has a key of its own"))?;
        let Some(index) = e.invite else {
            return ensure(self.cluster.nodes.is_empty(), || internal("only the first node comes without an invite"));
        };
        let invite = self.cluster.invites.iter().map(|(_, i)| i).find(|i| i.index == index);
        let invite = invite.filter(|i| at < i.expires_at).ok_or(Rejection::TokenUnknown)?;
        ensure(invite.spent.is_none(), || Rejection::EnrolmentSpent)
    }

    fn admit_prices(&self, e: &PricesChanged, adapters: &dyn Adapters) -> Admitted {
        let next = self.cluster.prices().map_or(1, |p| p.version + 1);
        ensure(e.version == next, || internal("price versions follow one another"))?;
        let sane = |r: &Rate| r.den > 0 && r.num < 1 << 27 && r.den < 1 << 27;
        let ascending = e.prices.windows(2).all(|w| w[0].0 < w[1].0);
        let kind = |entry| adapters.newest(PriceUnit::of_entry(entry).0);
        let known = e.prices.iter().all(|(entry, rate)| kind(entry).is_some() && sane(rate));
        let fits = ascending && known && PriceUnit::of_all(&e.prices).is_some();
        let bad = "prices name known kinds, each once and all in one unit, as num/den below 2^27";
        ensure(fits, || invalid("/prices", "out-of-range", bad))?;
        let shares = [e.payout, e.fee, e.verification];
        let whole: u128 = 1 << 100;
        let sum: u128 = shares.iter().filter(|r| sane(r)).map(|r| r.of(whole)).sum();
        let fits = shares.iter().all(sane) && sum <= whole;
        ensure(fits, || invalid("/payout", "out-of-range", "the shares of a charge sum to at most 1"))
    }

    fn admit_payout(&self, e: &PayoutRequested) -> Admitted {
        ensure(self.projects.providers.contains(&e.provider), || not_found(e.provider))?;
        let left = self.payable(e.provider);
        ensure(e.amount.0 > 0 && e.amount <= left, || {
            let held = self.accounting.balance(Account::ProviderHeld(e.provider));
            let mut detail = alloc::format!("{} can ask for up to {left} credits now", e.provider);
            if held > 0 {
                let held = signed(held);
                detail += &alloc::format!(", and for {held} more once the results of its agents are confirmed");
            }
            invalid("/amount", "out-of-range", &detail)
        })?;
        let mut open = self.added.warranties.payouts.iter().filter(|(_, payout)| payout.provider == e.provider);
        open.next().map_or(Ok(()), |(waiting, _)| {
            let reason =
                alloc::format!("{} asked for payout {waiting} already, which an operator decides on", e.provider);
            Err(Rejection::InvalidTransition { asked: "ask for another payout".into(), reason })
        })
    }

    fn open_payout(&self, id: TransferId, is_same: impl Fn(&Payout) -> bool) -> Admitted {
        ensure(self.added.warranties.payouts.get(&id).is_some_and(is_same), || not_found(id))
    }

    fn admit_enrolled(&self, e: &AgentEnrolled, at: Timestamp) -> Admitted {
        let enrolment = self.projects.enrolments.get(&e.enrolment).filter(|n| at < n.expires_at);
        let enrolment = enrolment.ok_or(Rejection::TokenUnknown)?;
        ensure(enrolment.spent.is_none(), || Rejection::EnrolmentSpent)?;
        let same = enrolment.provider == e.provider && enrolment.anchor == e.anchor;
        ensure(same, || internal("an agent enrols as it was invited"))?;
        ensure(!self.agents.by_key.contains(&e.public_key), || internal("each agent has a key of its own"))
    }

    /// The node that took the request has checked the signature, and so does every offline check.
    fn admit_new_key(&self, e: &AgentKeyReplaced) -> Admitted {
        let agent = self.agents.agents.get(&e.agent).filter(|_| !self.is_removed(e.agent));
        let agent = agent.ok_or(Rejection::AgentUnknown)?;
        // Else a signature by the old key could still be on its way.
        let is_idle = agent.session.is_none() && agent.unsealed_count() == 0;
        ensure(is_idle, || Rejection::InvalidTransition {
            asked: "replace the agent's key".into(),
            reason: "the agent is connected, or has results to sign".into(),
        })?;
        ensure(agent.public_key == e.replaces, || internal("the current key signs the next one"))?;
        ensure(!self.agents.by_key.contains(&e.public_key), || internal("each agent has a key of its own"))
    }

    /// `replaces`: the event that set the quota that the caller has seen.
    fn admit_quota(&self, project: ProjectId, replaces: Option<EventIndex>) -> Admitted {
        let project = self.projects.projects.get(&project).ok_or_else(|| not_found(project))?;
        let current = project.quota_set;
        ensure(replaces.is_none_or(|seen| seen == current), || Rejection::StaleEtag { current })
    }

    fn admit_trust_level(&self, e: &TrustLevelRequested) -> Admitted {
        ensure(self.agents.agents.contains(&e.agent), || not_found(e.agent))?;
        name_fits("/reason", &e.reason)?;
        let refuse = |asked: &str, reason: &str| {
            Err(Rejection::InvalidTransition { asked: asked.into(), reason: reason.into() })
        };
        match (self.reputation_of(e.agent).trust_level, e.to) {
            (TrustLevel::Removed, _) => refuse("change the agent's standing", "the agent was removed, which is final"),
            (TrustLevel::Quarantined, TrustLevel::Quarantined) => {
                refuse("quarantine the agent", "the agent is quarantined already")
            }
            (now, TrustLevel::Probation | TrustLevel::Trusted) if now != TrustLevel::Quarantined => {
                refuse("release the agent", "the agent is not quarantined")
            }
            _ => Ok(()),
        }
    }

    fn admit_joined(&self, e: &AgentJoined) -> Admitted {
        let agent = self.agents.agents.get(&e.agent).ok_or(Rejection::AgentUnknown)?;
        ensure(!self.is_removed(e.agent), || Rejection::AgentUnknown)?;
        self.known_node(e.node)?;
        ensure(e.epoch == agent.epoch + 1, || Rejection::StaleEpoch { agent: e.agent, current: agent.epoch })?;
        ensure((1..=4096).contains(&e.slots), || invalid("/slots", "out-of-range", "an agent has 1 to 4096 slots"))?;
        let c = &e.capabilities;
        let texts = [&c.cpu_class, &c.region].into_iter().chain(&c.gpu).chain(&c.software);
        let fits = c.software.len() <= WORDS_MAX && c.software.windows(2).all(|w| w[0] < w[1]);
        let short = texts.into_iter().all(|t| t.len() <= NAME_BYTES_MAX) && !c.cpu_class.is_empty();
        ensure(fits && short, || {
            invalid(
                "/capabilities",
                "out-of-range",
                "a CPU class, and at most 64 software names, ascending, 255 bytes each",
            )
        })
    }

    fn admit_blob(&self, by: Option<&RequestOrigin>, e: &BlobRecorded) -> Admitted {
        self.known_project(e.project)?;
        self.may_act_for(by, e.project)?;
        if let Some(job) = e.job {
            let open = self.jobs.jobs.get(&job).is_some_and(|j| j.ended.is_none() && j.project() == e.project);
            ensure(open, || Rejection::InvalidTransition {
                asked: "record a blob".into(),
                reason: alloc::format!("{job} is over, or not of this project"),
            })?;
        }
        if let Some(known) = self.projects.blobs.get(e.project, &e.digest) {
            return ensure(known.bytes == e.bytes, || internal("a digest has one length"));
        }
        let project = self.projects.projects.get(&e.project).ok_or_else(|| not_found(e.project))?;
        let (bytes_max, count_max) = (project.blob_bytes_max(), project.blob_count_max());
        let fits = e.bytes <= bytes_max.saturating_sub(project.blob_bytes) && project.blob_count < count_max;
        ensure(fits, || Rejection::QuotaExceeded {
            detail: alloc::format!(
                "project {} keeps {} bytes in {} blobs; {} more pass its limit of {bytes_max} bytes or {count_max} blobs",
                e.project,
                project.blob_bytes,
                project.blob_count,
                e.bytes
            ),
        })
    }

    fn admit_planned(&self, e: &StagePlanned) -> Admitted {
        self.current_effect(EffectId::Plan { job: e.job, stage: e.stage }, e.try_number)?;
        let job = self.jobs.jobs.get(&e.job).ok_or_else(|| not_found(e.job))?;
        let follows = u64::from(e.shards.first) == job.shard_count && e.shards.first <= e.shards.last;
        let stages = self.valid_stages(e.job).count() < STAGES_MAX && e.stage < u16::MAX - 1;
        ensure(stages, || internal("a job's stages come to an end"))?;
        let within = u64::from(e.shards.last) < JOB_SHARDS_MAX;
        ensure(follows && within, || internal("stages follow one another without gap"))?;
        let fits = e.plan_body.len() <= INLINE_BYTES_MAX;
        ensure(fits, || invalid("/spec", "too-large-inline", "a plan past 64 KiB needs the blob service"))
    }

    fn current_effect(&self, effect: EffectId, try_number: u8) -> Admitted {
        let running = self.jobs.jobs.get(&effect.job()).and_then(|j| j.running);
        let current = running.is_some_and(|r| r.effect == effect && r.try_number == try_number);
        ensure(current, || Rejection::EffectNotCurrent(effect))
    }

    fn admit_received(&self, e: &ResultReceived) -> Admitted {
        self.current_epoch(e.agent, e.epoch)?;
        let job = self.jobs.jobs.get(&e.job).ok_or_else(|| not_found(e.job))?;
        let agent = self.agents.agents.get(&e.agent).ok_or(Rejection::AgentUnknown)?;
        ensure(e.position == agent.position + 1, || internal("positions follow one another"))?;
        let count = e.shards.count();
        let room = agent.unsealed_count() + count <= UNSEALED_COUNT_MAX;
        ensure(room, || Rejection::TooManyUnsealed { limit: UNSEALED_COUNT_MAX })?;
        let known = e.shards.0.last().is_some_and(|r| u64::from(r.last) < job.shard_count);
        let runs: u64 = e.results.iter().map(|r| u64::from(r.count)).sum();
        let whole = runs == count && e.results.iter().all(|r| r.count > 0);
        ensure(known && whole, || internal("each shard of the job has one result"))?;
        e.results.iter().try_for_each(|r| self.inline_fits(r.inline.as_deref(), &r.digest, r.bytes))
    }

    fn admit_checkpoint(&self, e: &CheckpointReceived, adapters: &dyn Adapters) -> Admitted {
        let refuse =
            |reason: &str| Rejection::InvalidTransition { asked: "keep a checkpoint".into(), reason: reason.into() };
        let lease = LeaseId { job: e.job, shard: e.shard, attempt: e.attempt };
        let grant = self.scheduler.leases.find(e.agent, lease).ok_or_else(|| refuse("the lease is not live"))?;
        ensure(grant.role.is_work(), || refuse("the shard is done, and only checked"))?;
        // Nobody computes a part of a shard again, so only anchors are believed, unless the job wants no checks.
        let is_believed = self.batch.rules_version < RulesVersion(3)
            || self.agent(e.agent).anchor
            || self.job(e.job).submitted.verify == Some(Verify::None);
        ensure(is_believed, || refuse("nobody could check it"))?;
        let resumable = self.resumable_shard(e.job, e.shard, adapters);
        let cells = resumable.ok_or_else(|| refuse("shards of this family run whole"))?.cells;
        let partial = self.partial_shard(e.job, e.shard);
        let left = cells - partial.map_or(0, |partial| partial.cells_done);
        let last = partial.and_then(|partial| partial.checkpoint.as_ref()).map_or(0, |checkpoint| checkpoint.cells);
        let step = left.div_ceil(CHECKPOINT_STEPS_MAX);
        ensure(last.saturating_add(step) <= e.cells && e.cells < left, || {
            refuse("it is too close to the one before, or not before the shard's end")
        })?;
        ensure(e.checks.bits == 0, || refuse("it did not pass its checks"))?;
        let kept = self.scheduler.work.get(&e.job).map_or(0, |work| work.partial_shards.checkpoint_bytes());
        let fits = kept + e.inline.len() as u64 <= CHECKPOINT_BYTES_MAX;
        ensure(fits, || refuse("the job's checkpoints have no room for it"))
    }
}
