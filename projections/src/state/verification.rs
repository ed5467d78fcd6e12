//! Results that other agents compute again, and how far each agent is trusted.

use super::World;
use super::agents::WINDOW_MAX;
use super::jobs::Job;
use crate::cow::CowMap;
use crate::cow_list::CowList;
use crate::digest::digest_of;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::Hasher;
use forge_event::*;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

/// What the hub learnt about an agent.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Reputation {
    pub trust_level: TrustLevel,
    /// Results in a row that others confirmed.
    pub confirmed_in_row: u32,
    /// Results that others confirmed.
    pub confirmed_count: u64,
    /// Those of them that make earlier earnings safe.
    pub vouched_count: u64,
    /// An agent on probation may hold 2 to this power leases.
    pub doublings: u8,
    /// Results of the agent that others are computing again.
    pub open_spot_checks: u32,
    /// Gets no work until an operator decides, because it was outvoted in the quarantine, or several agents of its provider were convicted.
    pub is_suspended: bool,
    /// `None` if the agent has the standing that it began with.
    pub changed: Option<Arc<TrustLevelChange>>,
    /// Time that the agent takes for its work, as a percentage of what others of its class take. A moving mean; 0 while unknown.
    pub slowdown_percent: u32,
}

/// Why and when an agent's standing changed last.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct TrustLevelChange {
    /// The `agent.quarantined`, `agent.released` or `agent.removed`.
    pub index: EventIndex,
    pub at: Timestamp,
    pub reason: TrustReason,
    /// What the operator wrote who asked for it.
    pub note: Option<String>,
    /// The shard whose result was wrong, and the event that shows it: an `agent.proven_wrong`, or the last result that outvoted the agent.
    pub evidence: Option<(EventIndex, ShardId)>,
}

/// Percentage of results that are computed again for a job with high assurance. Part of its price, so it is not a setting.
const HIGH_PERCENT: u32 = 20;

/// If `standard_percent` exceeds this, the difference is added to [`HIGH_PERCENT`].
const HIGH_RISES_FROM_PERCENT: u32 = 8;
/// The default of `standard_percent` before version 8 of the rules.
const OLD_STANDARD_PERCENT: u32 = 8;

/// Checks that a client orders and pays for, as a percentage of its job's results. Standard checks are paid by the hub.
pub fn ordered_checks_percent(verify: Option<Verify>) -> u128 {
    match verify {
        None | Some(Verify::None | Verify::Adaptive { assurance: Assurance::Standard }) => 0,
        Some(Verify::Adaptive { assurance: Assurance::High }) => HIGH_PERCENT.into(),
        Some(Verify::Adaptive { assurance: Assurance::Critical }) => 100,
        Some(Verify::Redundant { percent }) => percent.into(),
        Some(Verify::Quorum { copies, .. }) => 100 * u128::from(copies - 1),
    }
}

/// [`World::checks_percent`] for a given value of `standard_percent`.
fn checks_percent_at(verify: Option<Verify>, standard: u32) -> u32 {
    let ordered = ordered_checks_percent(verify) as u32;
    match verify {
        None | Some(Verify::Adaptive { assurance: Assurance::Standard }) => standard,
        // A client who pays for more checks gets more, also where the operator raised the standard.
        Some(Verify::Adaptive { .. }) => (ordered + standard.saturating_sub(HIGH_RISES_FROM_PERCENT)).min(100),
        Some(_) => ordered,
    }
}

/// An outage does not count as more than this. Units: percent.
const SLOWDOWN_PERCENT_MAX: u32 = 3_200;

/// From this pace on, an agent is slow. Units: percent.
const SLOW_PERCENT: u32 = 200;

impl Reputation {
    /// Whether the agent's earnings wait until its standing is clear.
    pub fn is_suspect(&self) -> bool {
        matches!(self.trust_level, TrustLevel::Quarantined | TrustLevel::Removed)
    }

    /// Whether the agent is suspect, and already was at this event.
    pub(crate) fn was_suspect_at(&self, index: EventIndex) -> bool {
        self.is_suspect() && self.changed.as_ref().is_some_and(|change| change.index < index)
    }

    /// Whether the agent takes much longer than others of its class.
    pub fn is_slow(&self) -> bool {
        self.slowdown_percent >= SLOW_PERCENT
    }

    pub(crate) fn learn_pace(&mut self, percent: u32) {
        let sample = percent.clamp(1, SLOWDOWN_PERCENT_MAX);
        self.slowdown_percent = match self.slowdown_percent {
            0 => sample,
            old => (old * 3 + sample) / 4,
        };
    }

    /// Leases that the agent may hold at once.
    pub fn lease_limit(&self) -> u32 {
        match self.trust_level {
            TrustLevel::Trusted => WINDOW_MAX,
            TrustLevel::Probation => (1 << self.doublings.min(7)).min(WINDOW_MAX),
            TrustLevel::Quarantined => u32::from(!self.is_suspended),
            TrustLevel::Removed => 0,
        }
    }
}

/// A signed result.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct SignedResult {
    pub agent: AgentId,
    pub lease: LeaseId,
    pub digest: Digest,
    /// The `result.received`.
    pub received: EventIndex,
}

/// A result that others must compute again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct DueSpotCheck {
    pub result: SignedResult,
    /// Number of the last attempt at the shard. No number is given twice, so that an old answer cannot pass for a new one.
    pub last_attempt: AttemptNumber,
}

/// Chooses among the results of one agent in one job, by weighted reservoir sampling.
///
/// Each result adds the percentage of results that are to be computed again. When the sum reaches 100, one of them is chosen, and what
/// exceeds 100 counts for the next ones; until then, `candidate` is a random one.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct AuditSampler {
    pub percent: u32,
    pub candidate: Option<SignedResult>,
}

/// A result that is computed again.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct SpotCheck {
    pub result: SignedResult,
    /// Results of the others, in the order in which they were signed.
    pub answers: Vec<SignedResult>,
    /// Number of the last attempt at the shard.
    pub attempt: AttemptNumber,
    /// Agents that took it. None gets it twice, except an anchor that did not answer.
    pub asked: Vec<AgentId>,
    /// When another agent can take it; `None` while one computes it.
    pub ready_at: Option<Timestamp>,
    /// The event that made it ready.
    pub origin: EventIndex,
    /// Whether an anchor should do it, if one is there.
    pub by_anchor: bool,
    /// Chooses the agents that are asked.
    pub seed: u32,
}

impl SpotCheck {
    /// All results of the shard, the one in question first.
    pub fn results(&self) -> impl Iterator<Item = &SignedResult> {
        core::iter::once(&self.result).chain(&self.answers)
    }

    /// Agents that gave no signed result, or not yet.
    pub fn unanswered(&self) -> usize {
        self.asked.iter().collect::<BTreeSet<_>>().len() - self.answers.len()
    }

    /// Answers that are equal to the first result.
    pub fn confirmations(&self) -> impl Iterator<Item = &SignedResult> {
        self.answers.iter().filter(|answer| answer.digest == self.result.digest)
    }

    pub fn is_disputed(&self) -> bool {
        self.answers.iter().any(|answer| answer.digest != self.result.digest)
    }
}

/// What checks of randomly chosen results found lately, in all jobs.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct RecentChecks {
    pub count: u64,
    pub wrong_count: u64,
}

/// Both numbers are halved when there are this many, so that old checks count less and less.
const RECENT_CHECKS_MAX: u64 = 16_384;

impl RecentChecks {
    pub(crate) fn add(&mut self, count: u64, wrong_count: u64) {
        self.count += count;
        self.wrong_count += wrong_count;
        while self.count >= RECENT_CHECKS_MAX {
            *self = RecentChecks { count: self.count / 2, wrong_count: self.wrong_count.div_ceil(2) };
        }
    }

    /// Upper limit of the share of wrong results among all, at 95 % confidence. Units: millionths.
    ///
    /// From the Poisson limit for k wrong ones, which is slightly less than k + 1.7 + 1.645 √(k + 0.65).
    pub fn wrong_ppm_max(&self) -> u64 {
        let wrong = self.wrong_count;
        let root = (1_645 * 1_645 * (1_000 * wrong + 650) / 1_000).isqrt();
        let limit = 1_000 * wrong + 1_700 + root;
        (limit * 1_000).div_ceil(self.count.max(1)).min(1_000_000)
    }
}

/// What the hub counts for an open job.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct JobSpotChecks {
    /// Results that others confirmed. One that was done again counts each time.
    pub confirmed_count: u64,
    /// Checks that were due and that no other agent did.
    pub missed_count: u64,
    /// The highest number of an attempt at any of its shards.
    pub last_attempt: AttemptNumber,
    /// Of the cluster, when the job succeeded.
    pub recent: RecentChecks,
    /// What is left of the credits held for checks that the client ordered.
    pub credits: Credits,
    /// The last `job.recalled` of a succeeded job.
    pub recalled: Option<EventIndex>,
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Verification {
    /// Of agents that are no longer as new.
    pub reputations: CowMap<AgentId, Reputation>,
    /// Number of convicted agents of each provider.
    pub strikes: CowMap<ProviderId, u32>,
    /// Anchors that had a session.
    pub anchors: CowMap<AgentId, ()>,
    /// In open jobs.
    pub draws: CowMap<(JobId, AgentId), AuditSampler>,
    /// Open audits.
    pub spot_checks: CowMap<(JobId, ShardIndex), Arc<SpotCheck>>,
    /// Open audits that wait for an agent, by the time when they are ready.
    pub(crate) waiting: CowMap<(Timestamp, JobId, ShardIndex), ()>,
    /// Results in open jobs that were confirmed by one agent alone, by that agent.
    pub(crate) by_sole_witness: CowMap<(JobId, AgentId), Arc<CowList<DueSpotCheck>>>,
    pub jobs: CowMap<JobId, JobSpotChecks>,
    /// Of [`Verification::swap_attempt_number`]. From the salt of a turn, which agents never see; zeros before.
    pub(crate) lease_key: [u8; 16],
    /// The event that set the key. Agents know the leases of older jobs by the attempt's own number.
    pub(crate) lease_key_since: EventIndex,
    /// Of succeeded jobs with any checks.
    pub of_succeeded: CowMap<JobId, JobSpotChecks>,
    pub recent: RecentChecks,
}

impl Verification {
    pub fn is_empty(&self) -> bool {
        self.reputations.is_empty()
            && self.strikes.is_empty()
            && self.anchors.is_empty()
            && self.draws.is_empty()
            && self.spot_checks.is_empty()
            && self.by_sole_witness.is_empty()
            && self.jobs.is_empty()
            && self.lease_key == [0; 16]
            && self.of_succeeded.is_empty()
    }

    /// Open audits of a job.
    pub fn spot_checks_of(&self, job: JobId) -> impl Iterator<Item = (ShardIndex, &SpotCheck)> {
        self.spot_checks.of(job).map(|(shard, spot_check)| (*shard, &**spot_check))
    }

    /// Swaps the attempt's number with the one that the agent sees. Twice gives the lease back.
    ///
    /// Later attempts at a shard are mostly checks of the first. So that an agent cannot tell them apart, it sees another number
    /// instead of the attempt's. It can still guess from the order of the shards that it gets.
    pub fn swap_attempt_number(&self, lease: LeaseId) -> LeaseId {
        let key = &self.lease_key;
        if *key == [0; 16] || lease.job.0 <= self.lease_key_since.0 {
            return lease;
        }
        let mut hasher = SipHasher13::new_with_key(key);
        hasher.write_u64(lease.job.0);
        hasher.write_u32(lease.shard);
        LeaseId { attempt: lease.attempt ^ hasher.finish() as AttemptNumber, ..lease }
    }

    pub(crate) fn root(&mut self) -> Digest {
        // Without `..`, so that the compiler asks for a new field here.
        let Verification {
            reputations,
            strikes,
            anchors,
            draws,
            spot_checks,
            waiting,
            by_sole_witness,
            jobs,
            lease_key,
            lease_key_since,
            of_succeeded,
            recent,
        } = self;
        let roots = [
            reputations.root(),
            strikes.root(),
            anchors.root(),
            draws.root(),
            spot_checks.root(),
            waiting.root(),
            by_sole_witness.root(),
            jobs.root(),
            of_succeeded.root(),
        ];
        digest_of(&(roots, *lease_key, *lease_key_since, *recent))
    }
}

impl World {
    /// What is known of an agent. New agents are on probation, anchors are trusted.
    pub fn reputation_of(&self, id: AgentId) -> Reputation {
        let known = self.added.verification.reputations.get(&id).cloned();
        known.unwrap_or_else(|| match self.agents.agents.get(&id) {
            Some(agent) if agent.anchor => Reputation { trust_level: TrustLevel::Trusted, ..Reputation::default() },
            _ => Reputation::default(),
        })
    }

    /// Whether an agent was removed from the cluster, and may not return.
    pub fn is_removed(&self, agent: AgentId) -> bool {
        self.reputation_of(agent).trust_level == TrustLevel::Removed
    }

    /// Whether an agent is connected, and takes much longer than others of its class.
    pub fn is_slow(&self, id: AgentId) -> bool {
        self.agents.agents.get(&id).is_some_and(|agent| agent.session.is_some()) && self.reputation_of(id).is_slow()
    }

    /// How carefully a succeeded job was really checked, and the upper limit of its share of wrong results, at 95 % confidence.
    /// `none` and 1 if it was not.
    ///
    /// The limit comes from all recent checks in the cluster. It assumes that the job's agents are not worse than the others. Checks
    /// of the job that nobody did count as failed, because an agent may have evaded them.
    pub fn assurance_of(&self, id: JobId) -> (&'static str, String) {
        let verify = self.jobs.jobs.get(&id).and_then(|job| job.submitted.verify);
        let is_checked = |spot_checks: &&JobSpotChecks| {
            let was_checked = spot_checks.confirmed_count > 0 || spot_checks.missed_count == 0;
            verify != Some(Verify::None)
                && spot_checks.recent.count > 0
                && was_checked
                && spot_checks.recalled.is_none()
        };
        let Some(spot_checks) = self.added.verification.of_succeeded.get(&id).filter(is_checked) else {
            return ("none", "1".into());
        };
        let assurance = match verify {
            // Too few agents could do the checks that the client asked for.
            _ if spot_checks.missed_count > 0 => Assurance::Standard,
            Some(Verify::Adaptive { assurance }) => assurance,
            Some(Verify::Quorum { .. }) => Assurance::Critical,
            None | Some(Verify::None | Verify::Redundant { .. }) => Assurance::Standard,
        };
        let missed_ppm = (spot_checks.missed_count * 1_000_000)
            .div_ceil((spot_checks.missed_count + spot_checks.confirmed_count).max(1));
        let text = match spot_checks.recent.wrong_ppm_max() + missed_ppm {
            1_000_000.. => "1".into(),
            ppm => alloc::format!("0.{ppm:06}").trim_end_matches('0').into(),
        };
        (assurance.name(), text)
    }

    /// See [`Verification::swap_attempt_number`].
    pub fn swap_attempt_number(&self, lease: LeaseId) -> LeaseId {
        self.added.verification.swap_attempt_number(lease)
    }

    /// The value that a setting has now.
    pub fn setting(&self, setting: VerificationSetting) -> u32 {
        self.added.settings.get(&setting).copied().unwrap_or(setting.default_value())
    }

    /// Percentage of a trusted agent's results in such a job that others compute again, whoever pays for it, without an alert.
    /// Above 100 if several do.
    pub fn checks_percent(&self, verify: Option<Verify>) -> u32 {
        checks_percent_at(verify, self.setting(VerificationSetting::StandardPercent))
    }

    /// Percentage of an agent's results in a job that others compute again. On probation, one more always is.
    pub(crate) fn spot_check_percent(&self, job: &Job, id: AgentId) -> u32 {
        let verify = job.submitted.verify;
        let standard = match self.added.settings.get(&VerificationSetting::StandardPercent) {
            None if self.batch.rules_version < RulesVersion(8) => OLD_STANDARD_PERCENT,
            _ => self.setting(VerificationSetting::StandardPercent),
        };
        let (ordered, wanted) = (ordered_checks_percent(verify) as u32, checks_percent_at(verify, standard).min(100));
        let (agent, reputation) = (self.agent(id), self.reputation_of(id));
        // Agents of one provider tend to be wrong together. One that lies seldom may pass the few checks of the quarantine.
        let is_watched = self.batch.rules_version >= RulesVersion(7)
            && !agent.anchor
            && self.added.verification.strikes.contains(&agent.provider)
            && reputation.confirmed_in_row < self.setting(VerificationSetting::WatchedFor);
        match reputation.trust_level {
            TrustLevel::Quarantined | TrustLevel::Removed => 100,
            // Anchors are what others are compared with.
            TrustLevel::Trusted
                if agent.anchor && ordered < 100 && matches!(verify, None | Some(Verify::Adaptive { .. })) =>
            {
                0
            }
            TrustLevel::Probation if ordered == HIGH_PERCENT => 100,
            _ if is_watched && wanted > 0 => wanted.max(self.setting(VerificationSetting::WatchedPercent)),
            _ => wanted,
        }
    }

    /// Whether a job may not go on before some of its results are computed again.
    pub(crate) fn waits_for_spot_checks(&self, id: JobId) -> bool {
        self.job(id).submitted.verify != Some(Verify::None)
            && (self.batch.spot_checks_due.iter().any(|due| due.result.lease.job == id)
                || self.added.verification.spot_checks_of(id).next().is_some())
    }

    /// Different providers that must compute each shard of such a job; `None` if any agents will do.
    pub(crate) fn providers_needed(&self, verify: Option<Verify>) -> Option<u8> {
        match verify? {
            Verify::Quorum { copies, .. } => Some(copies),
            Verify::Adaptive { assurance: Assurance::Critical } if self.batch.rules_version >= RulesVersion(7) => {
                Some(2)
            }
            _ => None,
        }
    }
}
