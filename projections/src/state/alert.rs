//! Alerts: for a while after a wrong result, more results of all agents are checked.
//!
//! Wrong results tend to come together. So the hub checks less between alerts, and spends the checks that it saved when an alert begins.
//!
//! Saved checks are counted for each agent and each price of shards. With one count for all, a client could use it up with a job of tiny
//! shards, or fill it with tiny shards and have its own agents paid for checking huge ones.

use super::World;
use crate::cow::CowMap;
use crate::digest::digest_of;
use forge_event::VerificationSetting::{AlertChecks, AlertMinutes, AlertPercent, StandardPercent};
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Added to `alert_percent` while an agent has extra checks left.
pub const EXTRA_PERCENT: u32 = 16;

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Alert {
    /// When an agent was last convicted, or lost a dispute.
    pub(crate) raised_at: Option<Timestamp>,
    /// See [`Savings`]; 0 if missing.
    pub(crate) savings: CowMap<(AgentId, u32), i32>,
}

impl Alert {
    pub(crate) fn is_empty(&self) -> bool {
        self.raised_at.is_none() && self.savings.is_empty()
    }

    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&(self.raised_at, self.savings.root()))
    }
}

/// A token bucket of extra checks, for one agent and shards of about one price. Results fill it between alerts and drain it during them.
///
/// Invariant: in the long run, the standard checks are at most `alert_percent` of these results.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Savings {
    /// The agent, and the binary logarithm of a shard's price.
    pub key: (AgentId, u32),
    /// Checks that quiet times saved, less the extra checks. Units: hundredths of a check.
    pub amount: i32,
    /// A third of `alert_checks`, in the units of `amount`. `amount` may fall this far below 0, so that a new agent has extra checks too,
    /// and rise twice as far above.
    advance: i32,
    standard_percent: u32,
    alert_percent: u32,
    is_alert: bool,
}

impl Savings {
    /// The chance that a result is checked, given its chance without an alert. Units: percent.
    pub(crate) fn percent_with_alert(&self, percent: u32) -> u32 {
        if self.is_alert { percent.max(self.alert_percent) + self.extra_percent(percent) } else { percent }
    }

    /// As [`Savings::percent_with_alert`], and fills or drains the bucket by one result.
    pub(crate) fn count_result(&mut self, percent: u32) -> u32 {
        let raised = self.percent_with_alert(percent);
        if self.is_alert {
            self.amount -= self.extra_percent(percent) as i32;
        } else if percent == self.standard_percent && self.amount < 2 * self.advance {
            self.amount += (self.alert_percent - percent) as i32;
        }
        raised
    }

    fn extra_percent(&self, percent: u32) -> u32 {
        let wanted = (self.alert_percent + EXTRA_PERCENT).min(100).saturating_sub(percent.max(self.alert_percent));
        if self.amount - wanted as i32 >= -self.advance { wanted } else { 0 }
    }
}

impl World {
    /// Whether a wrong result begins an alert, by the operator's settings.
    pub fn are_alerts_on(&self) -> bool {
        self.setting(AlertPercent) > self.setting(StandardPercent)
    }

    /// When the alert ends, if there is one at `now`.
    pub fn alert_until(&self, now: Timestamp) -> Option<Timestamp> {
        let until = self.added.alert.raised_at?.after(DurationMs(60_000 * u64::from(self.setting(AlertMinutes))));
        (until > now && self.are_alerts_on()).then_some(until)
    }

    /// Percentage of a trusted agent's results that are computed again at `now` in a job with the standard checks, without extra checks.
    pub fn current_percent(&self, now: Timestamp) -> u32 {
        self.setting(if self.alert_until(now).is_some() { AlertPercent } else { StandardPercent })
    }

    /// Whether a trusted agent's next result in a job would get extra checks. For simulated cheats: real agents are not told.
    pub fn has_extra_checks(&self, job: JobId, agent: AgentId) -> bool {
        self.savings(job, agent)
            .is_some_and(|savings| savings.is_alert && savings.extra_percent(savings.standard_percent) > 0)
    }

    /// `None` if alerts do not concern the job: its client set the share of checks, or it is not running.
    pub(crate) fn savings(&self, id: JobId, agent: AgentId) -> Option<Savings> {
        let job = self.jobs.jobs.get(&id).filter(|job| job.ended.is_none() && job.hold.is_some())?;
        (self.are_alerts_on() && matches!(job.submitted.verify, None | Some(Verify::Adaptive { .. }))).then(|| {
            let charge = self.usual_charge(id);
            let key = (agent, charge.num.div_ceil(charge.den).max(1).ilog2());
            Savings {
                key,
                amount: self.added.alert.savings.get(&key).copied().unwrap_or(0),
                advance: 100 * self.setting(AlertChecks) as i32 / 3,
                standard_percent: self.setting(StandardPercent),
                alert_percent: self.setting(AlertPercent),
                is_alert: self.alert_until(self.at).is_some(),
            }
        })
    }

    /// Begins an alert, or makes it last longer.
    pub(crate) fn raise_alert(&mut self) {
        if self.batch.rules_version >= RulesVersion(8) {
            self.added.alert.raised_at = Some(self.at);
        }
    }
}
