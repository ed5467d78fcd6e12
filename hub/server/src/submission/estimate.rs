//! Dry runs that estimate a job's shard count, duration and cost.

use super::inputs::Validated;
use forge_api::plan::{
    Capacity, DurationEstimate, EstimateBasis, MeteredPrice, Plan, PlannedCredits, PlannedShards, RejectedAgent,
    Replication, ShardDuration,
};
use forge_api::remedy::Suggestion;
use forge_api::report::plan_warnings;
use forge_api::text;
use forge_event::{Credits, Digest, DurationMs, JobSubmitted};
use forge_projections::World;
use forge_projections::adapter::{LaterStage, Plan as FirstStage, Reliance, ShardCosts};
use forge_projections::demand::Demand;
use forge_projections::explain::{Explainer, Supply};
use forge_projections::ledger::{Account, Price};
use forge_projections::rules;
use forge_projections::verification::{ordered_checks_percent, quoted_checks_percent};

/// Maximum number of agents that a dry run lists as unable to run the job.
const REJECTED_MAX: usize = 100;
/// Fixed time that the estimate adds for the hub's own work on a job: planning it, starting it, and combining its
/// results.
const OVERHEAD_MS: u64 = 500;
/// Ratio of p95 to p50, which allows for slower machines and a few retries.
const P95_FACTOR: u64 = 2;

/// Returns the digest that `expect_plan` is compared with. It covers the plan and all that the client has asked for, but
/// nothing that the node adds to a request.
pub fn digest(fact: &JobSubmitted, plan: &FirstStage) -> Digest {
    let mut request = fact.clone();
    super::set_traceparent(&mut request, None);
    if let Some(group) = &mut request.group {
        group.owner = Default::default();
    }
    for dependency in &mut request.after {
        dependency.is_met = false;
    }
    Digest::of(&forge_spec::encoding::encode(&(request, &plan.body)))
}

/// Estimates the duration and cost of a submission with the agents that are connected now. `plan` is its first stage.
pub fn of(world: &World, validated: &Validated, plan: &FirstStage, later: &[LaterStage], sees_agents: bool) -> Plan {
    let fact = &validated.fact;
    let adapter = validated.adapter;
    let model_shard_ns = adapter.shard_cost_ns(&fact.spec, plan);
    let metering = adapter.policy(&fact.spec).tasks.map(|tasks| tasks.metering);
    let demand = world.demand_of(fact, adapter).for_stage(adapter.shard_resources(&fact.spec, plan), model_shard_ns);
    let matching: Vec<_> = world.agents_for(&demand).collect();
    let capacities = matching.iter().map(|id| world.scheduler.fleet()[*id].capacity);
    let concurrency = capacities.map(|capacity| capacity.count_of(demand.resources())).fold(0, u32::saturating_add);
    let measured_ns = world.estimated_shard_ns(&fact.kind, fact.adapter_version, &demand, model_shard_ns);
    let (shard_ns, duration_basis) = match (metering, measured_ns) {
        (Some(metering), _) => (metering.time_limit.0.saturating_mul(1_000_000), EstimateBasis::TimeLimit),
        (None, Some(ns)) => (ns, EstimateBasis::Measured),
        (None, None) => (model_shard_ns, EstimateBasis::Model),
    };

    let price = world.ledger.prices().and_then(|prices| Price::of(prices, &fact.kind));
    let billed_cpus = world.ledger.prices().map_or(0, |prices| prices.billed_cpus(demand.resources()));
    let task_price = |time| price.map_or(Credits(0), |price| price.of_task(billed_cpus, time));
    let results_cost = match price {
        Some(price) if metering.is_none() => price.of_stage(&adapter.shard_costs(&fact.spec, plan)),
        _ => 0,
    };
    let quoted_percent = quoted_checks_percent(fact.verify, Reliance::of(adapter, &fact.spec, plan));
    // The credits that the job has to reserve before it can start.
    let cost_to_start = match metering {
        Some(metering) => task_price(metering.time_limit.min(rules::UNOBSERVED_TIME_MAX)).0,
        None => results_cost + results_cost * u128::from(quoted_percent) / 100,
    };

    let is_unchecked = metering.is_some() && !fact.asks_for_verification();
    let checks_percent =
        if is_unchecked { 0 } else { world.verification.checks_percent(fact.verify).max(quoted_percent) };
    let checks_percent = u128::from(checks_percent);
    let metered = metering.map(|metering| MeteredPrice {
        per_second: Credits(task_price(DurationMs(1000)).0 * (100 + checks_percent) / 100).to_string(),
        per_attempt_max: task_price(DurationMs(metering.time_limit.0 + metering.grace_period.0)).to_string(),
    });
    // The fallback leaves room to add the shard count without overflow.
    let check_count = u64::try_from(u128::from(plan.shard_count) * checks_percent / 100).unwrap_or(u64::MAX / 4);

    // Whether a decisive result needs a second run depends on who computes it, so only ordered checks are counted.
    let later_cost = |stage: &LaterStage| price.map_or(0, |price| price.of_stage(&ShardCosts::even(1, 1, stage.ns)));
    let all_results_cost = results_cost + later.iter().map(later_cost).sum::<u128>();
    let expected_cost = all_results_cost * u128::from(100 + ordered_checks_percent(fact.verify)) / 100;
    // The stages run one after the other. Later ones are as much slower than their cost model as the first.
    let rounds = (plan.shard_count + check_count).div_ceil(concurrency.max(1).into());
    let later_ns = later.iter().map(|stage| {
        let work_ns = u128::from(stage.ns) * (100 + checks_percent) / 100;
        work_ns / u128::from(stage.shards_max.min(concurrency.into()).max(1))
    });
    let later_ns = later_ns.sum::<u128>().saturating_mul(shard_ns.into()) / u128::from(model_shard_ns.max(1));
    let total_ns = (u128::from(rounds) * u128::from(shard_ns)).saturating_add(later_ns);

    let mut warnings = Vec::from_iter(no_agent_warning(world, fact, &demand));
    if duration_basis == EstimateBasis::Model && !matching.is_empty() {
        let warning = "no timings for this job kind yet; estimates assume a fast, idle machine";
        warnings.push(warning.into());
    }
    warnings.extend(plan_warnings(&adapter.metadata(&fact.spec, &[&plan.body])));
    warnings.extend(credit_warnings(world, fact, cost_to_start, expected_cost));
    let is_size_known = plan.last || !later.is_empty();
    if !is_size_known {
        warnings.push("the cost and the duration are unknown until an agent has opened the input files".into());
    }
    let limit = fact.limits.max_credits();
    // Only a single stage at a fixed price has a known total. Otherwise, the job's credit limit is the upper bound.
    let high = if plan.last && metering.is_none() {
        Some(Credits(cost_to_start))
    } else {
        limit.filter(|limit| limit.0 >= cost_to_start)
    };

    Plan {
        digest: digest(fact, plan).to_string(),
        kind: fact.kind.clone(),
        shards: PlannedShards {
            count: plan.shard_count,
            duration: shard_duration(shard_ns, if metering.is_some() { 1 } else { P95_FACTOR }),
            duration_basis,
        },
        replication: Replication {
            floor: f64::from(ordered_checks_percent(fact.verify)) / 100.0,
            expected_overhead: checks_percent as f64 / 100.0,
        },
        credits: PlannedCredits {
            low: Credits(results_cost).to_string(),
            high: high.map(|high| high.to_string()),
            expected: (!later.is_empty()).then(|| Credits(expected_cost).to_string()),
            metered,
            unlimited: world.is_unlimited(fact.project),
        },
        eta: (metering.is_none() && concurrency > 0 && is_size_known).then(|| eta(total_ns)),
        capacity: Capacity {
            matching_agents: matching.len() as u64,
            concurrency,
            idle: matching.iter().filter(|id| world.scheduler.fleet()[**id].leases == 0).count() as u64,
        },
        rejected_agents: rejected(world, &demand, sees_agents),
        warnings,
        as_of_index: world.head.events,
    }
}

/// If no agent could run the job now, returns a warning that says what the job would wait for.
fn no_agent_warning(world: &World, fact: &JobSubmitted, demand: &Demand) -> Option<String> {
    let stay_min = DurationMs(0);
    let (Supply::Missing(why) | Supply::Pool(why)) = Explainer(world).supply(fact.project, demand, stay_min) else {
        return None;
    };
    let mut parts = vec![why.headline];
    parts.extend(why.suggestions.into_iter().map(|remedy| Suggestion::from(remedy).change));
    Some(parts.join("; "))
}

/// Warns if the job's credit limit or its project's balance is below `cost`, the micro-credits that it needs to start,
/// or else below what all of its stages are `expected` to cost.
fn credit_warnings(world: &World, fact: &JobSubmitted, cost: u128, expected: u128) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(limit) = fact.limits.max_credits().filter(|limit| limit.0 < cost) {
        warnings.push(format!("the job cannot start, because it needs more than its limit of {limit} credits"));
    }
    if world.spendable(fact.project).0 < cost {
        let available = text::signed_credits(world.ledger.balance(Account::ProjectAvailable(fact.project)));
        warnings.push(format!(
            "the job needs {} credits to start, but the project has {available}; ask an operator for more",
            Credits(cost)
        ));
    }
    let allowed = world.spendable(fact.project).0.min(fact.limits.max_credits().map_or(u128::MAX, |limit| limit.0));
    if warnings.is_empty() && allowed < expected {
        warnings.push(format!(
            "the job may stop before its last stage, because it can spend only {} credits",
            Credits(allowed)
        ));
    }
    warnings
}

fn shard_duration(ns: u64, p95_factor: u64) -> ShardDuration {
    ShardDuration { p50_ms: ns as f64 / 1e6, p95_ms: ns.saturating_mul(p95_factor) as f64 / 1e6 }
}

/// Estimates the time from submission to result, if the agents need `ns` for the job's shards and spot checks.
fn eta(ns: u128) -> DurationEstimate {
    let median_ms = ns.div_ceil(1_000_000);
    // The cap leaves room to apply the factor and add the overhead without overflow.
    let median_ms = u64::try_from(median_ms).unwrap_or(u64::MAX / 4).min(u64::MAX / 4);
    let show_with_overhead = |ms: u64| text::show_duration(DurationMs(ms + OVERHEAD_MS));
    DurationEstimate { p50: show_with_overhead(median_ms), p95: show_with_overhead(median_ms * P95_FACTOR) }
}

/// Lists up to [`REJECTED_MAX`] agents that cannot run the job, each with its reason.
fn rejected(world: &World, demand: &Demand, shows_ids: bool) -> Vec<RejectedAgent> {
    let mut rejected = Vec::new();
    for (id, code) in Explainer(world).mismatches(demand).take(REJECTED_MAX) {
        let agent = if shows_ids { Some(id.to_string()) } else { None };
        rejected.push(RejectedAgent { agent, code });
    }
    rejected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_adds_the_overhead_and_cannot_overflow() {
        let estimate = eta(3_000_000_000);
        assert_eq!((estimate.p50.as_str(), estimate.p95.as_str()), ("3500ms", "6500ms"));
        assert_ne!(eta(u128::MAX).p50, eta(u128::MAX).p95);
    }
}
