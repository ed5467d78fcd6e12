//! Which machines may have a task's next attempt.

use crate::demand::Demand;
use crate::jobs::{Independence, Job};
use crate::rules::base::candidates::{Objection, availability, candidates, crash_testers};
use crate::verification::{Claim, Claimed};
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::cell::LazyCell;
use core::cmp::Reverse;
use forge_event::{AgentId, JobId, ProviderId, ShardIndex, Timestamp, Verify};

/// A machine gets no new tasks of a job while it has this many unsettled claims for each of its CPUs.
const UNSETTLED_PER_CPU_MAX: usize = 2;
/// How often a machine is asked for a second opinion that it fails to give.
const REQUESTS_MAX: u8 = 3;
/// The same if the task would fail without it. With their backoff, these take about five minutes.
const CRITICAL_REQUESTS_MAX: u8 = 16;
/// The best kind of witness is chosen among this many machines.
const WITNESSES_SEEN_MAX: usize = 64;

/// Machines whose agreement counts once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Party {
    Provider(ProviderId),
    Machine(AgentId),
}

impl Party {
    fn of(world: &World, job: &Job, id: AgentId) -> Party {
        let agent = &world.agents[id];
        let is_neutral = agent.anchor && !matches!(job.submitted.verify, Some(Verify::Quorum { .. }));
        if job.independence() == Independence::Provider && !is_neutral {
            Party::Provider(agent.provider)
        } else {
            Party::Machine(id)
        }
    }
}

/// Lets the machines of a job that has just been admitted confirm each other, if they all have one provider.
pub fn choose_independence(world: &mut World, id: JobId) {
    let job = &world.jobs[id];
    let demand = &*job.stages[0].demand;
    let mut providers = BTreeSet::from_iter(world.agents_for(demand).map(|agent| world.agents[agent].provider));
    providers.extend(world.pools_for(demand).map(|pool| pool.provider));
    if providers.is_empty() {
        providers.extend(world.scheduler.workers().allowed_providers(job.project()));
    }
    if providers.len() == 1 && !job.is_critical() {
        world.jobs.update_verification(id, |verification| verification.independence = Independence::Machine);
    }
}

/// Returns whether a result is confirmed if these machines agree on it.
pub fn are_enough(world: &World, job: &Job, mut agents: impl Iterator<Item = AgentId>) -> bool {
    let mut parties = BTreeSet::new();
    agents.any(|agent| {
        parties.insert(Party::of(world, job, agent));
        parties.len() >= job.agreeing_min()
    })
}

/// Returns whether a machine's success in a verified job may never stand unchecked.
pub(super) fn must_be_confirmed(world: &World, job: &Job, agent: AgentId) -> bool {
    job.is_critical()
        || world.verification.trust()[agent].is_suspect()
        || world.scheduler.workers().outvoted_in(job.project(), agent).is_some()
}

/// Returns the votes about a task, grouped by their result and with the largest groups first. Those of machines that
/// have been discredited since do not count.
pub fn camps(world: &World, job: JobId, task: ShardIndex) -> Vec<Vec<&Claim>> {
    let is_credible = |agent| !world.verification.trust()[agent].is_suspect() && !world.jobs[job].has_outvoted(agent);
    let claims = world.scheduler.history(job, task).claims.iter();
    let mut camps: Vec<Vec<&Claim>> = Vec::new();
    for vote in claims.filter(|claim| claim.is_vote() && is_credible(claim.agent())) {
        match camps.iter_mut().find(|camp| camp[0].claimed == vote.claimed) {
            Some(camp) => camp.push(vote),
            None => camps.push(alloc::vec![vote]),
        }
    }
    camps.sort_by_key(|camp| Reverse(camp.len()));
    camps
}

fn includes(world: &World, job: JobId, camp: &[&Claim], party: Party) -> bool {
    camp.iter().any(|vote| Party::of(world, &world.jobs[job], vote.agent()) == party)
}

/// Returns whether a party's agreement would bring one of the leading results closer to being confirmed.
fn would_count(world: &World, job: JobId, camps: &[Vec<&Claim>], party: Party) -> bool {
    let mut leading = camps.iter().take_while(|camp| camp.len() == camps[0].len());
    camps.is_empty() || leading.any(|camp| !includes(world, job, camp, party))
}

/// Returns whether a new machine of this provider could have a task's next attempt.
pub fn welcomes(world: &World, job: JobId, task: ShardIndex, provider: ProviderId) -> bool {
    would_count(world, job, &camps(world, job, task), Party::Provider(provider))
}

/// Returns whether a machine has been asked often enough without voting.
pub(super) fn has_given_up(job: &Job, claim: &Claim) -> bool {
    let requests_max = if job.is_critical() { CRITICAL_REQUESTS_MAX } else { REQUESTS_MAX };
    !claim.is_vote() && claim.attempt_count >= requests_max
}

/// Returns a test of whether a machine that meets a task's demand could give an opinion that counts.
fn is_witness(world: &World, job: JobId, task: ShardIndex) -> impl Fn(AgentId) -> bool {
    let claims = &world.scheduler.history(job, task).claims;
    let camps = camps(world, job, task);
    move |agent| {
        let has_had_its_say =
            claims.of(agent).is_some_and(|claim| claim.is_vote() || has_given_up(&world.jobs[job], claim));
        let party = Party::of(world, &world.jobs[job], agent);
        camps.is_empty() || !has_had_its_say && would_count(world, job, &camps, party)
    }
}

/// Returns the witnesses that a task can wait for. An absent one may come with the time at which that wait ends.
pub fn of(world: &World, id: JobId, task: ShardIndex) -> impl Iterator<Item = (AgentId, Option<Timestamp>)> {
    let job = &world.jobs[id];
    let workers = world.scheduler.workers();
    let work = world.scheduler.work(id).expect("the job is unfinished and admitted");
    let demand = work.demand(job, task);
    let is_witness = is_witness(world, id, task);
    let may_crash_test = crash_testers(world, id, task);
    let present = world.agents.iter().filter_map(move |(agent, record)| {
        if job.task_verification().is_some() {
            return availability(world, id, agent);
        }
        // A failure is not worth a long wait, so it waits only for a machine whose leases do.
        let is_reconnecting = record.session.is_none() && workers[agent].leases > 0;
        (record.accepts_work() || is_reconnecting).then_some((agent, None))
    });
    present.filter(move |&(agent, _)| {
        is_witness(agent)
            && workers.meets(agent, &demand)
            && workers[agent].stays_for(work.history(task).stay_min, world.elapsed())
            && may_crash_test(agent)
    })
}

pub(super) fn cpu_class(world: &World, agent: AgentId) -> &str {
    &world.agents[agent].capabilities.cpu_class
}

/// Returns the CPU classes to which a verified task is confined: that of its first success or, until then, those in
/// which one could be confirmed. If they have no witness, it returns none, so a rare class cannot avoid a check.
fn required_classes<'w>(world: &'w World, (id, task): (JobId, ShardIndex), demand: &Demand) -> Vec<&'w str> {
    let job = &world.jobs[id];
    let workers = world.scheduler.workers();
    let known = BTreeSet::from_iter(workers.classes().map(|class| class.cpu_class.as_str()));
    if known.len() < 2 {
        return Vec::new();
    }
    let mut classes = Vec::new();
    if let Some(success) = camps(world, id, task).iter().map(|camp| camp[0]).find(|vote| vote.is_success()) {
        classes.push(cpu_class(world, success.agent()));
    } else {
        for class in known {
            let alike = world.agents.connected().filter(|agent| cpu_class(world, *agent) == class);
            let able = alike.filter(|agent| world.agents[*agent].accepts_work() && workers.meets(*agent, demand));
            if are_enough(world, job, able) {
                classes.push(class);
            }
        }
    }
    let claims = &world.scheduler.history(id, task).claims;
    let is_able = |agent| claims.of(agent).is_none_or(|claim| claim.attempt_count < REQUESTS_MAX);
    classes.retain(|class| of(world, id, task).any(|(agent, _)| cpu_class(world, agent) == *class && is_able(agent)));
    classes
}

/// How much a machine's failure would say about a task, best first. Broken machines are always free, so they would
/// otherwise confirm each other's failures.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Health {
    #[default]
    Working,
    /// The machine is running its first tasks of the job, or has nothing to do.
    Untested,
    Unknown,
    Contradicted,
}

impl Health {
    fn of(world: &World, job: JobId, agent: AgentId) -> Health {
        let records = world.scheduler.track_records();
        let grants = world.scheduler.leases().of(agent);
        match records.get(job, agent) {
            Some(_) if records.stands_out(job, agent, 0) => Health::Contradicted,
            Some(record) if record.success_count > 0 && record.failures_in_row < 2 => Health::Working,
            None if grants.is_empty() || grants.iter().any(|grant| grant.job == job) => Health::Untested,
            _ => Health::Unknown,
        }
    }
}

/// Orders the witnesses of a task, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Rank {
    has_tried: bool,
    has_party_tried: bool,
    health: Health,
}

impl Rank {
    fn of(world: &World, (id, task): (JobId, ShardIndex), agent: AgentId) -> Rank {
        let history = world.scheduler.history(id, task);
        let claims = &history.claims;
        let party_of = |agent| Party::of(world, &world.jobs[id], agent);
        let health = match Health::of(world, id, agent) {
            _ if claims.iter().all(Claim::is_success) => Health::Working,
            // Nothing is lost if another attempt ends without a result, so the task need not wait for a busy machine.
            Health::Untested if claims.iter().all(|claim| claim.claimed == Claimed::NoResult) => Health::Working,
            health => health,
        };
        Rank {
            has_tried: claims.of(agent).is_some()
                || history.setbacks.failed_by.contains(&agent)
                || history.setbacks.stallers().any(|staller| staller == agent),
            has_party_tried: claims.iter().any(|claim| party_of(claim.agent()) == party_of(agent)),
            health,
        }
    }
}

/// Returns a function that finds the objection, if any, to giving a task to a machine that meets its demand.
pub fn objections(
    world: &World,
    (id, task): (JobId, ShardIndex),
    demand: &Demand,
) -> impl Fn(AgentId) -> Option<Objection> {
    let history = world.scheduler.history(id, task);
    let is_verified = world.jobs[id].task_verification().is_some();
    let classes = if is_verified { required_classes(world, (id, task), demand) } else { Vec::new() };
    let has_class = move |agent| classes.is_empty() || classes.contains(&cpu_class(world, agent));
    let is_witness = is_witness(world, id, task);
    let best_rank = LazyCell::new({
        let has_class = has_class.clone();
        move || {
            let witnesses = of(world, id, task).map(|(agent, _)| agent);
            let usable = witnesses.filter(|agent| world.agents[*agent].accepts_work() && has_class(*agent));
            usable.take(WITNESSES_SEEN_MAX).map(|agent| Rank::of(world, (id, task), agent)).min()
        }
    });
    let is_outranked = move |agent| {
        let rank = Rank::of(world, (id, task), agent);
        rank != Rank::default() && best_rank.is_some_and(|best| best < rank)
    };
    let is_at_limit = move |agent| {
        let limit = UNSETTLED_PER_CPU_MAX * world.scheduler.workers()[agent].capacity.cpus as usize;
        world.scheduler.track_records().unsettled(id, agent).len() >= limit
            && (is_verified || candidates(world, id, task).any(|other| other != agent))
    };
    move |agent| {
        if !is_witness(agent) {
            Some(Objection::NotIndependent)
        } else if !has_class(agent) {
            Some(Objection::OtherCpuClass)
        } else if history.last_attempt > 0 && is_outranked(agent) {
            Some(Objection::Failures)
        } else if history.claims.iter().next().is_none() && is_at_limit(agent) {
            Some(Objection::Unsettled)
        } else {
            None
        }
    }
}
