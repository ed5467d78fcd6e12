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
    /// The agent that the scheduler has chosen when it decided again.
    pub agent: AgentId,
    /// Why the job was served at that moment. Capitalised, and without a final full stop.
    pub why_job: String,
    /// Why it got that agent, in the same form.
    pub why_agent: String,
    /// The agents that the scheduler compared, starting with the chosen one.
    pub compared: Vec<ComparedAgent>,
    /// The reasons that ruled out the other agents, each with their number, the most common first.
    pub others: Vec<(String, u64)>,
    /// What became of the agent that was asked about, if one was.
    pub asked: Option<String>,
}

/// One of the agents that the scheduler compared.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ComparedAgent {
    /// `None` if the audience may not see agents, unless this is the chosen one.
    pub id: Option<AgentId>,
    pub verdict: &'static str,
    /// `None` if the scheduler did not need it.
    pub cost: Option<Cost>,
}

/// Why an assignment cannot be explained.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unexplained {
    #[error("the event is not an assignment")]
    NotAnAssignment,
    #[error("the assignment was decided by another version of the scheduler's rules")]
    OtherRules,
    #[error("the scheduler's rules do not lead to the assignment that is in the log")]
    Diverged,
}

/// Explains the `shard.assigned` event at `index` of a batch. `before` is the state before that batch, and `asked` is
/// an agent that the caller wants to know about.
///
/// # Errors
/// [`Unexplained`], rather than a reason that the scheduler may not have had.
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
        (Some(Turn::BelowShare), _) => "Its owner was below their fair share, and so went ahead of the queue",
        (Some(Turn::RoomWasMade), _) => "Other tasks had been preempted to make room for it",
        (Some(Turn::WarmWorkers), _) => "It had just freed these CPUs, and kept them because its workers were warm",
        (None, Role::Work) => "Its agent had reconnected, and was still running this attempt",
        (None, Role::Speculative) => "An earlier attempt was slow, and a speculative one goes ahead of new work",
        (None, _) => "A result had to be checked, which goes ahead of new work",
    });
    if findings.is_backfill {
        reason += ". The agent was being kept free for larger work, which this could not delay (backfill)";
    }
    reason
}

/// Says on which level of the queue a job has come before its closest competitor.
fn place_in_queue(world: &World, job: JobId) -> &'static str {
    let queue = world.scheduler.queue();
    let Some(own) = queue.position_of(job) else { return "It was next in the queue" };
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
        Some(other) if other < own => "The work that was ahead of it in the queue could not start",
        Some(other) if other.project != own.project => "It was first in the queue, because it was its project's turn",
        Some(other) if other.owner != own.owner => {
            "It was first in the queue, because it was its owner's turn within the project"
        }
        Some(_) => "It was first in the queue, because it was its turn among its owner's jobs, by priority and age",
    }
}

fn why_agent(placement: Option<&Placement>, role: Role) -> &'static str {
    let Some(Placement { preference, candidates, others, .. }) = placement else {
        return if role.is_work() {
            "An interrupted attempt can only go back to the agent that is running it"
        } else {
            "The agent was independent of the one whose result it checks, and had room"
        };
    };
    let costed_count = candidates.iter().filter(|(_, comparison)| matches!(comparison, Comparison::Costed(_))).count();
    match preference {
        Some(Preference::Prepared) => "The agent had built the task's software, or the task was being moved to it",
        Some(Preference::StaysLonger) => "The agent with the lowest cost would have shut down too soon for the task",
        Some(Preference::Anchor) => "The agent was an idle anchor, whose result needs no confirmation",
        None if costed_count > 0 => "The agent had the lowest cost among those that were compared",
        None if candidates.len() > 1 => "The other candidates were kept for other work",
        None if others.keys().any(|reason| reason.starts_with(crate::scheduler::OUTRANKED)) => {
            "The agent had the best rank among those that could take the work"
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
            (_, Some(Preference::Anchor)) => "not the first idle anchor",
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
