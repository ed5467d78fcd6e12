//! Work that waits for credits.

use super::{Explainer, Reason, Remedy, Why, message};
use crate::jobs::Job;
use crate::ledger::Account;
use crate::rules::{Escrow, reservation, stage_cost};
use alloc::format;
use forge_event::{Credits, JobId};

impl Explainer<'_> {
    /// Explains a job that is waiting because the credits for its next stage or task have not been reserved yet.
    pub(super) fn why_unpaid(&self, id: JobId, job: &Job) -> Why {
        let since = job.stages.last().map(|stage| stage.planned);
        let first_unfunded = self.jobs.first_unfunded(job.project());
        // `reservation` returns the credits that the job needs next, or why it cannot have them. A project funds its
        // jobs in order, so even an affordable job may have to wait.
        match reservation(self, id) {
            Err(failure) => {
                let verb = if job.funding.is_some() { "continue" } else { "be admitted" };
                let headline = match job.running_count() {
                    0 => format!("The job cannot {verb} yet: {}", message::of_job(id, &failure)),
                    count => format!(
                        "The job cannot run more than {count} of its tasks at once: {}",
                        message::of_job(id, &failure)
                    ),
                };
                let mut why = Why::new(Reason::WaitingForCredits, since, headline);
                let project = job.project();
                let has_next_stage = job.has_next_stage();
                let missing = self.missing_credits(id, job);
                why.suggestions.extend(missing.map(|amount| Remedy::AddCredits {
                    project: self.0.tenants[project].name.clone(),
                    amount,
                    has_next_stage,
                }));
                why.suggestions.extend(self.higher_limit(id, job));
                why
            }
            Ok(_) if first_unfunded != Some(id) => {
                let first_unfunded = first_unfunded.map_or("another job".into(), |job| format!("job {job}"));
                Why::new(
                    Reason::WaitingForCredits,
                    since,
                    format!("Waiting for credits behind {first_unfunded} of the same project, which is funded first"),
                )
            }
            Ok(cost) => {
                Why::new(Reason::NextInLine, since, format!("{cost} credits are about to be reserved for the job"))
            }
        }
    }

    /// Suggests the `max_credits` that a job needs in order to start one more task.
    fn higher_limit(&self, id: JobId, job: &Job) -> Option<Remedy> {
        let needed = Escrow::of(self, id)?.total_with_one_more();
        if needed > job.submitted.limits.max_credits()? { Some(Remedy::RaiseMaxCredits(id, needed)) } else { None }
    }

    /// Returns how many credits the project lacks for the job's next task or stage, if any.
    fn missing_credits(&self, id: JobId, job: &Job) -> Option<Credits> {
        // A job of tasks pays from an escrow, which has to cover one more task. Any other job pays for a whole stage.
        let cost = match Escrow::of(self, id) {
            Some(escrow) => Credits(escrow.shortfall(1)),
            None => stage_cost(self, id)?,
        };
        if cost <= self.spendable(job.project()) {
            return None;
        }
        let balance = self.ledger.balance(Account::ProjectAvailable(job.project()));
        // The cost minus the balance, which is negative if the project is overdrawn.
        Some(Credits(cost.0.saturating_add_signed(-balance)))
    }
}
