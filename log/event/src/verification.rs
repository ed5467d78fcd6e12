//! The operator's settings for checks of results.

use crate::named;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use serde::{Deserialize, Serialize};

named! {
    /// A number that decides how often results are checked, or how soon agents gain and lose trust.
    pub enum VerificationSetting {
        StandardPercent = "standard_percent",
        AnchorPercent = "anchor_percent",
        TrustedAfter = "trusted_after",
        ReleasedAfter = "released_after",
        QuarantinedAfter = "quarantined_after",
        WatchedPercent = "watched_percent",
        WatchedFor = "watched_for",
        AlertPercent = "alert_percent",
        AlertMinutes = "alert_minutes",
        AlertChecks = "alert_checks",
    }
}

impl VerificationSetting {
    /// The value until an operator sets another. Recorded logs depend on it, so a change needs a new version of the rules.
    ///
    /// Source: `simulations/rules`. With more checks during an alert, the extra work would exceed a tenth.
    pub fn default_value(self) -> u32 {
        match self {
            Self::StandardPercent => 5,
            Self::AnchorPercent => 15,
            Self::TrustedAfter => 4,
            Self::ReleasedAfter | Self::QuarantinedAfter => 10,
            Self::WatchedPercent => 50,
            Self::WatchedFor => 40,
            Self::AlertPercent => 8,
            Self::AlertMinutes => 30,
            Self::AlertChecks => 12,
        }
    }

    /// The values that it may have. Alerts can be switched off with 0, checks cannot.
    pub fn range(self) -> RangeInclusive<u32> {
        match self {
            Self::StandardPercent | Self::AnchorPercent | Self::WatchedPercent => 1..=100,
            Self::TrustedAfter | Self::ReleasedAfter | Self::QuarantinedAfter | Self::WatchedFor => 1..=10_000,
            Self::AlertPercent => 0..=100,
            Self::AlertMinutes | Self::AlertChecks => 0..=10_000,
        }
    }

    /// What it means, for people.
    pub fn meaning(self) -> &'static str {
        match self {
            Self::StandardPercent => "percentage of a trusted agent's results that are computed again",
            Self::AnchorPercent => "percentage of the checks that go to the operator's own agents (anchors)",
            Self::TrustedAfter => "confirmed results in a row after which a new agent is trusted",
            Self::ReleasedAfter => "confirmed results in a row after which an agent leaves the quarantine",
            Self::QuarantinedAfter => "failures in a row that quarantine an agent, if others can do the last shard",
            Self::WatchedPercent => {
                "percentage computed again for watched agents: those whose provider had an agent convicted"
            }
            Self::WatchedFor => "confirmed results after which a trusted agent is no longer watched",
            Self::AlertPercent => {
                "percentage computed again during an alert, which follows a wrong result; 0 for no alerts"
            }
            Self::AlertMinutes => "minutes that an alert lasts after the last wrong result",
            Self::AlertChecks => {
                "most extra checks of each agent when an alert begins; they build up again between alerts"
            }
        }
    }
}

/// An operator changes some settings. The others keep their values.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct VerificationChanged {
    /// In the order of [`VerificationSetting::ALL`], each at most once.
    pub settings: Vec<(VerificationSetting, u32)>,
}
