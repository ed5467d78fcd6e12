//! Finds out why each of the agents that the scheduler did not compare for an assignment was left out. Only the
//! explanation of an assignment needs this.
//!
//! The scheduler uses indexes, and never visits most agents. This module applies the same conditions to every agent,
//! one by one.

use super::objections::objections;
use crate::demand::Demand;
use crate::rules::base::candidates::Objection;
use crate::scheduler::Comparison;
use crate::world::World;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{AgentId, JobId, ShardIndex};

/// The conditions that the scheduler applied when it chose an agent for one shard, and that cannot be derived from the
/// state alone.
pub struct Tests<'a> {
    pub is_withheld: &'a dyn Fn(AgentId) -> bool,
    /// Whether an agent meets the extra conditions of the scheduling rule that was looking for an agent.
    pub is_eligible: &'a dyn Fn(AgentId) -> bool,
}

/// Groups the agents other than the `chosen` one and the `candidates` by the first reason that rules them out.
pub fn ruled_out(
    world: &World,
    shard: (JobId, ShardIndex),
    demand: &Demand,
    tests: Tests<'_>,
    (chosen, candidates): (AgentId, &BTreeMap<AgentId, Comparison>),
) -> BTreeMap<String, Vec<AgentId>> {
    let fleet = world.scheduler.fleet();
    let conditions = fleet.conditions_of(demand);
    let objection_to = objections(world, shard, demand);
    let mut groups: BTreeMap<String, Vec<AgentId>> = BTreeMap::new();
    for (id, agent) in world.agents.iter().filter(|(id, _)| *id != chosen && !candidates.contains_key(id)) {
        let reason = if agent.session.is_none() {
            "not connected".into()
        } else if let Some(unmet) = conditions.get(fleet.passed_count(id, demand, &conditions)) {
            format!("failed the condition `{}`", unmet.name)
        } else if !agent.accepts_work() {
            "draining".into()
        } else if fleet[id].leases_left(demand.consent.is_some()) == 0 {
            "had as many leases as its trust level allows".into()
        } else if fleet[id].free_leases() == 0 || fleet[id].room_for(demand) == 0 {
            "had no room".into()
        } else if (tests.is_withheld)(id) {
            "kept free for other work".into()
        } else if let Some(objection) = objection_to(id) {
            describe(objection).into()
        } else if !(tests.is_eligible)(id) {
            // The scheduling rule wanted one particular agent or, for a speculative attempt, a fast agent that is not
            // already running the shard.
            "not eligible for an assignment of this sort".into()
        } else {
            world.scheduler.why_outranked(id, candidates.keys().copied())
        };
        groups.entry(reason).or_default().push(id);
    }
    groups
}

fn describe(objection: Objection) -> &'static str {
    match objection {
        Objection::Building => "still building the job's software",
        Objection::Failures => "ruled out by failures in this job",
        Objection::Failing { .. } => "held back because such tasks kept failing on it",
        Objection::NotIndependent => "not independent of the agents whose result was being checked",
        Objection::OtherClass => "had a CPU class or GPU model on which the task's result could not be compared",
        Objection::Unsettled => "waiting for other agents to check its earlier results",
        Objection::OtherBuilds => "lacked the software build that the job had to use",
        Objection::Unconfirmable => "quarantined, and no other agent could have confirmed its result",
        Objection::LeavesTooSoon => "about to shut down",
        Objection::UnservedKey { .. } => "did not run jobs in place for the job's API key",
        Objection::AvoidedUntil(_) => "had just failed this shard",
        Objection::CrashWouldNotCount => {
            "belonged to the same provider as the agents that crashed, so could not show whether the shard crashes \
             agents"
        }
        Objection::Stalling => "had already stalled this shard",
    }
}
