//! Which agents may have a task's next attempt.
//!
//! A *verifier* is an agent that runs a task again to check another agent's outcome. A *report* is how an agent says
//! that its attempt has ended, and a *vote* is a report with a result. Votes that agree form a *vote group*. A *voter*
//! is an agent, or a provider whose agents count only once together. An *anchor* is an agent that the operator trusts.
//! A *critical* job needs every result to be confirmed.

use crate::demand::Demand;
use crate::jobs::{Independence, Job};
use crate::rules::base::candidates::{Objection, availability, candidates, crash_testers};
use crate::verification::{OutcomeKind, ReportedOutcome};
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::cell::LazyCell;
use core::cmp::Reverse;
use forge_event::{AgentId, JobId, ProviderId, ShardIndex, Timestamp, Verify};

/// An agent gets no new tasks of a job while it has this many unsettled reports for each of its CPUs.
const UNSETTLED_PER_CPU_MAX: usize = 2;
/// How often an agent is asked for a result that it fails to deliver.
const REQUESTS_MAX: u8 = 3;
/// The same if the task would fail without it. With their backoff, these take about five minutes.
const CRITICAL_REQUESTS_MAX: u8 = 16;
/// The best kind of verifier is chosen among this many agents.
const VERIFIERS_SEEN_MAX: usize = 64;

/// Agents whose agreement counts once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Voter {
    Provider(ProviderId),
    Agent(AgentId),
}

impl Voter {
    fn of(world: &World, job: &Job, id: AgentId) -> Voter {
        let agent = &world.agents[id];
        // An anchor votes for itself instead of for its provider, unless the client has asked for a quorum of
        // providers.
        let is_neutral = agent.anchor && !matches!(job.submitted.verify, Some(Verify::Quorum { .. }));
        if job.independence() == Independence::Provider && !is_neutral {
            Voter::Provider(agent.provider)
        } else {
            Voter::Agent(id)
        }
    }
}

/// Lets the agents of a job that has just been admitted confirm each other, if they all have one provider.
///
/// The providers are those of the connected agents and pools that could run the job or, if there are none yet, those
/// that its project allows. A critical job always needs different providers.
pub fn choose_independence(world: &mut World, id: JobId) {
    let job = &world.jobs[id];
    let demand = &*job.stages[0].demand;
    let mut providers = BTreeSet::from_iter(world.agents_for(demand).map(|agent| world.agents[agent].provider));
    providers.extend(world.pools_for(demand).map(|pool| pool.provider));
    if providers.is_empty() {
        providers.extend(world.scheduler.fleet().allowed_providers(job.project()));
    }
    if providers.len() == 1 && !job.is_critical() {
        world.jobs.update_verification(id, |verification| verification.independence = Independence::Machine);
    }
}

/// Returns whether a result is confirmed if these agents agree on it.
pub fn has_quorum(world: &World, job: &Job, mut agents: impl Iterator<Item = AgentId>) -> bool {
    let mut parties = BTreeSet::new();
    agents.any(|agent| {
        parties.insert(Voter::of(world, job, agent));
        parties.len() >= job.agreeing_min()
    })
}

/// Returns whether an agent's success in a verified job may never stand unchecked.
pub(super) fn must_be_confirmed(world: &World, job: &Job, agent: AgentId) -> bool {
    job.is_critical()
        || world.verification.trust()[agent].is_suspect()
        || world.scheduler.fleet().outvoted_in(job.project(), agent).is_some()
}

/// Returns the votes about a task, grouped by their result and with the largest groups first. Those of agents that
/// have been discredited since do not count.
pub fn vote_groups(world: &World, job: JobId, task: ShardIndex) -> Vec<Vec<&ReportedOutcome>> {
    // `is_suspect` means that the agent is quarantined or removed.
    let is_credible = |agent| !world.verification.trust()[agent].is_suspect() && !world.jobs[job].has_outvoted(agent);
    let reports = world.scheduler.history(job, task).reports.iter();
    let mut vote_groups: Vec<Vec<&ReportedOutcome>> = Vec::new();
    for vote in reports.filter(|report| report.is_vote() && is_credible(report.agent())) {
        match vote_groups.iter_mut().find(|group| group[0].kind == vote.kind) {
            Some(group) => group.push(vote),
            None => vote_groups.push(alloc::vec![vote]),
        }
    }
    vote_groups.sort_by_key(|group| Reverse(group.len()));
    vote_groups
}

fn includes(world: &World, job: JobId, group: &[&ReportedOutcome], voter: Voter) -> bool {
    group.iter().any(|vote| Voter::of(world, &world.jobs[job], vote.agent()) == voter)
}

/// Returns whether a voter's agreement would bring one of the leading results closer to being confirmed.
fn would_count(world: &World, job: JobId, vote_groups: &[Vec<&ReportedOutcome>], voter: Voter) -> bool {
    let mut leading = vote_groups.iter().take_while(|group| group.len() == vote_groups[0].len());
    vote_groups.is_empty() || leading.any(|group| !includes(world, job, group, voter))
}

/// Returns whether a new agent of this provider could have a task's next attempt.
pub fn welcomes(world: &World, job: JobId, task: ShardIndex, provider: ProviderId) -> bool {
    would_count(world, job, &vote_groups(world, job, task), Voter::Provider(provider))
}

/// Returns whether an agent has been asked often enough without voting.
pub(super) fn has_given_up(job: &Job, report: &ReportedOutcome) -> bool {
    let requests_max = if job.is_critical() { CRITICAL_REQUESTS_MAX } else { REQUESTS_MAX };
    !report.is_vote() && report.attempt_count >= requests_max
}

/// Returns a test of whether an agent that meets a task's demand could cast a vote that counts.
///
/// Any agent will do while the task has no votes.
fn can_verify(world: &World, job: JobId, task: ShardIndex) -> impl Fn(AgentId) -> bool {
    let reports = &world.scheduler.history(job, task).reports;
    let vote_groups = vote_groups(world, job, task);
    move |agent| {
        let has_had_its_say =
            reports.of(agent).is_some_and(|report| report.is_vote() || has_given_up(&world.jobs[job], report));
        let voter = Voter::of(world, &world.jobs[job], agent);
        vote_groups.is_empty() || !has_had_its_say && would_count(world, job, &vote_groups, voter)
    }
}

/// Returns the agents that could verify a task, now or once they reconnect. An absent one may come with the time at
/// which the task stops waiting for it.
pub fn available(world: &World, id: JobId, task: ShardIndex) -> impl Iterator<Item = (AgentId, Option<Timestamp>)> {
    let job = &world.jobs[id];
    let fleet = world.scheduler.fleet();
    let work = world.scheduler.work(id).expect("the job is unfinished and admitted");
    let demand = work.demand(job, task);
    let can_verify = can_verify(world, id, task);
    // If the task may have crashed an agent, it goes only to agents whose own crash would prove that.
    let may_crash_test = crash_testers(world, id, task);
    let present = world.agents.iter().filter_map(move |(agent, record)| {
        if job.task_verification().is_some() {
            return availability(world, id, agent);
        }
        // A failure is not worth a long wait, so an absent agent counts only while it still holds leases.
        let is_reconnecting = record.session.is_none() && fleet[agent].leases > 0;
        (record.accepts_work() || is_reconnecting).then_some((agent, None))
    });
    present.filter(move |&(agent, _)| {
        can_verify(agent)
            && fleet.meets(agent, &demand)
            && fleet[agent].stays_for(work.history(task).stay_min, world.elapsed())
            && may_crash_test(agent)
    })
}

pub(super) fn cpu_class(world: &World, agent: AgentId) -> &str {
    &world.agents[agent].capabilities.cpu_class
}

/// Returns the CPU classes to which a verified task is confined, because results may differ between classes. An empty
/// list means that any class will do.
///
/// The task stays in the class of its leading success or, until it has one, in the classes with enough agents to
/// confirm a result. A class without a verifier is left out, so that a rare class cannot avoid a check.
fn required_classes<'w>(world: &'w World, (id, task): (JobId, ShardIndex), demand: &Demand) -> Vec<&'w str> {
    let job = &world.jobs[id];
    let fleet = world.scheduler.fleet();
    let known = BTreeSet::from_iter(fleet.classes().map(|class| class.cpu_class.as_str()));
    if known.len() < 2 {
        return Vec::new();
    }
    let mut classes = Vec::new();
    if let Some(success) = vote_groups(world, id, task).iter().map(|group| group[0]).find(|vote| vote.is_success()) {
        classes.push(cpu_class(world, success.agent()));
    } else {
        for class in known {
            let alike = world.agents.connected().filter(|agent| cpu_class(world, *agent) == class);
            let able = alike.filter(|agent| world.agents[*agent].accepts_work() && fleet.meets(*agent, demand));
            if has_quorum(world, job, able) {
                classes.push(class);
            }
        }
    }
    let reports = &world.scheduler.history(id, task).reports;
    // An agent that has been asked repeatedly without delivering must not keep the task confined to its class.
    let is_able = |agent| reports.of(agent).is_none_or(|report| report.attempt_count < REQUESTS_MAX);
    classes.retain(|class| {
        available(world, id, task).any(|(agent, _)| cpu_class(world, agent) == *class && is_able(agent))
    });
    classes
}

/// How much an agent's failure would say about a task, best first. Broken agents are always free, so they would
/// otherwise confirm each other's failures.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Health {
    #[default]
    Working,
    /// The agent is running its first tasks of the job, or has nothing to do.
    Untested,
    Unknown,
    Contradicted,
}

impl Health {
    /// Rates an agent by its track record in a job.
    fn of(world: &World, job: JobId, agent: AgentId) -> Health {
        let records = world.scheduler.track_records();
        let grants = world.scheduler.leases().of(agent);
        match records.get(job, agent) {
            // With a margin of 0, no allowance is made for chance. Excluding an agent takes more evidence than this.
            Some(_) if records.stands_out(job, agent, 0) => Health::Contradicted,
            Some(record) if record.success_count > 0 && record.failures_in_row < 2 => Health::Working,
            None if grants.is_empty() || grants.iter().any(|grant| grant.job == job) => Health::Untested,
            _ => Health::Unknown,
        }
    }
}

/// Orders the verifiers of a task, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Rank {
    has_tried: bool,
    has_voter_tried: bool,
    health: Health,
}

impl Rank {
    /// Ranks an agent as the verifier of a task. Lower is better, and the default rank is the best.
    fn of(world: &World, (id, task): (JobId, ShardIndex), agent: AgentId) -> Rank {
        let history = world.scheduler.history(id, task);
        let reports = &history.reports;
        let voter_of = |agent| Voter::of(world, &world.jobs[id], agent);
        // An agent's health matters only if there is a failure to check.
        let health = match Health::of(world, id, agent) {
            _ if reports.iter().all(ReportedOutcome::is_success) => Health::Working,
            // Nothing is lost if another attempt ends without a result, so the task need not wait for a busy agent.
            Health::Untested if reports.iter().all(|report| report.kind == OutcomeKind::NoResult) => Health::Working,
            health => health,
        };
        Rank {
            has_tried: reports.of(agent).is_some()
                || history.failed_attempts.failed_by.contains(&agent)
                || history.failed_attempts.stallers().any(|staller| staller == agent),
            has_voter_tried: reports.iter().any(|report| voter_of(report.agent()) == voter_of(agent)),
            health,
        }
    }
}

/// Returns a function that finds the objection, if any, to giving a task to an agent that meets its demand.
pub fn objections(
    world: &World,
    (id, task): (JobId, ShardIndex),
    demand: &Demand,
) -> impl Fn(AgentId) -> Option<Objection> {
    let history = world.scheduler.history(id, task);
    let is_verified = world.jobs[id].task_verification().is_some();
    let classes = if is_verified { required_classes(world, (id, task), demand) } else { Vec::new() };
    let has_class = move |agent| classes.is_empty() || classes.contains(&cpu_class(world, agent));
    let can_verify = can_verify(world, id, task);
    // Finding the best rank takes a search of the agents, so it is done only if it is needed. Lower is better.
    let best_rank = LazyCell::new({
        let has_class = has_class.clone();
        move || {
            let verifiers = available(world, id, task).map(|(agent, _)| agent);
            let usable = verifiers.filter(|agent| world.agents[*agent].accepts_work() && has_class(*agent));
            usable.take(VERIFIERS_SEEN_MAX).map(|agent| Rank::of(world, (id, task), agent)).min()
        }
    });
    let is_outranked = move |agent| {
        let rank = Rank::of(world, (id, task), agent);
        rank != Rank::default() && best_rank.is_some_and(|best| best < rank)
    };
    // An agent with too many reports that await a verdict gets no new tasks, unless the job is unverified and has no
    // other agent.
    let is_at_limit = move |agent| {
        let limit = UNSETTLED_PER_CPU_MAX * world.scheduler.fleet()[agent].capacity.cpus as usize;
        world.scheduler.track_records().unsettled(id, agent).len() >= limit
            && (is_verified || candidates(world, id, task).any(|other| other != agent))
    };
    move |agent| {
        // Ranks matter only after a task's first attempt. The limit on unsettled reports applies only to tasks without
        // reports, so an agent at the limit can still check the tasks of others.
        if !can_verify(agent) {
            Some(Objection::NotIndependent)
        } else if !has_class(agent) {
            Some(Objection::OtherCpuClass)
        } else if history.last_attempt > 0 && is_outranked(agent) {
            Some(Objection::Failures)
        } else if history.reports.iter().next().is_none() && is_at_limit(agent) {
            Some(Objection::Unsettled)
        } else {
            None
        }
    }
}
