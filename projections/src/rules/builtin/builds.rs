//! Pinning a job to one build of its software.
//!
//! Two builds of an encoder give different bytes for the same input, so their results could neither be compared nor be
//! joined. A job of such a kind adopts the builds of the first agent that gets one of its shards.
//!
//! An *anchor* is an agent that the operator trusts to settle disputes between results. A *critical* job needs every
//! result confirmed. A shard's *demand* is what it requires of an agent.

use super::independence::available;
use crate::demand::Demand;
use crate::jobs::Job;
use crate::rules::base::candidates::Objection;
use crate::world::World;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::LazyCell;
use forge_event::{AgentId, JobId, ProviderId, ShardAssigned, Timestamp, Verify};

/// Ties a job to the exact software builds of the agent that is getting its first shards, if the job's results depend
/// on the build. All other agents then need the same builds. Call it before the leases are granted.
pub fn pin(world: &mut World, e: &ShardAssigned) {
    if world.jobs[e.job].is_unpinned() {
        let builds = builds_of(world, &world.jobs[e.job], e.agent).into_iter().cloned().collect();
        world.jobs.pin(e.job, builds);
    }
}

/// Returns a function that says whether an agent's software builds keep it from running a job's shards. Once the job is
/// tied to particular builds, the agent must have those. Before that, the agent's builds must be ones that enough other
/// agents have to check its results.
///
/// `wake_at` is called with each time at which the answer may change.
pub fn objections(
    world: &World,
    id: JobId,
    demand: &Demand,
    wake_at: impl Fn(Timestamp),
) -> impl Fn(AgentId) -> Option<Objection> {
    let job = &world.jobs[id];
    // This visits every agent, so compute it only if it is needed, and only once.
    let acceptable = LazyCell::new(move || acceptable_builds(world, id, demand, wake_at));
    move |agent| {
        let has_builds = if job.is_unpinned() {
            acceptable.contains(&builds_of(world, job, agent))
        } else {
            job.builds().iter().all(|build| world.agents[agent].capabilities.software.contains(build))
        };
        if has_builds { None } else { Some(Objection::OtherBuilds) }
    }
}

/// Returns an agent's builds of the software that a job requires.
fn builds_of<'w>(world: &'w World, job: &'w Job, agent: AgentId) -> Vec<&'w String> {
    world.agents[agent].builds_for(&job.submitted.requirements).collect()
}

/// Ranks a set of software builds by how well the agents that have those builds can check each other's results, best
/// first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum BuildRank {
    SettlesDisputes,
    TwoProviders,
    OneProvider { lacks_anchor: bool, provider: Option<ProviderId> },
}

/// Returns the sets of software builds to which a job may be tied. All of its shards have to use one set, so that their
/// results are comparable.
///
/// The best sets are those whose agents could settle a dispute about a result, because they include an anchor (an agent
/// that the operator trusts) or enough providers. Next come the sets that two providers have. Failing that, the set of
/// an anchor or of the oldest provider is used, so that a newcomer cannot take over the job.
///
/// `wake_at` is called with each time at which an absent agent stops counting.
fn acceptable_builds<'w>(
    world: &'w World,
    id: JobId,
    demand: &Demand,
    wake_at: impl Fn(Timestamp),
) -> Vec<Vec<&'w String>> {
    let job = &world.jobs[id];
    // For each set of builds, collect the providers that have it, and whether an anchor does.
    let mut owners: BTreeMap<Vec<&String>, (BTreeSet<ProviderId>, bool)> = BTreeMap::new();
    for (agent, until) in available(world, id, demand) {
        let (providers, has_anchor) = owners.entry(builds_of(world, job, agent)).or_default();
        providers.insert(world.agents[agent].provider);
        *has_anchor |= world.agents[agent].anchor;
        if let Some(until) = until {
            wake_at(until);
        }
    }
    let rank = |(providers, has_anchor): &(BTreeSet<ProviderId>, bool)| {
        // Without an anchor, it takes three providers to prove a result wrong. With one, a single provider will do,
        // except in a critical job, where even the anchor's results need confirmation.
        let providers_needed = if !has_anchor {
            3
        } else if job.is_critical() {
            2
        } else {
            1
        };
        if providers.len() >= providers_needed || job.submitted.verify == Some(Verify::None) {
            BuildRank::SettlesDisputes
        } else if providers.len() >= 2 {
            BuildRank::TwoProviders
        } else {
            BuildRank::OneProvider { lacks_anchor: !has_anchor, provider: providers.first().copied() }
        }
    };
    let best_rank = owners.values().map(rank).min();
    owners.into_iter().filter(|(_, owners)| Some(rank(owners)) == best_rank).map(|(builds, _)| builds).collect()
}
