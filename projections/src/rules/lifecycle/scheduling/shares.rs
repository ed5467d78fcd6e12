//! How much of the cluster each project and each person holds now, and what their fair share is.
//!
//! The queue is fair over time: it serves whoever has used the least. That is no help while one person's tasks hold
//! every CPU for weeks. Preemption needs a measure of the present instead, which this module computes.
//!
//! An *amount* measures resources of different kinds in one number, as in dominant resource fairness (Ghodsi et al.,
//! 2011): it is the largest fraction of the fleet's CPUs, memory, disk space or GPUs that a shard takes. A party
//! *holds* the amounts of its running shards, and *wants* those of its running and waiting ones.
//!
//! What is in use, or is free for waiting work, is divided among the projects by their weights. Nobody's share exceeds
//! what they want, and the rest is divided among the others (max-min fairness). A project's share is divided among its
//! people in the same way, with equal weights.
//!
//! # Example
//!
//! A fleet has 12 CPUs, and Ada holds all of them. Bob, in the same project, wants 100. Cem, in another project of the
//! same weight, wants 2. Cem's project has a share of 2, and the other project gets the remaining 10, so Ada and Bob
//! have 5 each.
//!
//! # Cost
//!
//! Shares are computed for each decision, from the running totals in [`Claims`]. That takes time in proportion to the
//! number of people and of their distinct demands, however many jobs they have.

use crate::demand::Demand;
use crate::rules::base::candidates::candidates_for;
use crate::rules::base::jobs::startable_shards;
use crate::scheduler::{Claims, Line, Person, ShardCounts, WaitingShards};
use crate::verification::SpotCheck;
use crate::world::World;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use forge_event::{AgentId, Elapsed, JobId, ProjectId, Resources, UserId};

/// A quantity of resources of any kind. [`WHOLE`] is all that the fleet has of one kind.
pub type Amount = u128;

const WHOLE: Amount = 1 << 80;

/// How much of the cluster a project or a person holds and wants, and what their fair share is.
#[derive(Clone, Copy, Default, Debug)]
struct Account {
    held: Amount,
    /// The amount that has been assigned or promised since `held` was counted. Preemption cannot take this amount.
    granted: Amount,
    /// What the running and the waiting shards take together.
    wanted: Amount,
    share: Amount,
}

/// The holdings and the fair shares of everyone with unfinished jobs.
#[derive(Clone, Debug)]
pub struct Shares {
    /// The resources of all connected agents.
    capacity: Resources,
    projects: BTreeMap<ProjectId, Account>,
    people: BTreeMap<Person, Account>,
}

/// The waiting shards of one job that could start if agents had free capacity.
pub struct Backlog<'w> {
    pub job: JobId,
    pub person: Person,
    /// What the next shard needs. The others are assumed to need the same.
    pub demand: Cow<'w, Demand>,
    pub count: u64,
    pub waiting_since: Elapsed,
    /// If the job has no shard left to start, and waits for a spot check instead, the oldest such check.
    pub check: Option<&'w SpotCheck>,
}

/// All work that waits for a connected agent that could run it.
pub struct Backlogs<'w> {
    pub claims: &'w Claims,
    /// The lines of waiting jobs, each with the number of its shards that could start.
    pub lines: Vec<(&'w Line, u64)>,
    /// The jobs that have no shard left to start, and wait for a spot check.
    pub checks: Vec<Backlog<'w>>,
}

impl<'w> Backlogs<'w> {
    pub fn of(world: &'w World, claims: &'w Claims) -> Backlogs<'w> {
        let mut is_runnable: BTreeMap<&Demand, bool> = BTreeMap::new();
        let mut lines = Vec::new();
        for (line, counts) in claims.lines() {
            let count = count_within_quota(world, line, counts);
            let has_agent = || candidates_for(world, Cow::Borrowed(&*line.demand)).next().is_some();
            if count > 0 && *is_runnable.entry(&line.demand).or_insert_with(has_agent) {
                lines.push((line, count));
            }
        }
        let checks = world.verification.spot_checks().jobs().filter_map(|job| backlog_of_checks(world, job)).collect();
        Backlogs { claims, lines, checks }
    }

    /// Returns the backlog of one job, if it has one.
    pub fn of_job(&self, world: &'w World, job: JobId) -> Option<Backlog<'w>> {
        let Some(WaitingShards { line, counts, since }) = self.claims.waiting(job) else {
            return backlog_of_checks(world, job);
        };
        let count = count_within_quota(world, line, *counts);
        let demand = Cow::Borrowed(&*line.demand);
        let backlog = Backlog { job, person: line.person, demand, count, waiting_since: *since, check: None };
        if count > 0 { Some(backlog) } else { None }
    }
}

/// Returns how many waiting shards the project's quota of running shards lets start. Retries count towards it already.
fn count_within_quota(world: &World, line: &Line, ShardCounts { retries, untouched }: ShardCounts) -> u64 {
    let (project, _) = line.person;
    retries + untouched.min(startable_shards(world, project))
}

/// Returns a job's oldest spot check that no agent is working on, as a backlog of one shard, if the job has no shard
/// left to start.
///
/// A job does not end before its checks, and those need an agent other than the one that has computed the result. If
/// they were not owed a share too, a job could compute everything and then wait for as long as others' tasks run.
fn backlog_of_checks(world: &World, id: JobId) -> Option<Backlog<'_>> {
    let work = world.scheduler.work(id).filter(|work| !work.is_paused && work.next_shard().is_none())?;
    let checks = world.verification.spot_checks().of_job(id);
    let waiting = checks.filter_map(|(shard, check)| Some((check.ready_at?, shard, check)));
    let (waiting_since, shard, check) = waiting.min_by_key(|(ready_at, ..)| *ready_at)?;
    let demand = work.demand(&world.jobs[id], shard);
    let person = world.scheduler.queue().person_of(id)?;
    Some(Backlog { job: id, person, demand, count: 1, waiting_since, check: Some(check) })
}

impl Shares {
    /// Computes the shares. A task that is being preempted no longer counts as held by its owner.
    pub fn of(world: &World, backlogs: &Backlogs<'_>) -> Shares {
        let scheduler = &world.scheduler;
        let capacity = backlogs.claims.capacity();
        let mut shares = Shares { capacity, projects: BTreeMap::new(), people: BTreeMap::new() };
        let mut total = shares.usable_free_amount(world, backlogs);
        for (owner, size, count) in backlogs.claims.running() {
            let amount = shares.amount(size) * Amount::from(count);
            total += amount;
            if let Some(person) = owner {
                shares.change(person, |account| account.held += amount);
                shares.add_wanted(person, amount);
            }
        }
        for (lease, order) in scheduler.preemptions().orders() {
            let grant = scheduler.leases().find(order.agent, lease).expect("an order ends with its lease");
            if let Some(person) = scheduler.queue().person_of(lease.job)
                && world.agents[order.agent].session.is_some()
            {
                shares.subtract_held(person, shares.amount(grant.reserved));
            }
        }
        for &(line, count) in &backlogs.lines {
            shares.add_wanted(line.person, shares.amount(line.demand.resources()).saturating_mul(count.into()));
        }
        for check in &backlogs.checks {
            shares.add_wanted(check.person, shares.amount(check.demand.resources()));
        }

        let weight_of = |project: &ProjectId| Amount::from(world.tenants[*project].weight);
        divide(total, shares.projects.iter_mut().map(|(project, account)| (weight_of(project), account)).collect());
        for (&project, account) in &shares.projects {
            let members = shares.people.range_mut((project, UserId(0))..=(project, UserId(u64::MAX)));
            divide(account.share, members.map(|(_, account)| (1, account)).collect());
        }
        shares
    }

    /// Returns how much of the connected agents' free capacity the waiting shards in `backlogs` could use right now.
    fn usable_free_amount(&self, world: &World, backlogs: &Backlogs<'_>) -> Amount {
        let fleet = world.scheduler.fleet();
        let mut usable: BTreeMap<AgentId, Amount> = BTreeMap::new();
        // Spot checks are left out, because one waits only if nothing is free on the agents that may carry it out.
        for demand in BTreeSet::from_iter(backlogs.lines.iter().map(|(line, _)| &*line.demand)) {
            for agent in fleet.with_free_resources_for(demand) {
                let amount = self.amount(demand.resources()) * Amount::from(fleet[agent].idle_count_for(demand));
                let largest = usable.entry(agent).or_default();
                *largest = amount.max(*largest);
            }
        }
        usable.values().sum()
    }

    /// Returns the largest fraction of any of the fleet's resources that one shard of this size takes.
    pub fn amount(&self, size: Resources) -> Amount {
        let fraction = |part: u64, all: u64| WHOLE.checked_div(all.into()).unwrap_or(0) * Amount::from(part.min(all));
        let all = self.capacity;
        fraction(size.cpus.into(), all.cpus.into())
            .max(fraction(size.memory_bytes, all.memory_bytes))
            .max(fraction(size.disk_bytes, all.disk_bytes))
            .max(fraction(size.gpu_permille.into(), all.gpu_permille.into()))
    }

    /// Returns how many shards of this size it takes to bring a person up to their share.
    pub fn owed_count(&self, person: Person, size: Resources) -> u64 {
        let Account { held, granted, share, .. } = self.of_person(person);
        share.saturating_sub(held + granted).div_ceil(self.amount(size).max(1)).try_into().unwrap_or(u64::MAX)
    }

    /// Returns a person's fair share.
    pub fn share_of(&self, person: Person) -> Amount {
        self.of_person(person).share
    }

    /// Returns how far a person is above their share, or 0.
    pub fn excess(&self, person: Person) -> Amount {
        let Account { held, share, .. } = self.of_person(person);
        held.saturating_sub(share)
    }

    /// Returns the largest amount of resources that preemption may take from `victim` for `claimant`, without pushing
    /// anyone below their fair share.
    ///
    /// If the two are in different projects, the claimant's project has to be below its share, and the victim's project
    /// must not fall below its own share.
    pub fn takeable(&self, victim: Person, claimant: Person) -> Amount {
        let [from, to] =
            [victim, claimant].map(|(project, _)| self.projects.get(&project).copied().unwrap_or_default());
        if victim.0 == claimant.0 {
            self.excess(victim)
        } else if to.held + to.granted < to.share {
            self.excess(victim).min(from.held.saturating_sub(from.share))
        } else {
            0
        }
    }

    /// Records that a person has just been assigned or promised an amount of resources. Fair shares are not recomputed.
    pub fn grant(&mut self, person: Person, amount: Amount) {
        self.change(person, |account| account.granted += amount);
    }

    /// Records that a person is about to lose an amount of the resources that they hold. Fair shares are not
    /// recomputed.
    pub fn subtract_held(&mut self, person: Person, amount: Amount) {
        self.change(person, |account| account.held = account.held.saturating_sub(amount));
    }

    fn add_wanted(&mut self, person: Person, amount: Amount) {
        self.change(person, |account| account.wanted = account.wanted.saturating_add(amount));
    }

    /// Makes the same change to the accounts of a person and of their project.
    fn change(&mut self, person @ (project, _): Person, change: impl Fn(&mut Account)) {
        change(self.people.entry(person).or_default());
        change(self.projects.entry(project).or_default());
    }

    fn of_person(&self, person: Person) -> Account {
        self.people.get(&person).copied().unwrap_or_default()
    }
}

/// Divides `total` among accounts in proportion to their weights, and gives none more than it wants.
fn divide(total: Amount, mut accounts: Vec<(Amount, &mut Account)>) {
    // The accounts that want the least for their weight go first, so that what they leave is divided among the rest.
    accounts.sort_by_key(|(weight, account)| account.wanted / weight);
    let mut remaining = total;
    let mut remaining_weight: Amount = accounts.iter().map(|(weight, _)| weight).sum();
    for (weight, account) in accounts {
        account.share = account.wanted.min(remaining * weight / remaining_weight);
        // The remainder shrinks only for an account that gets all it wants. The other accounts all divide the same
        // remainder, so that no share is rounded up.
        if account.share == account.wanted {
            remaining -= account.share;
            remaining_weight -= weight;
        }
    }
}
