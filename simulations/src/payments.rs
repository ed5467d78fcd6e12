//! What jobs have paid and what providers have earned, computed from events without the ledger.

use forge_event::{CreditAccrued, Event, EventIndex, JobId, PricesChanged, ProjectId, Purpose, TransferId};
use std::collections::BTreeMap;

/// What jobs have paid and providers have earned so far, in micro-credits.
#[derive(Default)]
pub(crate) struct Payments {
    /// The price tables, oldest first.
    pub tables: Vec<PricesChanged>,
    projects: BTreeMap<JobId, ProjectId>,
    /// The payments for results, by transfer. The `count` of each excludes voided results.
    accruals: BTreeMap<TransferId, CreditAccrued>,
    pub paid_by_job: BTreeMap<JobId, i128>,
    pub paid_by_project: BTreeMap<ProjectId, i128>,
    /// What providers have earned from each project's jobs.
    pub earned: BTreeMap<ProjectId, i128>,
}

impl Payments {
    pub fn apply(&mut self, index: EventIndex, event: &Event) {
        match event {
            Event::PricesChanged(e) => self.tables.push(e.clone()),
            Event::JobSubmitted(e) => drop(self.projects.insert(JobId::from_event(index), e.project)),
            Event::CreditAccrued(e) => {
                self.book(e, 1);
                self.accruals.insert(TransferId::from_event(index), e.clone());
            }
            Event::CreditVoided(e) => {
                let Some(mut accrual) = self.accruals.remove(&e.of) else { return };
                self.book(&accrual, -1);
                accrual.count = accrual.count.saturating_sub(e.results.iter().map(|paid| paid.shards.count()).sum());
                self.book(&accrual, 1);
                self.accruals.insert(e.of, accrual);
            }
            Event::CreditRefunded(e) => self.pay(e.job, -(e.amount.0 as i128)),
            Event::CreditShared(e) => self.earn(self.projects[&e.job], -(e.amount.0 as i128)),
            Event::CreditForfeited(e) => self.earn(e.project, -(e.amount.0 as i128)),
            Event::CreditReturned(e) => {
                self.earn(e.project, -(e.amount.0 as i128));
                *self.paid_by_project.entry(e.project).or_default() -= (e.amount.0 + e.hub_share.0) as i128;
            }
            _ => {}
        }
    }

    /// Books an accrual, or reverses it if `sign` is -1.
    fn book(&mut self, e: &CreditAccrued, sign: i128) {
        let charge = e.rate.of(e.count.into());
        let payout = self.tables[e.prices as usize - 1].payout.of(charge);
        self.earn(self.projects[&e.job], sign * payout as i128);
        self.pay(
            e.job,
            if matches!(e.purpose, Purpose::Result | Purpose::Stopped) { sign * charge as i128 } else { 0 },
        );
    }

    fn pay(&mut self, job: JobId, amount: i128) {
        *self.paid_by_job.entry(job).or_default() += amount;
        *self.paid_by_project.entry(self.projects[&job]).or_default() += amount;
    }

    fn earn(&mut self, project: ProjectId, amount: i128) {
        *self.earned.entry(project).or_default() += amount;
    }
}
