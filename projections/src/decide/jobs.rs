//! Admission and the ends of jobs.

use super::Decider;
use crate::accounting::Account;
use crate::jobs::Failure;
use forge_event::*;

impl Decider<'_> {
    /// Ends the jobs whose result document came in this turn.
    pub(super) fn successes(&mut self) {
        for id in core::mem::take(&mut self.world.batch.reduced) {
            let job = self.world.job(id);
            let Some(result) = job.result.as_ref().filter(|_| job.ended.is_none()) else { continue };
            let (version, digest, bytes) = (result.version, result.digest, result.bytes);
            let confirmed =
                self.world.added.verification.jobs.get(&id).map_or(0, |spot_checks| spot_checks.confirmed_count);
            let (structural, evidence) = (job.shard_count.saturating_sub(confirmed), job.evidence);
            self.push(JobSucceeded { job: id, version, digest, bytes, structural, evidence });
            self.release(id);
        }
    }

    /// Ends the jobs whose cancellation was requested in this turn.
    pub(super) fn cancellations(&mut self) {
        while let Some((_, JobCancelRequested { job, reason })) = self.world.batch.cancels.first().cloned() {
            if self.world.job(job).ended.is_none() {
                self.push(JobCancelled { job, reason });
                self.release(job);
            }
            // Only now: the fold of `job.cancelled` looks for its cause here.
            self.world.batch.cancels.remove(0);
        }
    }

    /// Ends jobs whose effect failed, or whose deadline passed.
    pub(super) fn failures(&mut self) {
        while let Some(pending) = self.world.batch.pending_failures.first().cloned() {
            self.fail(pending.job, pending.failure);
            // Only now: the fold of `job.failed` looks for its cause here.
            self.world.batch.pending_failures.retain(|other| other.job != pending.job);
        }
        while let Some(((end, job), ())) = self.world.jobs.deadlines.first() {
            if *end > self.world.at {
                break;
            }
            let job = *job;
            let limit = self.world.job(job).submitted.limits.deadline_ms.unwrap_or(0);
            let failure = Failure {
                code: Failure::DEADLINE.into(),
                detail: alloc::format!("the job was not finished {limit} ms after its submission"),
            };
            self.fail(job, failure);
        }
    }

    pub(super) fn fail(&mut self, job: JobId, failure: Failure) {
        if self.world.job(job).ended.is_none() {
            self.push(JobFailed { job, code: failure.code, detail: failure.detail });
            self.release(job);
        }
    }

    /// Returns the credits that a job reserved and did not use.
    pub(super) fn release(&mut self, job: JobId) {
        let Some(hold) = self.world.job(job).hold else { return };
        // Results that were accepted in this turn must be paid from the escrow first.
        self.pay(Some(job));
        let left = self.world.accounting.balance(Account::JobEscrow(job));
        let amount = Credits(left.unsigned_abs());
        self.push(CreditReleased { job, of: hold.transfer, amount });
    }

    /// Holds credits for the stages that were planned in this turn, then for waiting ones that their project can pay for now.
    pub(super) fn admissions(&mut self) {
        for job in core::mem::take(&mut self.world.batch.planned) {
            if self.world.job(job).ended.is_none() {
                self.admit_or_fail(job);
            }
        }
        while let Some((project, ())) = self.world.jobs.payable.first() {
            let project = *project;
            if self.is_spent() {
                return;
            }
            let job = self.world.first_waiting(project).expect("a payable project has a waiting job");
            let cost = self.world.cost(job).expect("a payable project can pay for its first waiting job");
            self.admit(job, cost);
        }
    }

    fn admit_or_fail(&mut self, id: JobId) {
        match self.world.cost(id) {
            Ok(cost) => self.admit(id, cost),
            // The job fits as soon as other jobs free their memory.
            Err(failure) if failure.code == Failure::ACCUMULATOR_BUDGET_TAKEN => {}
            Err(failure) if self.world.job(id).submitted.allow_wait && failure.code != Failure::NO_PRICE => {}
            Err(failure) => self.fail(id, failure),
        }
    }

    fn admit(&mut self, job: JobId, cost: Credits) {
        let is_new = self.world.job(job).hold.is_none();
        self.push(CreditHeld { job, amount: cost });
        if is_new {
            self.push(JobAdmitted { job, max_cost: cost });
        }
    }
}
