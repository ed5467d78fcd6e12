//! The escrow of a job with tasks, whose cost is not known in advance.
//!
//! Invariant: the escrow covers the price of the time limit for every running task. So every result can be paid for, and
//! no limit on credits is ever exceeded.

use crate::jobs::Job;
use crate::ledger::Account;
use crate::world::World;
use forge_event::*;

/// The escrow of one open, planned job with tasks. All amounts are in micro-credits.
pub(crate) struct Escrow<'w> {
    world: &'w World,
    job: &'w Job,
    /// The most that one attempt can cost.
    pub per_task: u128,
    balance: u128,
}

impl<'w> Escrow<'w> {
    /// Returns `None` unless the job is open, and has tasks, a plan and a price.
    pub fn of(world: &'w World, id: JobId) -> Option<Escrow<'w>> {
        let job = world.jobs.open(id)?;
        let per_task = world.ledger.task_charge(job, job.tasks?.time_limit)?.0;
        Some(Escrow { world, job, per_task, balance: world.ledger.balance(Account::JobEscrow(id)).unsigned_abs() })
    }

    /// Returns what `count` tasks need on top of the running ones.
    fn needed_for(&self, count: u64) -> u128 {
        self.per_task * u128::from(self.job.running_count() + count)
    }

    /// Returns what has to be added before `count` more tasks can start.
    pub fn shortfall(&self, count: u64) -> u128 {
        self.needed_for(count).saturating_sub(self.balance)
    }

    /// Returns what the job's hold has to be before one more task can start.
    pub fn hold_for_one(&self) -> Credits {
        Credits(self.job.hold.map_or(0, |hold| hold.amount.0) + self.shortfall(1))
    }

    /// Returns what can still be added, and the limit that decides that.
    fn headroom(&self) -> (u128, CreditLimit) {
        let (world, id) = (self.world, self.job.project());
        let (project, held) = (&world.tenants[id], self.job.hold.map_or(0, |hold| hold.amount.0));
        let (available, reserved) = (world.ledger.available(id), world.ledger.escrow(id));
        let (own, spent) = (self.job.submitted.limits.max_credits(), Credits(self.job.charged));
        let others = [
            own.map(|max| (max.0.saturating_sub(held), CreditLimit::Job { max, spent })),
            project.credits_left_today(world.at).map(|left| (left.0, CreditLimit::Today(left))),
            project.quota.credits.map(|max| (max.0.saturating_sub(reserved.0), CreditLimit::Quota { max, reserved })),
        ];
        let available = (available.0, CreditLimit::Balance { available, reserved });
        others.into_iter().flatten().fold(available, |lowest, other| if other.0 < lowest.0 { other } else { lowest })
    }

    /// Returns how many more tasks can start, if the escrow is raised as far as possible.
    pub fn affordable_count(&self) -> u64 {
        let count = (self.balance + self.headroom().0).checked_div(self.per_task);
        count.and_then(|count| u64::try_from(count).ok()).unwrap_or(u64::MAX).saturating_sub(self.job.running_count())
    }

    /// Returns what to add for `count` more tasks, as far as the limits allow.
    ///
    /// It is rounded up to whole tasks. Tasks that cost a fraction of their limit then live on the surplus, instead of
    /// each needing an event to replace what it took.
    pub fn top_up(&self, count: u64) -> Credits {
        Credits(self.shortfall(count).next_multiple_of(self.per_task.max(1)).min(self.headroom().0))
    }

    /// Returns what to add for one more task.
    ///
    /// # Errors
    /// If a limit does not allow it.
    pub fn top_up_for_one(&self) -> Result<Credits, Failure> {
        let (headroom, limit) = self.headroom();
        if self.shortfall(1) <= headroom {
            return Ok(self.top_up(1));
        }
        let (project, cost) = (self.job.project(), Credits(self.per_task));
        Err(Failure::Credits { project, expense: Expense::Task, cost, limit })
    }

    /// Returns what the job can give back while its last tasks run: nothing until it holds twice what it needs.
    pub fn surplus(&self) -> Option<Credits> {
        let (kept, is_ending) = (self.needed_for(1), self.job.queued_count() == 0 && self.job.running_count() > 0);
        (is_ending && kept > 0 && self.balance >= 2 * kept).then(|| Credits(self.balance - kept))
    }
}
