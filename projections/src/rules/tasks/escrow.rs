//! The escrow of a job of tasks, whose cost is not known in advance.
//!
//! Reserving each task's whole time limit would be safe, but a thousand tasks with a limit of a day would then need a
//! thousand days of credits, although each may take a minute. Reserving nothing would let a job run up a debt. So the
//! escrow is kept just ahead of the time that the tasks have run.
//!
//! A task needs a *deposit* to start, which pays for the 3 s until its agent first reports on it. From then on, the hub
//! knows when the running tasks will have used up the escrow, and at that moment tops it up by up to 30 s of their
//! time.
//!
//! For example, a CPU costs one credit per second, and a job starts two tasks of one CPU. It reserves 6 credits. After
//! 3 s these are used up, and the job reserves 60 more for the next 30 s. If the project had only 40 credits left, the
//! job would take a quarter of them, so that all of the project's jobs run out together. Once nothing is left to
//! reserve, the tasks are stopped and requeued.
//!
//! No payment exceeds the escrow, so no limit on credits is ever exceeded.
//!
//! The *meter* sums the CPU time of the job's attempts on which an agent has reported. The *headroom* is how much more
//! the escrow may receive before it reaches the project's balance or a limit on credits.

use crate::cluster::Deadline;
use crate::jobs::Job;
use crate::ledger::{Account, Price};
use crate::rules::base::decider::Decider;
use crate::rules::base::funding::check_accumulator_quota;
use crate::rules::base::payments::release_escrow;
use crate::scheduler::Meter;
use crate::world::World;
use forge_event::{CreditLimit, CreditReleased, CreditReserved, Credits, DurationMs, Expense, Failure, JobId};

/// An agent reports on a task within this time, so the task's deposit has to cover only this much run time.
pub const UNOBSERVED_TIME_MAX: DurationMs = DurationMs(3_000);
/// How much future run time a top-up of the escrow pays for: the usual amount, and the minimum when credits are scarce.
const ADVANCE_MS_MAX: u128 = 30_000;
const ADVANCE_MS_MIN: u128 = 1_000;
/// When credits are scarce, one top-up of a job's escrow takes the remaining credits divided by this number, so that
/// all of a project's jobs run out together. The top-up still pays for between `ADVANCE_MS_MIN` and `ADVANCE_MS_MAX` of
/// run time.
const HEADROOM_DIVISOR: u128 = 4;

/// A view of the credits that are reserved (the escrow) for an unfinished job whose tasks are billed by run time. All
/// amounts are in micro-credits.
pub(crate) struct Escrow<'w> {
    world: &'w World,
    job: &'w Job,
    price: Price,
    meter: Meter,
    /// The deposit that each task needs in order to start.
    per_task: u128,
    balance: u128,
}

impl<'w> Escrow<'w> {
    /// Returns a view of a job's escrow, or `None` unless the job is unfinished, is metered, and has a plan and a
    /// price.
    pub fn of(world: &'w World, id: JobId) -> Option<Escrow<'w>> {
        let job = world.jobs.unfinished(id)?;
        let times = job.tasks()?.times;
        let price = world.ledger.price_of(job)?;
        let meter = world.scheduler.attempts().meter(id);
        let work = world.scheduler.work(id);
        // The deposit is that of the next task: the first that was never assigned, or else the first requeued one.
        let first_untouched = work.and_then(|work| work.untouched().first());
        let next = first_untouched.or_else(|| work?.requeued().next()).unwrap_or(0);
        let limit = job.time_limit(next)?;
        // Reserve a short task's typical time, and for any other task the longest that it can run unobserved.
        let time = if times.are_short() { times.typical() } else { UNOBSERVED_TIME_MAX };
        let per_task = price.of_task(world.ledger.billed_cpus(job, next), time.min(limit)).0;
        Some(Escrow {
            world,
            job,
            price,
            meter,
            per_task,
            balance: world.ledger.balance(Account::JobEscrow(id)).unsigned_abs(),
        })
    }

    /// Returns the balance that the escrow needs for the running tasks plus `count` more.
    fn needed_for(&self, count: u64) -> u128 {
        // The escrow has to cover the metered time of the attempts on which agents have reported, and a deposit for
        // each of the others.
        let unobserved_count = self.job.in_flight_count.saturating_sub(self.meter.count.unsigned_abs());
        self.price.of_cpu_ms(self.meter.cpu_ms(self.meter.read_at))
            + self.per_task * u128::from(unobserved_count + count)
    }

    /// Returns the micro-credits that must be added to the escrow before `count` more tasks can start.
    pub fn shortfall(&self, count: u64) -> u128 {
        self.needed_for(count).saturating_sub(self.balance)
    }

    /// Returns the total credits that must be reserved for the job before one more task can start.
    pub fn total_with_one_more(&self) -> Credits {
        Credits(self.job.funding.map_or(0, |funding| funding.amount.0) + self.shortfall(1))
    }

    /// Returns how many more micro-credits the escrow can receive, and which limit sets that maximum.
    fn headroom(&self) -> (u128, CreditLimit) {
        let world = self.world;
        let id = self.job.project();
        let project = &world.tenants[id];
        let funded = self.job.funding.map_or(0, |funding| funding.amount.0);
        let available = world.spendable(id);
        let reserved = world.ledger.escrow(id);
        let job_max = self.job.submitted.limits.max_credits();
        let spent = Credits(self.job.charged);
        // Each entry is the room that one limit leaves. The limits are the project's balance, the job's `max_credits`,
        // the project's daily limit, and its quota of reserved credits.
        let limits = [
            Some((available.0, CreditLimit::Balance { available, reserved })),
            job_max.map(|max| (max.0.saturating_sub(funded), CreditLimit::Job { max, spent })),
            project.credits_left_today(world.at).map(|left| (left.0, CreditLimit::Today(left))),
            project.quota.credits.map(|max| (max.0.saturating_sub(reserved.0), CreditLimit::Quota { max, reserved })),
        ];
        limits.into_iter().flatten().min_by_key(|(room, _)| *room).expect("the balance is always a limit")
    }

    /// Returns how many more tasks can start, if the escrow is raised as far as possible.
    pub fn affordable_count(&self) -> u64 {
        let (headroom, _) = self.headroom();
        let count = (self.balance + headroom).saturating_sub(self.needed_for(0)).checked_div(self.per_task);
        // There is no count if tasks cost nothing, and then no limit either.
        count.and_then(|count| u64::try_from(count).ok()).unwrap_or(u64::MAX)
    }

    /// Returns the credits to add to the escrow for `count` more tasks, as far as the limits allow.
    ///
    /// The amount is rounded up, so that short tasks are paid from the surplus instead of each needing a top-up event.
    pub fn top_up(&self, count: u64) -> Credits {
        let wanted = self.shortfall(count).next_multiple_of(self.step().max(1));
        let (headroom, _) = self.headroom();
        Credits(wanted.min(headroom))
    }

    /// Returns the credits to add to the escrow for one more task.
    ///
    /// # Errors
    /// If the project's balance, or a limit on credits of the job or the project, does not allow that amount.
    pub fn top_up_for_one(&self) -> Result<Credits, Failure> {
        let (headroom, limit) = self.headroom();
        if self.shortfall(1) <= headroom {
            return Ok(self.top_up(1));
        }
        let project = self.job.project();
        let cost = Credits(self.per_task);
        Err(Failure::Credits { project, expense: Expense::Task, cost, limit })
    }

    /// Returns the unit to which top-ups of the escrow are rounded up: the larger of one task's deposit and the price
    /// of one CPU for `ADVANCE_MS_MIN`.
    fn step(&self) -> u128 {
        self.per_task.max(self.price.of_cpu_ms(ADVANCE_MS_MIN))
    }

    /// Returns what it costs for all running tasks to go on for `ms`.
    fn price_of_running(&self, ms: u128) -> u128 {
        self.price.of_cpu_ms(ms * u128::from(self.meter.running_cpus.unsigned_abs()))
    }

    /// Returns when the running tasks will have used up the escrow, or `None` if they cost nothing.
    ///
    /// `now` and the result are on the lease clock, which pauses during outages of the hub.
    pub fn runs_out_at(&self, now: Deadline) -> Option<Deadline> {
        let cpu_ms_left = self.price.cpu_ms_for(self.balance)?.saturating_sub(self.meter.cpu_ms(now));
        let ms_left = cpu_ms_left.checked_div(self.meter.running_cpus.unsigned_abs().into())?;
        Some(Deadline(now.0 + ms_left.min(u32::MAX.into()) as u64))
    }

    /// Returns the credits to add to the escrow so that it covers the `unpaid` micro-credits and the time that the
    /// running tasks have used so far. The amount is capped by the limits on credits.
    pub fn arrears(&self, unpaid: u128) -> Credits {
        let owed = unpaid + self.price.of_cpu_ms(self.meter.cpu_ms(self.world.cluster.deadline(self.world.at)));
        let (headroom, _) = self.headroom();
        Credits(owed.saturating_sub(self.balance).min(headroom))
    }

    /// Returns the credits to add to the escrow so that the running tasks can continue, as far as the limits allow.
    pub fn advance(&self) -> Credits {
        let headroom = self.headroom().0;
        let ahead = (headroom / HEADROOM_DIVISOR)
            .clamp(self.price_of_running(ADVANCE_MS_MIN), self.price_of_running(ADVANCE_MS_MAX));
        Credits((self.arrears(0).0 + ahead).min(headroom))
    }

    /// Returns the credits that a job which is starting no tasks can give back, or `None` unless it holds several times
    /// what it needs.
    pub fn surplus(&self) -> Option<Credits> {
        let margin = self.step() + self.price_of_running(ADVANCE_MS_MAX);
        let spare = self.balance.saturating_sub(self.needed_for(0));
        let is_idle = self.job.queued_count() == 0 || self.job.paused.is_some();
        if is_idle && spare > 4 * margin { Some(Credits(spare - margin)) } else { None }
    }
}

/// Returns the credits to reserve so that a job's next task can start.
///
/// # Errors
/// Why the task cannot be funded now.
pub fn reservation(world: &World, id: JobId) -> Result<Credits, Failure> {
    let job = &world.jobs[id];
    let escrow = Escrow::of(world, id).ok_or_else(|| Failure::NoPrice(job.submitted.kind.clone()))?;
    // Only the first reservation takes accumulator memory. Later ones are top-ups for the same stage.
    if job.funding.is_none() {
        check_accumulator_quota(world, job)?;
    }
    escrow.top_up_for_one()
}

/// Returns whether funding a job's next task would take the job's total above `max`.
pub fn would_exceed(world: &World, id: JobId, max: Credits) -> bool {
    Escrow::of(world, id).is_some_and(|escrow| escrow.shortfall(1) > 0 && escrow.total_with_one_more() > max)
}

/// Records credits that have been added to a job's escrow. The first such event funds the job's only stage.
pub fn funded(world: &mut World, e: &CreditReserved) {
    let job = &world.jobs[e.job];
    if job.funding.is_some() {
        // A top-up is caused by the job's latest event, and the first funding by the event that planned the stage.
        world.batch.record_cause(job.updated);
        world.jobs.adjust_funding(e.job, e.amount.0.cast_signed());
    } else {
        let (_, stage) = job.current_stage();
        world.batch.record_cause(stage.planned);
        world.jobs.fund_stage(e.job, e.amount, world.batch.index);
    }
}

/// Records reserved credits that a job has returned to its project. If the job is unfinished, those credits stop
/// counting towards its `max_credits`.
pub fn released(world: &mut World, e: &CreditReleased) {
    if world.jobs.unfinished(e.job).is_some() {
        world.jobs.adjust_funding(e.job, -e.amount.0.cast_signed());
    }
}

/// Returns a finished job's escrow to its project, once the job's last running task has been stopped and paid for.
pub fn release_if_finished(d: &mut Decider<'_>, job: JobId) {
    if d.world.jobs[job].ended.is_some() {
        release_escrow(d, job);
    }
}
