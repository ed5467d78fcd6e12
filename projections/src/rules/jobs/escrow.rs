//! The escrow of a job with tasks, whose cost is not known in advance.
//!
//! Invariant: the escrow covers the price of the time limit for every running task. So every result can be paid for, and
//! no limit on credits is ever exceeded.

use crate::jobs::{Failure, Job};
use crate::ledger::Account;
use crate::world::World;
use alloc::format;
use forge_event::*;

/// The escrow of one open, planned job with tasks. All amounts are in micro-credits.
pub(crate) struct Escrow<'w> {
    world: &'w World,
    job: &'w Job,
    /// The most that one attempt can cost.
    pub per_task: u128,
    balance: u128,
}

/// A limit on what a job can reserve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Limit {
    Job(Credits),
    Available,
    Daily,
    Quota(Credits),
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
    fn headroom(&self) -> (u128, Limit) {
        let (world, id) = (self.world, self.job.project());
        let (project, held) = (&world.tenants[id], self.job.hold.map_or(0, |hold| hold.amount.0));
        let others = [
            self.job.submitted.limits.max_credits().map(|max| (max.0.saturating_sub(held), Limit::Job(max))),
            project.credits_left_today(world.at).map(|left| (left.0, Limit::Daily)),
            project.quota.credits.map(|max| (max.0.saturating_sub(world.ledger.escrow(id).0), Limit::Quota(max))),
        ];
        let available = (world.ledger.available(id).0, Limit::Available);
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
        let (id, headroom) = (self.job.project(), Credits(headroom));
        let reserved = self.world.ledger.escrow(id);
        let why = match limit {
            Limit::Job(max) if self.job.charged == 0 => format!("limits.max_credits is {max}"),
            Limit::Job(max) => format!("limits.max_credits is {max} and {} are spent", Credits(self.job.charged)),
            Limit::Available => format!("project {id} has only {headroom} available ({reserved} reserved)"),
            Limit::Daily => format!("project {id} may spend only {headroom} more today (UTC)"),
            Limit::Quota(max) => format!("the project's quota is {max} and {reserved} are reserved"),
        };
        let each = Credits(self.per_task);
        let hint = if self.job.hold.is_none() { "; a shorter time limit reserves less" } else { "" };
        let detail = format!("each running task reserves {each} credits, the price of its time limit, but {why}{hint}");
        Err(Failure::new(Failure::QUOTA, detail))
    }

    /// Returns what the job can give back while its last tasks run: nothing until it holds twice what it needs.
    pub fn surplus(&self) -> Option<Credits> {
        let (kept, is_ending) = (self.needed_for(1), self.job.queued_count() == 0 && self.job.running_count() > 0);
        (is_ending && kept > 0 && self.balance >= 2 * kept).then(|| Credits(self.balance - kept))
    }
}
