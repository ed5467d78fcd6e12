//! Timing profiles: how fast each class of agents does the work of each family. For estimates, and to tell
//! whether an agent is slower than others.
//!
//! A sample is the time from the turn that assigned a grant to the turn that accepted its last result. While an agent holds
//! `held` leases and works on `slots` of them at once, one lease takes `slots / held` of that time (Little's law).

use super::agents::Agent;
use crate::cow::CowMap;
use alloc::string::String;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Shorter shards are not sampled: they show how fast the hub is, not the agent. Units: microseconds.
const COST_US_MIN: u64 = 20_000;
/// A sample is at most this many times slower or faster than the cost model, so that an outage does not spoil the mean.
const RATIO_MAX: u64 = 64;
/// A sample's weight in the mean is one in this many.
const MEMORY: u64 = 8;
/// Profiles kept. Agents name their own classes, so nothing else bounds their number.
const TIMING_PROFILES_MAX: u64 = 1024;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct TimingProfileKey {
    pub kind: String,
    /// Version of the family, whose cost model may change with it.
    pub adapter_version: u16,
    pub cpu_class: String,
}

impl TimingProfileKey {
    pub(crate) fn new(submitted: &JobSubmitted, agent: &Agent) -> Self {
        TimingProfileKey {
            kind: submitted.kind.clone(),
            adapter_version: submitted.adapter_version,
            cpu_class: agent.capabilities.cpu_class.clone(),
        }
    }
}

/// Measured time against the cost model's. Invariant: both sums are at least 1.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TimingProfile {
    /// Fading sum of the time that a slot took for one shard of each sampled grant. Units: microseconds.
    took_us: u64,
    /// Fading sum of the cost model's time for these shards. Units: microseconds.
    cost_us: u64,
    /// Number of samples.
    pub grants: u64,
    /// The last sampled `result.accepted`.
    pub updated: EventIndex,
}

impl TimingProfile {
    /// The profile after one more sample.
    fn after(known: Option<&TimingProfile>, took_us: u64, cost_us: u64, index: EventIndex) -> TimingProfile {
        let took_us = took_us.clamp((cost_us / RATIO_MAX).max(1), cost_us.saturating_mul(RATIO_MAX));
        // Fading sums instead of a mean of ratios: long shards weigh more than short ones.
        let fade = |sum: u64, new: u64| (sum - sum / MEMORY).saturating_add(new);
        TimingProfile {
            took_us: fade(known.map_or(0, |p| p.took_us), took_us),
            cost_us: fade(known.map_or(0, |p| p.cost_us), cost_us),
            grants: known.map_or(0, |p| p.grants) + 1,
            updated: index,
        }
    }

    /// Work units that a slot does in a second. A unit is a nanosecond of the family's cost model.
    pub fn units_per_second(&self) -> u64 {
        quotient(u128::from(self.cost_us) * 1_000_000_000, self.took_us)
    }

    /// How long a slot takes for `units` work units. Units: nanoseconds.
    pub fn estimate_ns(&self, units: u64) -> u64 {
        quotient(u128::from(units) * u128::from(self.took_us), self.cost_us)
    }
}

fn quotient(product: u128, by: u64) -> u64 {
    u64::try_from(product / u128::from(by.max(1))).unwrap_or(u64::MAX)
}

pub type TimingProfiles = CowMap<TimingProfileKey, TimingProfile>;

/// A grant whose last result was accepted.
pub(crate) struct Sample {
    /// From assignment to acceptance. Units: ms.
    pub turnaround_ms: u64,
    /// Leases that the agent held after the assignment.
    pub held: u32,
    pub slots: u32,
    /// The cost model's time for one shard. Units: nanoseconds.
    pub shard_cost_ns: u64,
}

impl Sample {
    pub fn is_useful(&self) -> bool {
        self.shard_cost_ns / 1000 >= COST_US_MIN
    }

    /// Time that a slot took for one shard. Units: microseconds.
    fn took_us(&self) -> u64 {
        let slots = u64::from(self.slots.max(1));
        let turnaround_us = u128::from(self.turnaround_ms) * 1000;
        quotient(turnaround_us * u128::from(slots), slots.max(u64::from(self.held)))
    }

    /// Time that the agent took, as a percentage of what agents of its class take on average.
    pub fn percent_of(&self, profile: &TimingProfile) -> u32 {
        let usual_us = profile.estimate_ns(self.shard_cost_ns) / 1000;
        u32::try_from(quotient(u128::from(self.took_us()) * 100, usual_us)).unwrap_or(u32::MAX)
    }

    pub fn add_to(&self, profiles: &mut TimingProfiles, key: TimingProfileKey, index: EventIndex) {
        let took_us = self.took_us();
        let known = profiles.get(&key);
        if known.is_some() || profiles.len() < TIMING_PROFILES_MAX {
            let profile = TimingProfile::after(known, took_us, self.shard_cost_ns / 1000, index);
            profiles.insert(key, profile);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_follows_the_samples_and_weighs_them_by_length() {
        let mut profile = TimingProfile::after(None, 2_000_000, 1_000_000, EventIndex(9));
        assert_eq!((profile.units_per_second(), profile.estimate_ns(3_000)), (500_000_000, 6_000));
        for _ in 0..8 {
            profile = TimingProfile::after(Some(&profile), 200_000, 20_000, EventIndex(10));
        }
        assert!((2_000..4_000).contains(&profile.estimate_ns(1_000)), "short shards say little: {profile:?}");
        for _ in 0..40 {
            profile = TimingProfile::after(Some(&profile), 1_000_000, 1_000_000, EventIndex(11));
        }
        assert!((990_000_000..1_010_000_000).contains(&profile.units_per_second()), "{profile:?}");
        assert_eq!((profile.grants, profile.updated), (49, EventIndex(11)));
    }

    #[test]
    fn an_outage_does_not_stay_in_the_mean() {
        let usual = TimingProfile::after(None, 1_000_000, 1_000_000, EventIndex(1));
        let outage = TimingProfile::after(Some(&usual), u64::MAX, 1_000_000, EventIndex(2));
        assert!(outage.estimate_ns(1) <= RATIO_MAX, "{outage:?}");
        let extreme = TimingProfile::after(Some(&outage), u64::MAX, u64::MAX, EventIndex(3));
        assert!(extreme.estimate_ns(u64::MAX) > 0 && extreme.units_per_second() > 0, "{extreme:?}");
    }
}
