//! What clients are told about the verification of a job.

use crate::jobs::Job;
use alloc::string::String;
use forge_event::Verify;
use serde::{Deserialize, Serialize};

/// The counts in `RecentChecks` are halved at this many checks, so that old checks fade out.
const RECENT_CHECKS_MAX: u64 = 16_384;

/// The outcomes of recent random spot checks, across all jobs.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct RecentChecks {
    pub count: u64,
    pub wrong_count: u64,
}

impl RecentChecks {
    /// Counts a check. At the limit, both counts are halved, so that older checks fade.
    pub(super) fn add(&mut self, is_wrong: bool) {
        self.count += 1;
        if is_wrong {
            self.wrong_count += 1;
        }
        if self.count >= RECENT_CHECKS_MAX {
            *self = RecentChecks { count: self.count / 2, wrong_count: self.wrong_count.div_ceil(2) };
        }
    }

    /// Returns the 95% upper confidence bound on the rate of wrong results, in parts per million.
    ///
    /// The Poisson bound for k events is slightly below k + 1.7 + 1.645 √(k + 0.65).
    pub fn wrong_ppm_max(&self) -> u64 {
        // The formula is evaluated in thousandths, so that it needs only integers.
        let root = (1_645 * 1_645 * (1_000 * self.wrong_count + 650) / 1_000).isqrt();
        let bound = 1_000 * self.wrong_count + 1_700 + root;
        (bound * 1_000).div_ceil(self.count.max(1)).min(1_000_000)
    }
}

/// The counts of a job's spot checks, from which the hub reports how well the job was verified.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct JobChecks {
    /// Results that another agent confirmed.
    pub confirmed_count: u64,
    /// Spot checks that were due and that no agent carried out.
    pub missed_count: u64,
    /// The cluster's recent checks at the time the job succeeded.
    pub recent: RecentChecks,
    /// The number of providers whose agents computed the result. Set when the job succeeds.
    pub provider_count: u32,
    /// Whether a result that had to be confirmed was computed by only one provider, and not by an agent that the
    /// operator trusts (an anchor). Set when the job succeeds.
    pub is_unconfirmed: bool,
}

impl JobChecks {
    /// Returns the level of verification that a succeeded job actually got (`none`, `standard` or `critical`), and the
    /// 95% upper confidence bound on its share of wrong results as a decimal. An unverified job has `none` and 1.
    ///
    /// The bound comes from all recent checks in the cluster, so it assumes that the job's agents are no worse than the
    /// rest. Missed checks count as failed, because an agent may have evaded them.
    pub fn assurance(&self, job: &Job) -> (&'static str, String) {
        let verify = job.submitted.verify;
        let all_missed = self.confirmed_count == 0 && self.missed_count > 0;
        let has_evidence = self.recent.count > 0 || job.is_critical();
        if verify == Some(Verify::None) || !has_evidence || all_missed || self.is_unconfirmed {
            // Nothing vouches for the results, so the bound says that all of them may be wrong.
            return ("none", "1".into());
        }
        // A job that has missed any check gets only the standard assurance, whatever it asked for.
        let assurance = match verify {
            _ if self.missed_count > 0 => "standard",
            Some(Verify::Critical | Verify::Quorum { .. }) => "critical",
            None | Some(Verify::None | Verify::Standard | Verify::Redundant { .. }) => "standard",
        };
        // Both shares are in parts per million.
        let missed_ppm = (self.missed_count * 1_000_000).div_ceil((self.missed_count + self.confirmed_count).max(1));
        let bound = match self.recent.wrong_ppm_max() + missed_ppm {
            1_000_000.. => "1".into(),
            ppm => alloc::format!("0.{ppm:06}").trim_end_matches('0').into(),
        };
        (assurance, bound)
    }
}
