//! Work that goes ahead of the queue while preemption is on. See [`preemption`](super::preemption) for the reasons.

use super::serve::{serve_below_share, serve_one};
use super::shares::{Amount, Backlog, Backlogs, Shares};
use crate::demand::Sharing;
use crate::rules::base::decider::Decider;
use crate::scheduler::{Person, Withheld};
use crate::world::World;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use forge_event::{AgentId, JobId, Resources};

/// Assigns the work that goes ahead of the queue while preemption is enabled. First, the resources of preempted tasks
/// go to the jobs for which they were freed. Then the users who are below their fair share are served.
///
/// `assign_checks` assigns the waiting spot checks of the given jobs.
pub fn serve(d: &mut Decider<'_>, assign_checks: impl FnOnce(&mut Decider<'_>, &BTreeSet<JobId>)) {
    for (agent, job) in Vec::from(d.world.scheduler.vacated()) {
        serve_one(d, job, agent);
    }
    // An agent on which tasks are being preempted gets no other work that reserves resources until the last of those
    // tasks has ended.
    let clearing = d.world.scheduler.preemptions().orders().map(|(_, order)| (order.agent, Withheld::Entirely));
    d.withheld.extend(clearing);

    let world = &*d.world;
    let claims = world.scheduler.claims();
    if !claims.is_contested() || !world.scheduler.fleet().any_ready() {
        return;
    }
    let backlogs = Backlogs::of(world, claims);
    if backlogs.lines.is_empty() && backlogs.checks.is_empty() {
        return;
    }
    let mut shares = Shares::of(world, &backlogs);
    let short_work = short_work(&backlogs, &shares);
    // Spot checks come after retries in the queue. If they were not assigned here, a task that was preempted to make
    // room for a spot check would get its resources back.
    let is_owed = |check: &&Backlog<'_>| shares.owed_count(check.person, check.demand.resources()) > 0;
    let jobs_owed_a_check = BTreeSet::from_iter(backlogs.checks.iter().filter(is_owed).map(|check| check.job));
    if !jobs_owed_a_check.is_empty() {
        assign_checks(d, &jobs_owed_a_check);
    }
    serve_below_share(d, &mut shares);
    for agent in agents_for_short_work(&d.world, short_work, &shares) {
        d.withheld.insert(agent, Withheld::Entirely);
    }
}

/// Returns the fair share of each user who has short shards waiting, which are the shards that are sent to agents
/// without reserving resources.
fn short_work(backlogs: &Backlogs<'_>, shares: &Shares) -> BTreeMap<Person, Amount> {
    let of_lines = backlogs.lines.iter().map(|(line, _)| (line.person, line.demand.sharing));
    let of_checks = backlogs.checks.iter().map(|check| (check.person, check.demand.sharing));
    let short = of_lines.chain(of_checks).filter(|(_, sharing)| *sharing == Sharing::Prefetched);
    short.map(|(person, _)| (person, shares.share_of(person))).collect()
}

/// Returns the agents to keep free for short shards: those on which the users in `unmet` are running such shards, up to
/// each user's fair share.
///
/// Short shards reserve nothing, so a long task could otherwise take their CPUs at any time, only to be preempted.
fn agents_for_short_work(world: &World, mut unmet: BTreeMap<Person, Amount>, shares: &Shares) -> Vec<AgentId> {
    let scheduler = &world.scheduler;
    let mut agents = Vec::new();
    if unmet.is_empty() {
        return agents;
    }
    for agent in world.agents.connected() {
        for (grant, each, count) in scheduler.in_use(agent).filter(|(grant, ..)| grant.reserved == Resources::NONE) {
            let amount = scheduler.queue().person_of(grant.job).and_then(|person| unmet.get_mut(&person));
            if let Some(amount) = amount.filter(|amount| **amount > 0) {
                *amount = amount.saturating_sub(shares.amount(each) * Amount::from(count));
                agents.push(agent);
            }
        }
    }
    agents
}
