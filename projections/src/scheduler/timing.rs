//! Timing profiles: how fast each CPU class runs each kind, relative to the cost model. They are used for estimates and
//! for detecting slow agents.
//!
//! A sample is the time from the assignment of a grant to the acceptance of its last result. While an agent holds
//! `leased_count` leases and runs `cpus` of them at a time, one lease accounts for `cpus / leased_count` of that time
//! (Little's law).
//!
//! The *cost model* is a job's own estimate of the time for one shard, and a *grant* is the set of leases from one
//! assignment.

use crate::collections::CowMap;
use alloc::string::String;
use forge_event::EventIndex;
use serde::{Deserialize, Serialize};

/// Shards whose estimated run time is below this are not used to measure an agent's speed, because their time mostly
/// reflects the hub's latency.
const COST_US_MIN: u64 = 20_000;
/// A measured run time is clamped to within this factor of the job's own estimate, so that an outage does not distort
/// the mean.
const RATIO_MAX: u64 = 64;
/// The reciprocal of a new sample's weight in the moving sums.
const SMOOTHING: u64 = 8;
/// Maximum number of timing profiles. Agents report their own CPU class, so nothing else bounds that number.
const TIMING_PROFILES_MAX: u64 = 1024;

/// Identifies a timing profile, which is the measured speed of one CPU class for one kind of job.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct TimingProfileKey {
    pub kind: String,
    /// The cost model may change with the adapter's version.
    pub adapter_version: u16,
    pub cpu_class: String,
}

/// The measured speed of one CPU class for one kind of job, as the ratio of measured run times to the kind's own
/// estimates (its cost model). Invariant: both sums are at least 1.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TimingProfile {
    /// Exponentially decaying sum of the measured time per shard.
    took_us: u64,
    /// Exponentially decaying sum of the cost model's time per shard.
    cost_us: u64,
    /// Number of samples.
    pub grants: u64,
    /// The last sampled `result.accepted`.
    pub updated: EventIndex,
}

impl TimingProfile {
    /// Returns the profile after one more sample, in which a shard took `took_us` and the cost model expected
    /// `cost_us`. `previous` is `None` for the first sample, and `index` is the event that accepted the result.
    fn after(previous: Option<&TimingProfile>, took_us: u64, cost_us: u64, index: EventIndex) -> TimingProfile {
        let took_us = took_us.clamp((cost_us / RATIO_MAX).max(1), cost_us.saturating_mul(RATIO_MAX));
        // Decaying sums, unlike a mean of ratios, give long shards more weight than short ones.
        let decay_and_add = |sum: u64, new: u64| (sum - sum / SMOOTHING).saturating_add(new);
        TimingProfile {
            took_us: decay_and_add(previous.map_or(0, |profile| profile.took_us), took_us),
            cost_us: decay_and_add(previous.map_or(0, |profile| profile.cost_us), cost_us),
            grants: previous.map_or(0, |profile| profile.grants) + 1,
            updated: index,
        }
    }

    /// Returns the work units that one CPU completes per second. A unit is a nanosecond of the cost model.
    pub fn units_per_second(&self) -> u64 {
        quotient(u128::from(self.cost_us) * 1_000_000_000, self.took_us)
    }

    /// Returns how long one CPU takes for `units` work units.
    pub fn estimate_ns(&self, units: u64) -> u64 {
        quotient(u128::from(units) * u128::from(self.took_us), self.cost_us)
    }
}

fn quotient(product: u128, by: u64) -> u64 {
    u64::try_from(product / u128::from(by.max(1))).unwrap_or(u64::MAX)
}

pub(super) type TimingProfiles = CowMap<TimingProfileKey, TimingProfile>;

/// One measurement of an agent's speed, taken from the leases of one assignment.
pub(crate) struct Sample {
    /// The time from assignment to acceptance.
    pub turnaround_ms: u64,
    /// Leases that the agent held after the assignment.
    pub leased_count: u32,
    pub cpus: u32,
    /// The cost model's time for one shard.
    pub shard_cost_ns: u64,
}

impl Sample {
    /// Returns whether the shards were long enough to measure the agent's speed.
    pub fn is_useful(&self) -> bool {
        self.shard_cost_ns / 1000 >= COST_US_MIN
    }

    /// Returns the time that one CPU took per shard.
    fn took_us(&self) -> u64 {
        let cpus = u64::from(self.cpus.max(1));
        let turnaround_us = u128::from(self.turnaround_ms) * 1000;
        quotient(turnaround_us * u128::from(cpus), cpus.max(u64::from(self.leased_count)))
    }

    /// Returns the time taken as a percentage of the average of the agent's class.
    pub fn percent_of(&self, profile: &TimingProfile) -> u32 {
        let usual_us = profile.estimate_ns(self.shard_cost_ns) / 1000;
        u32::try_from(quotient(u128::from(self.took_us()) * 100, usual_us)).unwrap_or(u32::MAX)
    }

    /// Adds the sample to its profile, unless that would exceed the limit on profiles.
    pub fn add_to(&self, profiles: &mut TimingProfiles, key: TimingProfileKey, index: EventIndex) {
        let took_us = self.took_us();
        let previous = profiles.get(&key);
        if previous.is_some() || profiles.len() < TIMING_PROFILES_MAX {
            let profile = TimingProfile::after(previous, took_us, self.shard_cost_ns / 1000, index);
            profiles.insert(key, profile);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_weighs_samples_by_length() {
        let mut profile = TimingProfile::after(None, 2_000_000, 1_000_000, EventIndex(9));
        assert_eq!((profile.units_per_second(), profile.estimate_ns(3_000)), (500_000_000, 6_000));
        for _ in 0..8 {
            profile = TimingProfile::after(Some(&profile), 200_000, 20_000, EventIndex(10));
        }
        assert!((2_000..4_000).contains(&profile.estimate_ns(1_000)), "short shards have little weight: {profile:?}");
        for _ in 0..40 {
            profile = TimingProfile::after(Some(&profile), 1_000_000, 1_000_000, EventIndex(11));
        }
        assert!((990_000_000..1_010_000_000).contains(&profile.units_per_second()), "{profile:?}");
        assert_eq!((profile.grants, profile.updated), (49, EventIndex(11)));
    }

    #[test]
    fn outage_is_clamped() {
        let usual = TimingProfile::after(None, 1_000_000, 1_000_000, EventIndex(1));
        let outage = TimingProfile::after(Some(&usual), u64::MAX, 1_000_000, EventIndex(2));
        assert!(outage.estimate_ns(1) <= RATIO_MAX, "{outage:?}");
        let extreme = TimingProfile::after(Some(&outage), u64::MAX, u64::MAX, EventIndex(3));
        assert!(extreme.estimate_ns(u64::MAX) > 0 && extreme.units_per_second() > 0, "{extreme:?}");
    }
}
