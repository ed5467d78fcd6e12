//! Metering: tasks are paid by the time that they take, which also decides whether they are prefetched.
//!
//! A job whose [escrow](super::escrow) cannot cover its next task is *starved*: it leaves the scheduler's queues,
//! so that it holds up nobody, and waits for credits like an unfunded stage.
//!
//! The escrow holds the credits that are reserved for the job. A *prefetched* task is sent to an agent before that
//! agent has a free CPU. A *build* prepares a job's software on an agent, and is billed to one of the tasks that wait
//! for it. `cluster.deadline(at)` is the time `at` on the lease clock, which pauses during outages of the hub.

use super::escrow::{Escrow, UNOBSERVED_TIME_MAX};
use crate::adapter::TaskOutcome;
use crate::cluster::Deadline;
use crate::ledger::UnpaidResults;
use crate::rules::base::decider::Decider;
use crate::rules::base::funding::{CreditWait, may_wait};
use crate::rules::base::jobs::fail;
use crate::rules::base::leases::Interruption;
use crate::scheduler::LeaseEnd;
use crate::world::World;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use forge_event::{
    AgentId, CreditLimit, CreditReleased, CreditReserved, Credits, DurationMs, Failure, FailureCode, JobId, LeaseId,
    PaidResults, Payer, Phase, Purpose, Rate, Resources,
};

/// Returns the run time that an agent has `reported` for a live attempt, capped at the longest that it can have run.
fn credible_time(world: &World, agent: AgentId, lease: LeaseId, reported: DurationMs) -> DurationMs {
    let job = &world.jobs[lease.job];
    let grant = world.scheduler.leases().find(agent, lease).expect("the lease is live");
    let limit = job.time_limit(lease.shard).expect("the job is metered");
    let metering = job.tasks().expect("the job is metered").policy.metering;
    let batch_size = world.scheduler.work(lease.job).map_or(1, |work| work.batch_of(lease.shard).count());
    let leased_for = world.clocks().longest_since(grant.assigned_at);
    reported.min(leased_for).min(DurationMs(limit.0 * batch_size + metering.grace_period.0))
}

/// Returns the time up to which an agent's running attempts are paid for: now, or the moment at which the agent was
/// disconnected, because it may have run nothing since then.
fn paid_until(world: &World, agent: AgentId) -> Deadline {
    world.agents[agent].lost.map_or(world.cluster.deadline(world.at), |lost| lost.since)
}

/// Charges a job's fair share for the time by which the tasks of `end` have run longer than is typical.
///
/// At their assignment, the job was charged for tasks of typical length. `cpu_ms` is what they really took together.
fn charge_excess_to_fair_share(world: &mut World, end: LeaseEnd<'_>, cpu_ms: u64) {
    let LeaseEnd { agent, job: id, shards, .. } = end;
    let job = &world.jobs[id];
    let price = world.ledger.price_of(job).expect("an admitted job has a price");
    let demand = job.demand(shards.0[0].first);
    let charge_per_cpu = price.of_cpu_ms(cpu_ms.into()) / u128::from(demand.resources().cpus);
    let charged_at_assignment = u128::from(shards.count()) * u128::from(world.ledger.typical_charge(job));
    let excess = charge_per_cpu.saturating_sub(charged_at_assignment);
    if job.ended.is_none() && excess > 0 {
        // A task is charged for the share of its agent that it takes up. That can be more than its own CPUs, as when
        // its memory leaves no room for other tasks.
        let weight = u128::from(world.scheduler.fleet()[agent].cpus_blocked_by(&demand));
        world.scheduler.charge(id, excess * weight, world.tenants[job.project()].weight);
    }
}

/// Notes that leases which are about to end have to be paid for in this batch, and returns their run times, capped at
/// what is possible.
///
/// `reported_times` has one time for each lease of `end`, in order, and so has the result.
fn bill(
    world: &mut World,
    end: LeaseEnd<'_>,
    purpose: Purpose,
    reported_times: impl Iterator<Item = DurationMs>,
) -> Vec<DurationMs> {
    let LeaseEnd { agent, job: id, attempt, shards, .. } = end;
    let job = &world.jobs[id];
    let count = shards.count();
    let times =
        Vec::from_iter(end.leases().zip(reported_times).map(|(lease, time)| credible_time(world, agent, lease, time)));
    // `reported_cpu_ms` counts the tasks' real CPUs. `billed_cpu_ms` also counts the CPUs that stand for their GPUs.
    let mut reported_cpu_ms = 0;
    let mut billed_cpu_ms = 0;
    for (task, time) in shards.iter().zip(&times) {
        reported_cpu_ms = (time.0 * u64::from(job.demand(task).resources().cpus)).saturating_add(reported_cpu_ms);
        billed_cpu_ms += u128::from(time.0) * u128::from(world.ledger.billed_cpus(job, task));
    }
    // Cap the CPU time at what the agent's CPUs can have delivered, and the time of its GPUs in proportion.
    let now = world.clocks();
    let cpu_ms = world.scheduler.fleet_mut().take_cpu_time(agent, reported_cpu_ms, now);
    let billed_cpu_ms = billed_cpu_ms * u128::from(cpu_ms) / u128::from(reported_cpu_ms.max(1));
    let price = world.ledger.price_of(job).expect("an admitted job has a price");
    // A software build runs alongside the tasks that occupy the agent's CPUs. Its time is exempt from the cap above,
    // because it would otherwise reduce the pay for those tasks.
    let reports = end.leases().filter_map(|lease| world.scheduler.attempts().observed(lease));
    let build_ms: u128 = reports.map(|seen| u128::from(seen.built_by(paid_until(world, agent)).0)).sum();
    let total = price.of_cpu_ms(billed_cpu_ms + build_ms);
    // A result gets a payment even if it is free. A stopped attempt gets one only if it costs something.
    if total > 0 || purpose == Purpose::Result {
        let rate = Rate { num: u64::try_from(total).unwrap_or(u64::MAX), den: count };
        let results = PaidResults { agent, attempt, shards: shards.clone() };
        world.ledger.bill(UnpaidResults {
            job: id,
            results,
            purpose,
            rate,
            partners: Vec::new(),
            cause: world.batch.index,
        });
    }

    // The bill above is what the job pays. The same time also goes into the project's CPU usage here, and into the
    // job's fair share of the cluster below.
    let cpu_ns = (u128::from(cpu_ms) + build_ms) * 1_000_000;
    world.ledger.add_cpu_time(job.project(), world.tenants.user_of(job.by.key), cpu_ns, world.at);

    charge_excess_to_fair_share(world, end, cpu_ms);
    times
}

/// Bills results by the time that their agent reports, and updates the job's run time estimate. Call this while their
/// leases are live.
///
/// `outcomes` has one entry for each lease of `end`. An entry has several parts if the lease ran a batch of tasks.
pub fn bill_results(world: &mut World, end: LeaseEnd<'_>, outcomes: &[Vec<TaskOutcome>]) {
    let reported_times =
        outcomes.iter().map(|parts| DurationMs(parts.iter().fold(0, |sum, part| part.duration.0.saturating_add(sum))));
    let times = bill(world, end, Purpose::Result, reported_times);
    let was_known = world.jobs[end.job].task_times().are_known();

    // On a remote agent, the time for which a lease has lasted beyond its task's run time is overhead. That is not so
    // for a prefetched lease, which has also waited in the agent's queue.
    let link = world.scheduler.fleet()[end.agent].link;
    let uses_network = link.delay_ms() > 0 || link.download_bytes_per_s > 0;
    let grant = end.leases().next().and_then(|lease| world.scheduler.leases().find(end.agent, lease));
    let lease_age = match grant {
        Some(grant) if uses_network && grant.reserved != Resources::NONE => Some(grant.age(world.elapsed())),
        _ => None,
    };
    world.jobs.time_tasks(end.job, |task_times| {
        for (time, parts) in times.into_iter().zip(outcomes) {
            if let Some(lease_age) = lease_age {
                task_times.add_overhead(DurationMs(lease_age.0.saturating_sub(time.0)));
            }
            task_times.add(time.max(DurationMs(1)), parts.iter().map(|part| part.count).sum());
        }
    });
    let job = &world.jobs[end.job];
    world.scheduler.refresh_queue(end.job, job);
    // Slow attempts can be recognized only once the job's typical run time is known.
    if !was_known && job.task_times().are_known() {
        world.scheduler.watch_stragglers(end.job, job, None, &world.cluster);
    }
}

/// Bills attempts that are about to end without a result. Call this while their leases are live.
pub fn bill_interrupted(world: &mut World, end: LeaseEnd<'_>, interruption: Interruption) {
    let has_started = end.leases().any(|lease| world.scheduler.attempts().phase(lease) >= Phase::Running);
    // The client pays for the run time only if it is responsible for the ending. After a failure or an expiry, it still
    // pays for any build.
    match interruption {
        Interruption::Revoked(reason) if reason.ending().payer == Payer::Client => bill_stopped(world, end),
        Interruption::Revoked(_) => {}
        // The job's own software can keep an interpreter busy, and then make it fail.
        Interruption::Reported(FailureCode::PythonNotStarted) if has_started => bill_stopped(world, end),
        Interruption::Reported(_) | Interruption::Expired => bill_builds(world, end),
    }
}

/// Bills attempts whose client is responsible for stopping them, using the run time that the hub has measured. Call
/// this while their leases are live.
fn bill_stopped(world: &mut World, end: LeaseEnd<'_>) {
    let until = paid_until(world, end.agent);
    let run_time_of =
        |lease| world.scheduler.attempts().observed(lease).map_or(UNOBSERVED_TIME_MAX, |attempt| attempt.ran_by(until));
    let reported_times = Vec::from_iter(end.leases().map(run_time_of));
    bill(world, end, Purpose::Stopped, reported_times.into_iter());
}

/// Bills the time spent building a job's software, for attempts whose run time is not billed. Call this before their
/// leases end.
fn bill_builds(world: &mut World, end: LeaseEnd<'_>) {
    if world.scheduler.attempts().meter(end.job).count > 0 {
        bill(world, end, Purpose::Stopped, core::iter::repeat(DurationMs(0)));
    }
}

/// The cost of building a job's software on an agent is billed to one of the tasks that wait for the build. In case
/// that task's lease is among those that have ended, this chooses another waiting task to bill.
pub fn pass_on_build(world: &mut World, end: LeaseEnd<'_>) {
    if world.scheduler.attempts().meter(end.job).count > 0 {
        let now = world.cluster.deadline(world.at);
        world.scheduler.account_for_build(end.agent, end.job, &world.jobs[end.job], DurationMs(0), now);
    }
}

/// Tops up the escrow (the reserved credits) of each job of tasks to cover what this event batch has billed the job, as
/// far as the limits on credits allow.
pub fn cover_unpaid(d: &mut Decider<'_>) {
    let mut totals = BTreeMap::new();
    for unpaid in d.world.ledger.unpaid().filter(|unpaid| d.world.jobs[unpaid.job].has_tasks()) {
        // The rate of metered results is their total charge over their count, so its numerator is the total.
        *totals.entry(unpaid.job).or_insert(0) += u128::from(unpaid.rate.num);
    }
    for (job, unpaid) in totals {
        d.working_on(job);
        let amount = Escrow::of(&d.world, job).map(|escrow| escrow.arrears(unpaid));
        reserve_credits(d, job, amount.unwrap_or_default());
    }
}

fn reserve_credits(d: &mut Decider<'_>, job: JobId, amount: Credits) {
    if amount.0 > 0 {
        d.emit(CreditReserved { job, project: d.world.jobs[job].project(), amount });
    }
}

/// Returns a job whose running tasks have used up its escrow.
pub fn first_due_for_top_up(world: &World) -> Option<JobId> {
    let (due, job) = world.scheduler.attempts().next_top_up()?;
    if due <= world.cluster.deadline(world.at) { Some(job) } else { None }
}

/// Tops up a job's escrow so that its running tasks can continue. If there is nothing left to add, it returns the
/// attempts that have to be stopped.
pub fn top_up(d: &mut Decider<'_>, job: JobId) -> Vec<(AgentId, LeaseId)> {
    let amount = Escrow::of(&d.world, job).expect("only unfinished jobs are topped up").advance();
    reserve_credits(d, job, amount);
    if amount.0 > 0 {
        return Vec::new();
    }
    let attempts = d.world.scheduler.attempts().of_job(job);
    let running = attempts.filter(|(_, attempt)| matches!(attempt.phase, Phase::Building | Phase::Running));
    running.map(|(lease, attempt)| (attempt.agent, lease)).collect()
}

/// Re-evaluates when a job's escrow runs out, and whether the job is starved: it has a task to start, but too little
/// escrow for it. Returns how that affects the job's place in its project's queue for credits.
pub fn refresh(world: &mut World, id: JobId) -> CreditWait {
    // If agents have reported on any of the job's attempts, schedule the next top-up for when those use up the escrow.
    if world.scheduler.attempts().meter(id).count > 0 {
        let now = world.cluster.deadline(world.at);
        let due = Escrow::of(world, id).and_then(|escrow| escrow.runs_out_at(now));
        world.scheduler.attempts_mut().mark_meter_read(id, now, due);
    }
    let (Some(escrow), Some(work)) = (Escrow::of(world, id), world.scheduler.work(id)) else {
        return CreditWait::Unaffected;
    };
    let job = &world.jobs[id];
    let was_starved = job.is_starved();
    let is_starved = escrow.shortfall(1) > 0 && job.paused.is_none() && work.next_shard().is_some();
    // Have `settle` look at this job, to top up or shrink its escrow.
    world.jobs.request_escrow_review(id);
    if !is_starved && !was_starved {
        return CreditWait::Unaffected;
    }
    world.jobs.set_starved(id, is_starved);
    world.scheduler.update_job(id, &world.jobs[id], &world.cluster);
    if is_starved { CreditWait::Waiting } else { CreditWait::Ended }
}

/// Handles an agent's return of unstarted tasks: stops prefetching the job's tasks, and reserves resources for the
/// prefetched tasks that the agent still holds.
pub fn handed_back(world: &mut World, id: JobId, agent: AgentId) {
    if world.jobs.unfinished(id).is_some() {
        world.jobs.time_tasks(id, |times| times.assume_long());
        world.scheduler.refresh_queue(id, &world.jobs[id]);
    }
    world.scheduler.reserve_prefetched_tasks(agent, &world.jobs);
}

/// Returns how many more of a job's tasks its credits allow to start.
pub fn affordable_count(world: &World, id: JobId) -> u64 {
    Escrow::of(world, id).map_or(u64::MAX, |escrow| escrow.affordable_count())
}

/// Reserves credits for `count` tasks that are about to start. They must be affordable.
pub fn reserve_for(d: &mut Decider<'_>, job: JobId, count: u64) {
    let Some(escrow) = Escrow::of(&d.world, job) else { return };
    // If more tasks are queued, fund one extra, or the job would count as out of credits until the next batch.
    let has_more = d.world.jobs[job].queued_count() > count;
    let amount = escrow.top_up(count + u64::from(has_more));
    reserve_credits(d, job, amount);
}

/// After a task has started, reserves more credits if the job's escrow does not cover its next task, which may need a
/// larger deposit. This keeps the job in the scheduler's queue.
pub fn reserve_for_next(d: &mut Decider<'_>, job: JobId) {
    if d.world.jobs[job].is_starved()
        && let Some(Ok(amount)) = Escrow::of(&d.world, job).map(|escrow| escrow.top_up_for_one())
    {
        reserve_credits(d, job, amount);
    }
}

/// Adjusts the escrow of the jobs with tasks that this batch has changed, and fails those that have run out of credits.
/// Their results must have been paid for.
pub fn settle(d: &mut Decider<'_>) {
    let mut pending = BTreeSet::new();
    loop {
        // Settling one job can call for a review of another, or of the same one again.
        let requested = d.world.jobs.escrows_to_review();
        pending.extend(requested[d.escrow_review_count..].iter().copied());
        d.escrow_review_count = requested.len();
        let Some(id) = pending.pop_first() else { return };
        d.working_on(id);
        let Some(escrow) = Escrow::of(&d.world, id) else { continue };
        let job = &d.world.jobs[id];
        let project = job.project();
        let funding = job.funding.expect("only admitted jobs are noted");
        if !job.is_starved() {
            if let Some(amount) = escrow.surplus() {
                d.emit(CreditReleased { job: id, project, of: funding.transfer, amount });
            }
            continue;
        }
        // The job need not fail yet if credits may be freed when a running task ends, in this job or another of the
        // project.
        let are_other_jobs_running = d.world.jobs.load(project).running_count > job.running_count();
        let is_running = job.in_flight_count > 0;
        // A starved job that cannot be topped up fails, unless it may wait or one of those tasks can still help. Other
        // jobs cannot help it past its own `max_credits`.
        match escrow.top_up_for_one() {
            Ok(amount) => reserve_credits(d, id, amount),
            Err(failure) if is_running || may_wait(&d.world, id, &failure) => {}
            Err(Failure::Credits { limit, .. })
                if !matches!(limit, CreditLimit::Job { .. }) && are_other_jobs_running => {}
            Err(failure) => fail(d, id, failure),
        }
    }
}
