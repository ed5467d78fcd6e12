//! Fair shares of CPUs, computed from the machines' own records by another method than the hub's.

use super::fleet::Fleet;
use forge_event::{AgentId, JobId, ProjectId};
use std::collections::BTreeMap;

/// Differences below this many CPUs are rounding errors.
pub const EPSILON: f64 = 1e-6;

/// A project, and a person's name.
pub type Person = (ProjectId, &'static str);

/// What someone holds and wants, and their share, in CPUs.
#[derive(Clone, Copy, Default, Debug)]
pub struct Account {
    pub held: f64,
    wanted: f64,
    pub share: f64,
}

#[derive(Clone, Debug, Default)]
pub struct Shares {
    pub projects: BTreeMap<ProjectId, Account>,
    pub people: BTreeMap<Person, Account>,
}

impl Shares {
    /// Tasks that are being stopped count as wanted, but no longer as held.
    pub fn of(fleet: &Fleet, owners: &BTreeMap<JobId, Person>) -> Shares {
        let mut shares = Shares::default();
        let mut total = 0.0;
        for (lease, running) in &fleet.running {
            let cpus = f64::from(running.task.cpus);
            total += cpus;
            shares.change(owners[&lease.job], |account| account.wanted += cpus);
            if running.stopped_for.is_none() {
                shares.change(owners[&lease.job], |account| account.held += cpus);
            }
        }
        for (job, count) in fleet.waiting() {
            shares.change(owners[&job], |account| account.wanted += f64::from(fleet.tasks[&job].cpus) * count as f64);
        }
        let usable_on = |agent: &AgentId| {
            let sizes = fleet.waiting().map(|(job, _)| fleet.tasks[&job].cpus);
            sizes.map(|cpus| fleet.free_cpus(*agent) / cpus * cpus).max().unwrap_or(0)
        };
        total += f64::from(fleet.machines.keys().map(usable_on).sum::<u32>());

        let weight_of = |project: &ProjectId| f64::from(fleet.hub.world.tenants[*project].weight);
        fill(total, shares.projects.iter_mut().map(|(project, account)| (weight_of(project), account)).collect());
        for (project, account) in &shares.projects {
            let members = shares.people.iter_mut().filter(|((other, _), _)| other == project);
            fill(account.share, members.map(|(_, account)| (1.0, account)).collect());
        }
        shares
    }

    pub fn change(&mut self, person: Person, change: impl Fn(&mut Account)) {
        change(self.people.entry(person).or_default());
        change(self.projects.entry(person.0).or_default());
    }

    /// Returns whether the rules allow `cpus` to be taken from `victim` for `claimant`.
    pub fn may_take(&self, cpus: f64, victim: Person, claimant: Person) -> bool {
        let stays_at_share = |account: &Account| account.held - cpus >= account.share - EPSILON;
        let is_below = |account: &Account| account.held < account.share - EPSILON;
        let between_projects = || stays_at_share(&self.projects[&victim.0]) && is_below(&self.projects[&claimant.0]);
        is_below(&self.people[&claimant])
            && stays_at_share(&self.people[&victim])
            && (victim.0 == claimant.0 || between_projects())
    }
}

/// Finds the water level at which the accounts use up `total`, by bisection.
fn fill(total: f64, mut accounts: Vec<(f64, &mut Account)>) {
    let mut range = 0.0..total;
    for _ in 0..60 {
        let level = f64::midpoint(range.start, range.end);
        let used: f64 = accounts.iter().map(|(weight, account)| account.wanted.min(weight * level)).sum();
        range = if used < total { level..range.end } else { range.start..level };
    }
    for (weight, account) in &mut accounts {
        account.share = account.wanted.min(*weight * range.end);
    }
}
