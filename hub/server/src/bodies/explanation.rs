//! Explanations of why a job, shard or agent is in its current state.

use forge_api::explain::{AgentVerdict, Cost, Explanation, FunnelStep};
use forge_api::remedy::Suggestion;
use forge_projections::explain as source;

/// Converts an explanation. The caller adds `last_failure`, which comes from the log rather than from the state.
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
    }
}
