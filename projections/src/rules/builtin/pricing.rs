//! The quoted price of a stage, which is reserved in full before any of the stage's shards starts.
//!
//! A job has *prepaid* what it was charged for stages that were later discarded. A stage's *cost* is its price less
//! that amount, and is what has to be reserved. An *accumulator* is the running aggregate of a stage's results.

use crate::adapter::Adapters;
use crate::jobs::Job;
use crate::rules::base::funding::check_accumulator_quota;
use crate::world::World;
use forge_event::{CreditLimit, CreditReserved, Credits, Expense, Failure, JobId, ProjectId};

/// Returns the price of an unfinished job's current stage, including the spot checks that its client pays for.
///
/// Returns `None` if the job has no plan or no price.
pub fn stage_price(world: &World, id: JobId) -> Option<Credits> {
    let job = &world.jobs[id];
    let Credits(results) = world.ledger.stage_charge(id, job)?;
    let (_, stage) = job.current_stage();
    Some(Credits(results + results * u128::from(stage.checks_percent) / 100))
}

/// Returns [`stage_price`], less what the job has already paid for discarded stages.
pub fn stage_cost(world: &World, id: JobId) -> Option<Credits> {
    Some(Credits(stage_price(world, id)?.0.saturating_sub(world.ledger.prepaid(id).unwrap_or_default().0)))
}

/// Returns the credits to reserve for a job's current stage.
///
/// # Errors
/// Why the stage cannot be funded now.
pub fn reservation(world: &World, id: JobId) -> Result<Credits, Failure> {
    let job = &world.jobs[id];
    // The cost is the part of the price that the job has not prepaid.
    let (Some(price), Some(cost)) = (stage_price(world, id), stage_cost(world, id)) else {
        return Err(Failure::NoPrice(job.submitted.kind.clone()));
    };
    // `expense` says in the error what the credits were for.
    let failure = |multi_stage_expense, cost, limit| {
        let expense = if job.is_single_stage() { Expense::Job } else { multi_stage_expense };
        Failure::Credits { project: job.project(), expense, cost, limit }
    };

    let total = total_with(job, price);
    if let Some(max) = job.submitted.limits.max_credits()
        && total > max
    {
        return Err(failure(Expense::PlannedStages, total, CreditLimit::Job { max, spent: Credits(0) }));
    }
    check_accumulator_quota(world, job)?;
    match exceeded_limit(world, job.project(), cost) {
        Some(limit) => Err(failure(Expense::NextStage, cost, limit)),
        None => Ok(cost),
    }
}

/// Returns the first of a project's limits on credits that reserving `cost` would exceed.
fn exceeded_limit(world: &World, id: ProjectId, cost: Credits) -> Option<CreditLimit> {
    let project = &world.tenants[id];
    let available = world.spendable(id);
    let reserved = world.ledger.escrow(id);
    if cost > available {
        return Some(CreditLimit::Balance { available, reserved });
    }
    // `Daily` means that the cost exceeds a whole day's limit, and `Today` that it exceeds what is left of today's.
    if let Some(limit) = project.quota.credits_per_day
        && cost > limit
    {
        return Some(CreditLimit::Daily(limit));
    }
    if let Some(left) = project.credits_left_today(world.at)
        && cost > left
    {
        return Some(CreditLimit::Today(left));
    }
    match project.quota.credits {
        Some(max) if reserved.0 + cost.0 > max.0 => Some(CreditLimit::Quota { max, reserved }),
        _ => None,
    }
}

/// Returns all that will have been reserved for a job once a further stage with this `price` is funded.
fn total_with(job: &Job, price: Credits) -> Credits {
    Credits(job.funding.map_or(0, |funding| funding.amount.0) + price.0)
}

/// Returns whether funding a job's current stage would take the job's total above `max`.
pub fn would_exceed(world: &World, id: JobId, max: Credits) -> bool {
    stage_price(world, id).is_some_and(|price| total_with(&world.jobs[id], price) > max)
}

/// Starts a job's current stage, for which credits have been reserved.
pub fn funded(world: &mut World, e: &CreditReserved, adapters: &dyn Adapters) {
    let job = &world.jobs[e.job];
    let project = job.project();
    let is_admitted = job.funding.is_some();
    let price = stage_price(world, e.job).expect("a funded job has a price");
    // The ledger sets aside the part that pays for spot checks, and the job then adds the price to its total. The
    // ledger goes first, because it reads the job's total from before this stage.
    world.ledger.fund_stage(e.job, job, price, e.amount);
    world.jobs.fund_stage(e.job, price, world.batch.index);

    let job = &world.jobs[e.job];
    let (number, stage) = job.current_stage();
    // What is left of the project's quota determines into how many accumulators the stage's results are partitioned.
    let free_bytes =
        world.tenants[project].accumulator_bytes_max().saturating_sub(world.jobs.load(project).accumulator_bytes);
    world.aggregation.accumulators_mut().add_stage(project, (e.job, number), job.bind(number, adapters), free_bytes);
    // The first stage is queued by the `job.admitted` event that follows.
    if is_admitted {
        world.scheduler.queue_shards(e.job, job, &[stage.shards], stage.planned, world.elapsed());
    }
    // For explanations, record the event that planned the stage as the cause of this one.
    world.batch.record_cause(stage.planned);
}
