//! Explanations of why a job, shard or agent is in its current state.

use forge_api::explain::{AgentVerdict, Cost, Explanation, FunnelStep, Holder};
use forge_api::remedy::Suggestion;
use forge_api::scheduling::{AssignmentExplanation, ComparedAgent, PlacementCost, RuledOut};
use forge_event::{EventIndex, ProjectId, Resources};
use forge_projections::World;
use forge_projections::explain as source;

/// Maximum number of users that an explanation names as occupying the resources for which a shard is waiting.
const NAMED_HOLDERS_MAX: usize = 10;

/// Converts an explanation from the state into its REST form. The caller adds `holders`, which depends on who is
/// asking, and `last_failure`, which comes from the log rather than from the state.
pub fn explanation(source: source::Explanation) -> Explanation {
    let step = |source::Step { filter, remaining }| FunnelStep { filter, remaining };
    let agent = |agent: source::AgentVerdict| AgentVerdict {
        id: agent.id.to_string(),
        provider: agent.provider.to_string(),
        verdict: agent.verdict,
        excluded_by: agent.excluded_by,
        until: agent.until.map(|until| until.to_string()),
        lease: agent.lease.map(|lease| lease.to_string()),
    };
    let cost = |source::Cost { charged, planned, max, is_metered }| Cost {
        charged: charged.map(|charged| charged.to_string()),
        planned: planned.to_string(),
        max: max.map(|max| max.to_string()),
        metered: is_metered,
    };
    Explanation {
        subject: source.subject,
        as_of_index: source.as_of_index,
        state: source.state.into(),
        headline: source.headline,
        reason: source.reason,
        since_index: source.since_index.map(|index| index.0),
        funnel: source.funnel.into_iter().map(step).collect(),
        agents: source.agents.into_iter().map(agent).collect(),
        suggestions: source.suggestions.into_iter().map(Suggestion::from).collect(),
        cost: source.cost.map(cost),
        last_failure: None,
        reuse: Vec::new(),
        pools: Vec::new(),
        attempts: Vec::new(),
        holders: Vec::new(),
        latest_start: source.latest_start.map(|at| at.to_string()),
    }
}

/// Lists the users who occupy the agents that a shard is waiting for. One final entry without names sums up the rest:
/// projects that the caller may not see, spot checks and, if there are too many users to name, those who use the least.
pub fn holders(holders: &[source::Holder], world: &World, sees_project: impl Fn(ProjectId) -> bool) -> Vec<Holder> {
    let entry = |project, user, Resources { cpus, memory_bytes, gpu_permille, .. }| Holder {
        project,
        user,
        cpus,
        memory_bytes,
        gpus: f64::from(gpu_permille) / 1000.0,
    };
    let mut entries = Vec::new();
    let mut rest = Resources::NONE;
    for &source::Holder { person, resources } in holders {
        if let Some((project, user)) = person
            && sees_project(project)
            && entries.len() < NAMED_HOLDERS_MAX
        {
            let user = world.tenants.users().get(user).map(|user| user.name.clone());
            entries.push(entry(Some(world.tenants[project].name.clone()), user, resources));
        } else {
            rest = rest.plus(resources);
        }
    }
    if rest != Resources::NONE {
        entries.push(entry(None, None, rest));
    }
    entries
}

/// Converts the explanation of why an attempt went to its agent into its REST form. `index` is the event that assigned
/// the attempt.
pub fn assignment(attempt: String, index: EventIndex, source: source::AssignmentExplanation) -> AssignmentExplanation {
    let milliseconds = |us: u128| u64::try_from(us / 1000).unwrap_or(u64::MAX);
    let compared = source.compared.into_iter().map(|agent| ComparedAgent {
        id: agent.id.map(|id| id.to_string()),
        verdict: agent.verdict.into(),
        cost: agent.cost.map(|cost| PlacementCost {
            total_ms: cost.total_ns() as f64 / 1e6,
            run_ms: milliseconds(cost.run_us),
            latency_ms: milliseconds(cost.latency_us.into()),
            download_ms: milliseconds(cost.download_us.into()),
            load_percent: cost.load_permille / 10,
            region_penalty_percent: cost.region_penalty_permille as f64 / 10.0,
            reliability_percent: f64::from(cost.reliability_permille) / 10.0,
        }),
    });
    AssignmentExplanation {
        attempt,
        assigned_index: index.0,
        agent: source.agent.to_string(),
        why_job: source.why_job,
        why_agent: source.why_agent,
        compared: compared.collect(),
        others: source.others.into_iter().map(|(reason, count)| RuledOut { reason, count }).collect(),
        asked: source.asked,
    }
}
