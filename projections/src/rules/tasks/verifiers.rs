//! Which agents may have a task's next attempt.
//!
//! A *verifier* is an agent that runs a task again to check another agent's outcome. A *report* is how an agent says
//! that its attempt has ended, and a *vote* is a report with a result. A task's votes form its *poll*. A *voter*
//! is an agent, or a provider whose agents count only once together. An *anchor* is an agent that the operator trusts.
//! A *critical* job needs every result to be confirmed.

use crate::demand::Demand;
use crate::jobs::{Independence, Job};
use crate::judge::{self, Class, Health, OutcomeKind, Poll, REQUESTS_MAX, ReportedOutcome, Vote, Voter};
use crate::rules::base::candidates::{Objection, availability, candidates, crash_testers};
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::cell::LazyCell;
use forge_event::{AgentId, Gpus, JobId, ProviderId, ShardIndex, Timestamp, Verify};

/// Maximum number of agents that are compared to find the most suitable one for checking a task's result.
const VERIFIERS_SEEN_MAX: usize = 64;

/// Returns on whose behalf an agent's result counts when a job's results are compared: its provider's, so that all of
/// that provider's agents count once together, or its own.
fn voter_of(world: &World, job: &Job, id: AgentId) -> Voter {
    let agent = &world.agents[id];
    // An anchor votes for itself instead of for its provider, unless the client has asked for a quorum of providers.
    let is_neutral = agent.anchor && !matches!(job.submitted.verify, Some(Verify::Quorum { .. }));
    if job.independence() == Independence::Provider && !is_neutral {
        Voter::Provider(agent.provider)
    } else {
        Voter::Agent(id)
    }
}

/// Returns the hardware class within which a job's results are expected to be identical: the CPU class and, if the job
/// uses a GPU, the GPU model.
fn class_with<'w>(job: &Job, cpu: &'w str, gpus: Option<&'w str>) -> Class<'w> {
    let gpus = gpus.filter(|_| job.uses_gpu()).map(Gpus::of);
    Class { cpu, gpu_model: gpus.map(|gpus| gpus.model) }
}

fn class_of<'w>(world: &'w World, job: &Job, agent: AgentId) -> Class<'w> {
    let capabilities = &world.agents[agent].capabilities;
    class_with(job, &capabilities.cpu_class, capabilities.gpu.as_deref())
}

/// For a verified job that has just been admitted, allows agents of the same provider to confirm each other's results
/// if only one provider can run the job.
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
pub fn has_quorum(world: &World, job: &Job, agents: impl Iterator<Item = AgentId>) -> bool {
    judge::has_quorum(agents.map(|agent| voter_of(world, job, agent)), job.agreeing_min())
}

/// Returns whether every success of an agent in a verified job needs another agent's confirmation. That is so if the
/// job is critical, or if the agent is quarantined, removed, or has been outvoted in the project.
pub(super) fn must_be_confirmed(world: &World, job: &Job, agent: AgentId) -> bool {
    job.is_critical()
        || world.verification.trust()[agent].is_suspect()
        || world.scheduler.fleet().outvoted_in(job.project(), agent).is_some()
}

/// Returns the results that agents have reported for a task, as votes. It leaves out agents that have since been
/// quarantined, removed, or outvoted in the job.
pub(crate) fn poll(world: &World, id: JobId, task: ShardIndex) -> Poll<'_> {
    let job = &world.jobs[id];
    let reports = &world.scheduler.history(id, task).reports;
    let votes = reports.iter().filter_map(|report| {
        let OutcomeKind::Vote { has_succeeded, product } = report.kind else { return None };
        let agent = report.agent();
        // `is_suspect` means that the agent is quarantined or removed.
        if world.verification.trust()[agent].is_suspect() || job.has_outvoted(agent) {
            return None;
        }
        Some(Vote {
            agent,
            voter: voter_of(world, job, agent),
            class: class_of(world, job, agent),
            has_succeeded,
            product,
            has_timed_out: !has_succeeded && Some(report.ran) >= job.time_limit(task),
            needs_confirmation: must_be_confirmed(world, job, agent),
        })
    });
    let abstention_count = reports.iter().filter(|report| !report.is_vote()).count();
    Poll::new(votes, job.agreeing_min(), abstention_count)
}

/// Returns whether the result of a new agent of `provider` would count as a vote on a task, so that the agent could
/// have the task's next attempt.
pub fn welcomes(world: &World, job: JobId, task: ShardIndex, provider: ProviderId) -> bool {
    poll(world, job, task).would_count(Voter::Provider(provider))
}

/// Returns a test of whether an agent's result for a task would count as a further independent vote. The test assumes
/// that the agent meets the task's requirements.
///
/// Any agent will do while the task has no votes.
fn can_verify(world: &World, id: JobId, task: ShardIndex) -> impl Fn(AgentId) -> bool {
    let job = &world.jobs[id];
    let reports = &world.scheduler.history(id, task).reports;
    let poll = poll(world, id, task);
    move |agent| {
        let has_had_its_say =
            reports.of(agent).is_some_and(|report| report.is_vote() || report.has_given_up(job.is_critical()));
        poll.is_empty() || !has_had_its_say && poll.would_count(voter_of(world, job, agent))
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

/// Returns the hardware classes (CPU class and GPU model) on which a verified task has to run, because results may
/// differ between classes. An empty list means that any class will do.
///
/// The task stays in the class on which it first succeeded or, until it has succeeded, in the classes with enough
/// agents to confirm a result. A class with no agent left to check the task is omitted, so that a rare class cannot
/// avoid a check.
fn required_classes<'w>(world: &'w World, (id, task): (JobId, ShardIndex), demand: &Demand) -> Vec<Class<'w>> {
    let job = &world.jobs[id];
    let fleet = world.scheduler.fleet();
    let known =
        BTreeSet::from_iter(fleet.classes().map(|class| class_with(job, &class.cpu_class, class.gpu.as_deref())));
    if known.len() < 2 {
        return Vec::new();
    }
    let mut classes = Vec::new();
    if let Some(success) = poll(world, id, task).votes().find(|vote| vote.has_succeeded) {
        classes.push(success.class);
    } else {
        for class in known {
            let alike = world.agents.connected().filter(|agent| class_of(world, job, *agent) == class);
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
        available(world, id, task).any(|(agent, _)| class_of(world, job, agent) == *class && is_able(agent))
    });
    classes
}

/// How suitable an agent is for running a task again to check its outcome. Lower is better.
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
        let voter_of = |agent| voter_of(world, &world.jobs[id], agent);
        let grants = world.scheduler.leases().of(agent);
        let is_elsewhere = !grants.is_empty() && grants.iter().all(|grant| grant.job != id);
        // An agent's health matters only if there is a failure to check.
        let health = match world.scheduler.track_records().health(id, agent, is_elsewhere) {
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

/// Returns a function that says why an agent that meets a task's requirements should still not get the task, or returns
/// `None` if it may. For example, the agent may not be independent of those that have already run the task.
///
/// If a reason is temporary, `wake_at` is called with the time at which it may end.
pub fn objections(
    world: &World,
    (id, task): (JobId, ShardIndex),
    demand: &Demand,
    wake_at: impl Fn(Timestamp),
) -> impl Fn(AgentId) -> Option<Objection> {
    let history = world.scheduler.history(id, task);
    let is_verified = world.jobs[id].task_verification().is_some();
    let classes = if is_verified { required_classes(world, (id, task), demand) } else { Vec::new() };
    let has_class = move |agent| classes.is_empty() || classes.contains(&class_of(world, &world.jobs[id], agent));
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
    move |agent| {
        // Ranks matter only after a task's first attempt. The limit on unsettled reports applies only to tasks without
        // reports, so an agent at the limit can still check the tasks of others.
        if !can_verify(agent) {
            Some(Objection::NotIndependent)
        } else if !has_class(agent) {
            Some(Objection::OtherClass)
        } else if history.last_attempt > 0 && is_outranked(agent) {
            Some(Objection::Failures)
        } else if history.reports.iter().next().is_none() {
            objection_to_backlog(world, (id, task), agent, &wake_at)
        } else {
            None
        }
    }
}

/// Returns why an agent should get no new task of a job while too many of its outcomes in that job are waiting to be
/// checked, or `None` if it may have the task.
fn objection_to_backlog(
    world: &World,
    (id, task): (JobId, ShardIndex),
    agent: AgentId,
    wake_at: impl Fn(Timestamp),
) -> Option<Objection> {
    let records = world.scheduler.track_records();
    if !records.is_backlogged(id, agent, world.scheduler.fleet()[agent].capacity.cpus) {
        return None;
    }
    // A verified job cannot deliver any result before its checks are done, so it does not run ahead of them.
    if world.jobs[id].task_verification().is_some() {
        return Some(Objection::Unsettled);
    }
    candidates(world, id, task).find(|other| *other != agent)?;
    let Some(until) = records.end_of_delay(id, agent) else { return Some(Objection::Unsettled) };
    if until <= world.at {
        return None;
    }
    wake_at(until);
    Some(Objection::Failing { agent, until, is_compared: false })
}
