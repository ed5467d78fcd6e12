//! Why each agent that placement did not compare was left out. Only the explanation of an assignment asks this.
//!
//! Placement uses indexes, and never visits most agents. This module puts each of them to the same tests.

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

/// The tests of one placement that do not follow from the state alone.
pub struct Tests<'a> {
    pub is_withheld: &'a dyn Fn(AgentId) -> bool,
    /// The conditions of whichever rule has asked for an agent.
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
            // The rule has wanted one particular agent, or for a speculative attempt a fast one that lacks the shard.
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
        Objection::OtherClass => "of a class in which the task could not be checked",
        Objection::Unsettled => "waiting for others to check its results",
        Objection::OtherBuilds => "lacked the software build that the job had to use",
        Objection::LeavesTooSoon => "about to shut down",
        Objection::AvoidedUntil(_) => "had just failed this shard",
        Objection::CrashWouldNotCount => "could not show whether the shard crashes agents",
        Objection::Stalling => "had already stalled this shard",
    }
}
