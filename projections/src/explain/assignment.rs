//! Explains a past assignment: why its job was next, and why it went to that agent.
//!
//! This is the only explanation that needs more than the current state. It decides the assignment's batch again, and
//! puts what the scheduler has reported into words. It names no other job, person or project.

use super::Audience;
use crate::adapter::Adapters;
use crate::rules::{Findings, Placement, Preference, RULES_VERSION, Turn};
use crate::scheduler::{Comparison, Cost, Dropped, FreeCapacity, Passed};
use crate::world::World;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use forge_event::{AgentId, Event, EventBatch, EventIndex, JobId, Role, ShardAssigned};

/// Why shards went to an agent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AssignmentExplanation {
    /// The agent that the scheduler chose when the decision was replayed for this explanation.
    pub agent: AgentId,
    /// A sentence that says why this job was the next to get an agent. It is capitalised, and has no final full stop.
    pub why_job: String,
    /// A sentence that says why the shards went to this agent. It is capitalised, and has no final full stop.
    pub why_agent: String,
    /// The agents that the scheduler compared, starting with the chosen one.
    pub compared: Vec<ComparedAgent>,
    /// The reasons that ruled out the agents that were not compared, each with its number of agents, most common first.
    pub others: Vec<(String, u64)>,
    /// If the caller asked about a particular agent, why that agent did or did not get the shards.
    pub asked: Option<String>,
}

/// One of the agents that the scheduler compared.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ComparedAgent {
    /// The agent's ID. It is `None` if the caller may not see agents, except that the chosen agent is always named.
    pub id: Option<AgentId>,
    pub verdict: &'static str,
    /// The agent's expected time to deliver the result, by which agents are compared. `None` if the scheduler did not
    /// have to compute it.
    pub cost: Option<Cost>,
}

/// Why an assignment cannot be explained.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unexplained {
    #[error("the event is not an assignment (`shard.assigned`)")]
    NotAnAssignment,
    #[error("the assignment was decided by another version of the scheduler's rules, which this release cannot replay")]
    OtherRules,
    #[error("replaying the scheduler's rules does not reproduce the assignment that is in the log")]
    Diverged,
}

/// Explains the `shard.assigned` event at `index` of a batch. `before` is the state before that batch, and `asked` is
/// an agent that the caller wants to know about.
///
/// # Errors
/// [`Unexplained`] if the event is not an assignment, or if replaying the batch cannot reproduce it. The function never
/// guesses at the scheduler's reasons.
pub fn assignment(
    before: &World,
    (batch, index): (&EventBatch, EventIndex),
    (audience, asked): (Audience, Option<AgentId>),
    adapters: &dyn Adapters,
) -> Result<AssignmentExplanation, Unexplained> {
    let Some((_, Event::ShardAssigned(assigned))) = batch.events().find(|(at, _)| *at == index) else {
        return Err(Unexplained::NotAnAssignment);
    };
    if batch.rules_version != RULES_VERSION {
        return Err(Unexplained::OtherRules);
    }
    let (decisions, findings) = before.clone().inquire(batch, index, adapters);
    let findings = findings.filter(|_| decisions == batch.decisions).ok_or(Unexplained::Diverged)?;
    let placement = findings.placement.as_ref();
    let mut compared = placement.map_or_else(Vec::new, compared_agents);
    let asked = asked.map(|asked| what_became_of(asked, assigned, placement, &compared));
    if !audience.sees_agents() {
        compared.iter_mut().for_each(|agent| agent.id = agent.id.filter(|id| *id == assigned.agent));
    }
    let others = placement.iter().flat_map(|placement| &placement.others);
    let mut others = Vec::from_iter(others.map(|(reason, agents)| (reason.clone(), agents.len() as u64)));
    others.sort_by_key(|(_, count)| Reverse(*count));
    Ok(AssignmentExplanation {
        agent: placement.map_or(assigned.agent, |placement| placement.agent),
        why_job: why_job(&findings, assigned),
        why_agent: why_agent(placement, assigned.role).into(),
        compared,
        others,
        asked,
    })
}

fn why_job(findings: &Findings, assigned: &ShardAssigned) -> String {
    let mut reason = String::from(match (findings.turn, assigned.role) {
        (Some(Turn::Queue), _) => place_in_queue(&findings.world, assigned.job),
        (Some(Turn::BelowShare), _) => {
            "The job's owner was using less than their fair share of the agents, so the job went ahead of the queue"
        }
        (Some(Turn::RoomWasMade), _) => "Other tasks had been preempted to make room for this job",
        (Some(Turn::WarmWorkers), _) => {
            "The job had just freed these CPUs, and kept them because its Python worker processes were still running \
             there"
        }
        (None, Role::Work) => "The agent had reconnected and was still running this attempt, so it got its lease back",
        (None, Role::Speculative) => {
            "An earlier attempt was slow, so a second (speculative) attempt was started, which goes ahead of new work"
        }
        (None, _) => {
            "One of the job's results had to be checked by another agent, and such checks go ahead of new work"
        }
    });
    if findings.is_backfill {
        reason +=
            ". The agent was being kept free for larger work, but this assignment could not delay that work (backfill)";
    }
    reason
}

/// Returns a sentence that says why a job came before the next waiting job: because of its project's turn, its owner's
/// turn within the project, or its turn among its owner's jobs.
fn place_in_queue(world: &World, job: JobId) -> &'static str {
    let queue = world.scheduler.queue();
    let Some(own) = queue.position_of(job) else { return "The job was next in the queue" };
    let classes = queue.requirement_classes().referenced();
    let first_other_of = |class| {
        let mut passed = Passed::default();
        loop {
            let first = queue.first(class, &FreeCapacity::UNLIMITED, &passed)?;
            if first.job != job {
                return Some(first);
            }
            passed.add(first);
        }
    };
    match classes.filter_map(first_other_of).min() {
        None => "No other job was waiting",
        Some(other) if other < own => "The work that was ahead of this job in the queue could not start",
        Some(other) if other.project != own.project => {
            "The job was first in the queue, because it was its project's turn"
        }
        Some(other) if other.owner != own.owner => {
            "The job was first in the queue, because it was its owner's turn within the project"
        }
        Some(_) => {
            "The job was first in the queue, because it was its turn among its owner's jobs, by priority and age"
        }
    }
}

fn why_agent(placement: Option<&Placement>, role: Role) -> &'static str {
    let Some(Placement { preference, candidates, others, .. }) = placement else {
        return if role.is_work() {
            "An interrupted attempt can only go back to the agent that is running it"
        } else {
            "The agent had free capacity, and was independent of the agent whose result it had to check"
        };
    };
    let costed_count = candidates.iter().filter(|(_, comparison)| matches!(comparison, Comparison::Costed(_))).count();
    match preference {
        Some(Preference::Prepared) => "The agent had built the task's software, or the task was being moved to it",
        Some(Preference::StaysLonger) => {
            "The agent with the lowest cost (expected time to a result) would have shut down too soon for the task"
        }
        Some(Preference::Gpu) => "The agent had a free GPU, which computes such a shard much faster than a CPU",
        Some(Preference::Anchor) => {
            "The agent was an idle anchor (an agent that the operator trusts), whose result needs no confirmation"
        }
        None if costed_count > 0 => {
            "The agent had the lowest cost (expected time to a result) among the agents that were compared"
        }
        None if candidates.len() > 1 => "The other suitable agents were being kept for other work",
        None if others.keys().any(|reason| reason.starts_with(crate::scheduler::OUTRANKED)) => {
            "The agent had the best rank among the agents that could take the work, judged by backlog, speed, \
             reliability, distance and load"
        }
        None => "No other agent could take the work",
    }
}

fn compared_agents(placement: &Placement) -> Vec<ComparedAgent> {
    let cost_of = |comparison| if let Comparison::Costed(cost) = comparison { Some(cost) } else { None };
    let chosen_cost = placement.candidates.get(&placement.agent).copied().and_then(cost_of);
    let mut compared = Vec::from([ComparedAgent { id: Some(placement.agent), verdict: "chosen", cost: chosen_cost }]);
    for (&id, &comparison) in placement.candidates.iter().filter(|(id, _)| **id != placement.agent) {
        let verdict = match (comparison, placement.preference) {
            (Comparison::Dropped(Dropped::HasGpus), _) => "kept for work that needs its GPUs",
            (Comparison::Dropped(Dropped::IsPooled), _) => "left idle, so that its pool can shut it down",
            (_, Some(Preference::StaysLonger)) => "shuts down too soon, or costs more",
            (_, Some(Preference::Gpu)) => "an agent with a free GPU was preferred",
            (_, Some(Preference::Anchor)) => "an idle anchor (trusted agent) was preferred",
            (Comparison::Costed(cost), _) if chosen_cost.is_some_and(|best| best.total_ns() == cost.total_ns()) => {
                "equal cost, but a worse rank"
            }
            _ => "higher cost",
        };
        compared.push(ComparedAgent { id: Some(id), verdict, cost: cost_of(comparison) });
    }
    compared[1..].sort_by_key(|agent| agent.cost.map_or(u128::MAX, |cost| cost.total_ns()));
    compared
}

fn what_became_of(
    asked: AgentId,
    assigned: &ShardAssigned,
    placement: Option<&Placement>,
    compared: &[ComparedAgent],
) -> String {
    let mut others = placement.iter().flat_map(|placement| &placement.others);
    if asked == assigned.agent {
        "chosen".into()
    } else if let Some(agent) = compared.iter().find(|agent| agent.id == Some(asked)) {
        agent.verdict.into()
    } else if let Some((reason, _)) = others.find(|(_, agents)| agents.contains(&asked)) {
        reason.clone()
    } else {
        "not considered".into()
    }
}
