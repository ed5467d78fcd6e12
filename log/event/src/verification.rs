//! The operator's settings for verification.

use crate::named;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

named! {
    /// A setting that controls how often results are spot-checked, how quickly agents gain and lose trust, or for how
    /// long their earnings can be forfeited.
    pub enum VerificationSetting {
        StandardPercent = "standard_percent",
        AnchorPercent = "anchor_percent",
        TrustedAfter = "trusted_after",
        ReleasedAfter = "released_after",
        QuarantinedAfter = "quarantined_after",
        HoldingDays = "holding_days",
    }
}

impl VerificationSetting {
    /// Returns the default. Recorded decisions depend on it, so changing it needs a new rules version.
    ///
    /// `simulations/rules` measures the effect of these values.
    pub fn default_value(self) -> u32 {
        match self {
            Self::StandardPercent => 8,
            Self::AnchorPercent => 15,
            Self::TrustedAfter => 4,
            Self::ReleasedAfter | Self::QuarantinedAfter => 10,
            Self::HoldingDays => 3,
        }
    }

    /// Returns the valid range. Spot checks cannot be turned off cluster-wide.
    pub fn range(self) -> RangeInclusive<u32> {
        match self {
            Self::StandardPercent | Self::AnchorPercent => 1..=100,
            Self::TrustedAfter | Self::ReleasedAfter | Self::QuarantinedAfter => 1..=10_000,
            Self::HoldingDays => 0..=365,
        }
    }

    /// Returns a one-line description for users.
    pub fn meaning(self) -> &'static str {
        match self {
            Self::StandardPercent => "Percentage of a trusted agent's results that are spot-checked",
            Self::AnchorPercent => "Percentage of spot checks that are assigned to an anchor",
            Self::TrustedAfter => "Consecutive confirmed results that end probation",
            Self::ReleasedAfter => {
                "Consecutive confirmed results that end a quarantine, unless a wrong result has caused it"
            }
            Self::QuarantinedAfter => "Consecutive failures that quarantine an agent, if others can run the shard",
            Self::HoldingDays => "Days after which a day's earnings become payable; applies to new earnings",
        }
    }
}

/// An operator changed some settings. The others keep their values.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct VerificationChanged {
    /// Sorted in the order of [`VerificationSetting::ALL`], without duplicates.
    pub settings: Vec<(VerificationSetting, u32)>,
}
