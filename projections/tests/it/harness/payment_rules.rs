//! The two rules of payment, checked after every event of every test.

use forge_event::{Event, JobId, ProjectId};
use forge_projections::ledger::Account;
use forge_projections::{EventMetadata, World};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct PaymentRules {
    /// What each project has paid, and what providers have earned from its jobs, according to the ledger entries.
    projects: BTreeMap<ProjectId, (i128, i128)>,
    /// The highest price that each job has had.
    prices: BTreeMap<JobId, u128>,
}

impl PaymentRules {
    pub fn check(&mut self, event: &Event, meta: &EventMetadata, world: &World) {
        let project = match event {
            Event::CreditForfeited(e) => e.project,
            Event::CreditReturned(e) => e.project,
            _ if event.job().is_some_and(|id| !world.jobs.may_be_retired(id)) => {
                meta.project.expect("a job belongs to a project")
            }
            _ => return,
        };
        let (paid, earned) = self.projects.entry(project).or_default();
        for entry in &meta.entries {
            match entry.account {
                Account::ProjectAvailable(_) | Account::JobEscrow(_) => *paid -= entry.amount,
                Account::ProviderHeld(_) => *earned += entry.amount,
                _ => {}
            }
        }
        assert!(earned <= paid, "after {}, {project} has paid {paid} but providers have earned {earned}", event.name());
        if let Some(id) = event.job() {
            let job = &world.jobs[id];
            let price = self.prices.entry(id).or_default();
            *price = job.funding.map_or(0, |hold| hold.amount.0).max(*price);
            assert!(job.charged <= *price, "{id} was charged {}, but its price is {price}", job.charged);
        }
    }
}
