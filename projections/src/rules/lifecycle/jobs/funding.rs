//! What a stage costs, and whether its project can afford the credits and the accumulator memory.

use crate::adapter::Adapters;
use crate::jobs::Job;
use crate::ledger::Account;
use crate::rules::tasks::escrow::Escrow;
use crate::world::World;
use forge_event::{CreditLimit, CreditReserved, Credits, Expense, Failure, JobId, ProjectId};

/// Returns the price of an unfinished job's current stage, including the spot checks that its client pays for.
///
/// Returns `None` if the job has no plan or no price.
pub(crate) fn stage_price(world: &World, id: JobId) -> Option<Credits> {
    let job = &world.jobs[id];
    let Credits(results) = world.ledger.stage_charge(id, job)?;
    let (_, stage) = job.current_stage();
    Some(Credits(results + results * u128::from(stage.checks_percent) / 100))
}

/// Returns [`stage_price`], less what the job has already paid for discarded stages.
pub(crate) fn stage_cost(world: &World, id: JobId) -> Option<Credits> {
    Some(Credits(stage_price(world, id)?.0.saturating_sub(world.ledger.prepaid(id).unwrap_or_default().0)))
}

/// Returns the credits to reserve for a job's current stage, or for its next task.
///
/// # Errors
/// Why the stage cannot be funded now.
pub(crate) fn reservation(world: &World, id: JobId) -> Result<Credits, Failure> {
    let job = &world.jobs[id];
    if let Some(escrow) = Escrow::of(world, id) {
        if job.hold.is_none() {
            check_accumulator_quota(world, job)?;
        }
        return escrow.top_up_for_one();
    }
    // The cost is the part of the price that the job has not prepaid.
    let (Some(price), Some(cost)) = (stage_price(world, id), stage_cost(world, id)) else {
        return Err(Failure::NoPrice(job.submitted.kind.clone()));
    };
    let reject_total = |multi_stage_expense, cost, limit| {
        let expense = if job.is_single_stage() { Expense::Job } else { multi_stage_expense };
        Err(Failure::Credits { project: job.project(), expense, cost, limit })
    };
    let reject = |limit| reject_total(Expense::NextStage, cost, limit);

    let total = Credits(job.hold.map_or(0, |hold| hold.amount.0) + price.0);
    if let Some(max) = job.submitted.limits.max_credits()
        && total > max
    {
        return reject_total(Expense::PlannedStages, total, CreditLimit::Job { max, spent: Credits(0) });
    }
    check_accumulator_quota(world, job)?;
    let id = job.project();
    let project = &world.tenants[job.project()];
    let available = world.spendable(id);
    let reserved = world.ledger.escrow(id);
    if cost > available {
        return reject(CreditLimit::Balance { available, reserved });
    }
    if let Some(limit) = project.quota.credits_per_day
        && cost > limit
    {
        return reject(CreditLimit::Daily(limit));
    }
    if let Some(left) = project.credits_left_today(world.at)
        && cost > left
    {
        return reject(CreditLimit::Today(left));
    }
    match project.quota.credits {
        Some(max) if reserved.0 + cost.0 > max.0 => reject(CreditLimit::Quota { max, reserved }),
        _ => Ok(cost),
    }
}

/// Returns whether a job that cannot be funded waits instead of failing: because its client has allowed that, or
/// because it would fit into the quota that stops it, were it not for its project's other jobs.
pub(crate) fn may_wait(world: &World, id: JobId, failure: &Failure) -> bool {
    match *failure {
        Failure::NoPrice(_) => false,
        _ if world.jobs[id].submitted.allow_wait => true,
        Failure::AccumulatorQuota { others, .. } => others.is_some(),
        Failure::Credits { cost, limit: CreditLimit::Quota { max, .. }, .. } => {
            world.ledger.balance(Account::JobEscrow(id)).unsigned_abs() + cost.0 <= max.0
        }
        Failure::Credits { project, cost, limit: CreditLimit::Today(_), .. } => {
            world.tenants[project].quota.credits_per_day.is_some_and(|max| world.jobs[id].charged + cost.0 <= max.0)
        }
        _ => false,
    }
}

/// Checks that the accumulator of a job's current stage fits into its project's quota.
///
/// A running job may exceed the quota as long as the *other* jobs are within it, since jobs could otherwise deadlock
/// waiting for one another. All jobs together stay below twice the quota.
fn check_accumulator_quota(world: &World, job: &Job) -> Result<(), Failure> {
    let id = job.project();
    let quota = world.tenants[id].accumulator_bytes_max();
    let own_bytes = job.accumulator_bytes + job.current_stage().1.accumulator_bytes;
    let others = world.jobs.load(id).accumulator_bytes - job.accumulator_bytes;
    let counted_bytes = if job.hold.is_some() { others } else { others + own_bytes };
    if own_bytes > quota || counted_bytes > quota {
        // Blame the other jobs only if this one would fit without them.
        let others = if own_bytes <= quota { Some(others) } else { None };
        return Err(Failure::AccumulatorQuota { project: id, bytes: own_bytes, quota, others });
    }
    Ok(())
}

/// Re-evaluates whether a project can fund its first waiting job.
///
/// Call it whenever the project's credits or quota change, or another job becomes the first to wait.
pub fn refresh(world: &mut World, project: ProjectId) {
    let Some(job) = world.jobs.first_unfunded(project) else {
        let can_fund = false;
        let awaits_midnight = false;
        world.jobs.set_fundable(project, can_fund, awaits_midnight);
        return;
    };
    // A stage that has nothing left to wait for is due too, and fails. Metering decides that for a starved job.
    let is_due = match reservation(world, job) {
        Ok(_) => true,
        Err(failure) => !world.jobs[job].is_starved() && !may_wait(world, job, &failure),
    };
    // Re-evaluate a job that has run out of credits, since it may have been waiting for other jobs to return theirs.
    if world.jobs[job].is_starved() {
        world.jobs.request_escrow_review(job);
    }
    let awaits_midnight = !is_due && world.tenants[project].quota.credits_per_day.is_some();
    world.jobs.set_fundable(project, is_due, awaits_midnight);
}

/// Re-evaluates whether a job that is waiting for credits is stopped by its own limit, and so must not hold up others.
///
/// Call it whenever the job changes.
pub fn refresh_job(world: &mut World, id: JobId) {
    if world.jobs.is_unfunded(id) {
        let is_capped = exceeds_own_limit(world, id);
        world.jobs.set_capped(id, is_capped);
        refresh(world, world.jobs[id].project());
    }
}

/// Returns whether funding a job's current stage, or its next task, would exceed its `max_credits`.
fn exceeds_own_limit(world: &World, id: JobId) -> bool {
    let job = &world.jobs[id];
    let Some(max) = job.submitted.limits.max_credits() else { return false };
    match Escrow::of(world, id) {
        Some(escrow) => escrow.shortfall(1) > 0 && escrow.hold_for_one() > max,
        None => stage_price(world, id).is_some_and(|price| job.hold.map_or(0, |hold| hold.amount.0) + price.0 > max.0),
    }
}

/// Starts a job's current stage, for which credits have been reserved, or adds to the escrow of a job with tasks.
pub fn funded(world: &mut World, e: &CreditReserved, adapters: &dyn Adapters) {
    let now = world.now();
    let job = &world.jobs[e.job];
    let project = job.project();
    let is_admitted = job.hold.is_some();
    world.tenants.spend(project, e.amount, now);
    let price = match job.tasks() {
        Some(_) if is_admitted => {
            world.batch.because(job.updated);
            return world.jobs.adjust_hold(e.job, e.amount.0.cast_signed());
        }
        Some(_) => e.amount,
        None => {
            let price = stage_price(world, e.job).expect("a funded job has a price");
            world.ledger.fund_stage(e.job, job, price, e.amount);
            price
        }
    };
    world.jobs.fund_stage(e.job, price, now.index);

    let job = &world.jobs[e.job];
    let (number, stage) = job.current_stage();
    let free_bytes =
        world.tenants[project].accumulator_bytes_max().saturating_sub(world.jobs.load(project).accumulator_bytes);
    if !job.has_tasks() {
        world.aggregation.accumulators_mut().add_stage(
            project,
            (e.job, number),
            job.bind(number, adapters),
            free_bytes,
        );
    }
    // The first stage is queued by the `job.admitted` event that follows.
    if is_admitted {
        world.scheduler.queue_shards(e.job, &world.jobs[e.job], &[stage.shards], stage.planned);
    }
    world.batch.because(stage.planned);
}
