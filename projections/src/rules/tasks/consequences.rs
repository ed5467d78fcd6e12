//! What becomes of an agent whose outcome another agent has contradicted.
//!
//! The [judge](crate::judge) decides on the consequence, and this module carries it out.
//!
//! A failure is evidence about one job, because the agent may only lack a library that this job needs. An agent that is
//! contradicted too often is *excluded* from the job for a while, unless the job cannot do without it.
//!
//! An agent that is *outvoted* loses the job's leases, and the rows that it has computed or confirmed run again. If
//! agents of its own class have outvoted it with a success, that is evidence about the whole project, and the agent is
//! also *restricted* to verified work there.
//!
//! An agent is *contradicted* if a task that it failed has succeeded elsewhere, or if one that it left without a result
//! has got a result elsewhere. It is outvoted if it succeeded, but enough independent agents agree on another result. A
//! *row* is a task's final outcome, and to *recall* a row is to drop it and run the task again. `record_cause` names a
//! cause of the current event, for explanations.

use super::{recall, verdicts, verifiers};
use crate::jobs::{Dispute, DisputedResult, ExcludedAgent};
use crate::judge::{OutcomeKind, Penalty, TrackRecord};
use crate::rules::base::agents::{is_predecessor, restart_absence};
use crate::rules::base::candidates::candidates_for;
use crate::rules::base::decider::Decider;
use crate::world::World;
use alloc::borrow::Cow;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::{AgentExcluded, AgentId, AgentJoined, AgentReadmitted, DurationMs, JobId, LeaseId, TaskSettled};

/// Once a task has its final result, records which other agents that result contradicts: those whose attempt ended
/// without a result and, if the task has succeeded, those on which it failed.
///
/// `agreeing` lists the agents that produced the final result.
pub fn count_contradictions(world: &mut World, lease: LeaseId, agreeing: &[AgentId], has_succeeded: bool) {
    let reports = world.scheduler.history(lease.job, lease.shard).reports.clone();
    for report in reports.iter().filter(|report| !agreeing.contains(&report.agent())) {
        if report.kind == OutcomeKind::NoResult || report.is_failure() && has_succeeded {
            let records = world.scheduler.track_records_mut();
            records.update(lease.job, report.agent(), |record| record.contradict(report, agreeing));
            world.scheduler.note_contradicted(report.ended.clone());
        }
    }
}

/// Returns the connected agents, other than `agent`, that are eligible for a job's next task.
fn peers(world: &World, job: JobId, agent: AgentId) -> impl Iterator<Item = AgentId> {
    // The job's next task stands for all of its tasks. If none is waiting, the demand of the whole job is used.
    let next_task = world.scheduler.work(job).and_then(|work| work.next_shard());
    let demand = match (world.scheduler.work(job), next_task) {
        (Some(work), Some(task)) => work.demand(&world.jobs[job], task),
        _ => Cow::Borrowed(&*world.jobs[job].stages[0].demand),
    };
    candidates_for(world, demand).filter(move |other| *other != agent)
}

/// Returns whether a job has enough other agents to run and verify its next task without `agent`.
fn is_dispensable(world: &World, id: JobId, agent: AgentId) -> bool {
    let job = &world.jobs[id];
    let mut peers = peers(world, id, agent);
    if job.task_verification().is_some() { verifiers::has_quorum(world, job, peers) } else { peers.next().is_some() }
}

/// Returns for how long an agent should get no more of a job's tasks, or `None` if it should not be excluded.
///
/// One of the agent's attempts has failed, but the task did better on another agent. `lost` is how long that attempt
/// took.
fn exclusion_time(world: &World, job: JobId, agent: AgentId, lost: DurationMs) -> Option<DurationMs> {
    // A job that has ended later in the same batch has no records any more.
    world.scheduler.track_records().get(job, agent)?;
    // A job keeps its excluded agents in its demand, which is what its tasks require of an agent.
    let excluded = &world.jobs[job].stages[0].demand.excluded;
    let has_peers = |count: usize| peers(world, job, agent).nth(count - 1).is_some();
    let time = world.scheduler.track_records().exclusion((job, agent), lost, excluded.len(), has_peers)?;
    (!excluded.contains(&agent) && is_dispensable(world, job, agent)).then_some(time)
}

/// Excludes agents from a job for a while if, as of this event batch, too many of the tasks that failed on them have
/// done better on other agents.
pub fn exclude_outliers(d: &mut Decider<'_>) {
    let contradicted = d.world.scheduler.contradicted().to_vec();
    for ended in contradicted {
        let LeaseId { job, shard: task, attempt } = ended.lease;
        let agent = ended.agent;
        d.working_on(job);
        let lost = ended.start.map_or(DurationMs(0), |start| ended.ended_at.since(start.at));
        if !d.is_full()
            && let Some(time) = exclusion_time(&d.world, job, agent, lost)
        {
            let until = d.world.at.after(time);
            d.emit(AgentExcluded { job, agent, until, task, attempt });
            // Ask for a batch at the end of the exclusion, so that the agent is readmitted on time.
            d.wake_at(until);
        }
    }
}

/// Lets agents that were excluded from a job have its tasks again, once the exclusion has expired or the job cannot
/// continue without them.
pub fn readmit_due(d: &mut Decider<'_>) {
    // This is a bounded sample of the agents that are excluded or await a verdict.
    for (job, agent) in verdicts::watched(d) {
        d.working_on(job);
        let record = d.world.scheduler.track_records().get(job, agent);
        let Some(until) = record.and_then(|record| record.excluded_until) else { continue };
        // An exclusion ends early if the job can no longer run or verify its tasks without this agent.
        let is_needed = d.world.agents[agent].accepts_work() && !is_dispensable(&d.world, job, agent);
        if until <= d.world.elapsed() || is_needed {
            d.emit(AgentReadmitted { job, agent });
        } else {
            d.wake_at(d.world.clocks().date_of(until));
        }
    }
}

/// Keeps a job's tasks away from an agent for a while.
pub fn excluded(world: &mut World, e: &AgentExcluded) {
    world.batch.record_cause(world.jobs[e.job].updated);
    let host = world.agents[e.agent].capabilities.host.clone();
    // The job and the agent each keep a short list of exclusions, which is only shown to users.
    world.jobs.list_excluded(e.job, ExcludedAgent { agent: e.agent, host, task: e.task, attempt: e.attempt });
    let date = world.at;
    world.scheduler.track_records_mut().list_excluding_job(e.agent, e.job, date);

    // The event has a date, whereas the track record uses elapsed time, which never goes backwards.
    let until = world.clocks().elapsed_at(e.until);
    world.scheduler.track_records_mut().update(e.job, e.agent, |record| {
        record.exclusion_count += 1;
        record.excluded_until = Some(until);
    });

    // This is what keeps the scheduler from choosing the agent.
    world.jobs.set_excluded(e.job, e.agent, true);
    world.scheduler.refresh_queue(e.job, &world.jobs[e.job]);
}

/// Ends an agent's exclusion from a job. The record of the agent's earlier failures in that job is kept.
pub fn readmitted(world: &mut World, e: &AgentReadmitted) {
    world.batch.record_cause(world.jobs[e.job].updated);
    world.scheduler.track_records_mut().update(e.job, e.agent, |record| record.excluded_until = None);
    // The exclusion is part of the job's demand, by which the queue is indexed, so the queue has to be refreshed.
    world.jobs.set_excluded(e.job, e.agent, false);
    world.scheduler.refresh_queue(e.job, &world.jobs[e.job]);
}

/// Records the outcome of comparing several agents' results for a task of a verified job, and penalises the agents
/// whose results were outvoted.
pub(super) fn of_comparison(world: &mut World, e: &TaskSettled) {
    let poll = verifiers::poll(world, e.job, e.task);
    let reports = &world.scheduler.history(e.job, e.task).reports;
    let successes = || poll.votes().filter(|vote| vote.has_succeeded);
    let has_mixed_classes = BTreeSet::from_iter(successes().map(|vote| vote.class)).len() > 1;
    // An agent can tell whether it is running a spot check or a task's first attempt, and could be honest only in spot
    // checks. So only a confirmed first attempt counts in its favour.
    let confirmed = reports
        .tested_agent()
        .filter(|agent| e.is_confirmed && e.agreeing.contains(agent) && successes().any(|vote| vote.agent == *agent));
    let is_undecided = poll.is_split() && e.agreeing.is_empty();
    let outnumbered = Vec::from_iter(successes().map(|vote| (vote.agent, poll.is_outnumbered(vote))));
    let mut results = Vec::new();
    let mut penalties = Vec::new();
    for vote in poll.votes().filter(|_| is_undecided || !e.outvoted.is_empty()) {
        let penalty = e.outvoted.contains(&vote.agent).then(|| poll.penalty(vote, &e.agreeing));
        penalties.extend(penalty.map(|penalty| (vote.agent, penalty)));
        results.push(DisputedResult {
            agent: vote.agent,
            host: world.agents[vote.agent].capabilities.host.clone(),
            cpu_class: vote.class.cpu.into(),
            attempt: reports.of(vote.agent).expect("a vote is a report").ended.lease.attempt,
            product: vote.product,
            is_outvoted: penalty.is_some(),
            is_blameless: penalty == Some(Penalty::Blameless),
        });
    }

    if has_mixed_classes {
        world.jobs.update_verification(e.job, |verification| verification.has_mixed_classes = true);
    }
    if let Some(agent) = confirmed {
        world.scheduler.track_records_mut().update(e.job, agent, TrackRecord::count_agreement);
    }
    if !results.is_empty() {
        world.jobs.add_dispute(e.job, Dispute { task: e.task, results });
    }
    if is_undecided {
        record_undecided(world, e.job, &outnumbered);
    }
    for (agent, penalty) in penalties {
        penalise(world, e.job, agent, penalty);
    }
}

/// Records that agents have produced different results for a task, and that no result has enough votes to be accepted.
///
/// `successes` lists each agent on which the task succeeded, and whether another result had more votes than that
/// agent's.
fn record_undecided(world: &mut World, job: JobId, successes: &[(AgentId, bool)]) {
    world.jobs.update_verification(job, |verification| verification.counts.disputed += 1);
    // The program's results vary from run to run, so the job's earlier majorities were chance, and prove nothing
    // against the agents that they outvoted.
    world.scheduler.fleet_mut().clear_outvoted_by(job);
    for &(agent, is_outnumbered) in successes {
        let records = world.scheduler.track_records_mut();
        let is_in_doubt = records.update(job, agent, |record| record.count_dispute(is_outnumbered));
        // A job with `critical` verification has already had every result checked, so nothing has to be recalled.
        if is_in_doubt && !world.jobs[job].is_critical() {
            recall::recall_rows(world, agent, job);
        }
    }
}

/// Takes an outvoted agent out of its job, and applies the rest of its penalty.
fn penalise(world: &mut World, job: JobId, agent: AgentId, penalty: Penalty) {
    world.jobs.set_excluded(job, agent, true);
    world.scheduler.refresh_queue(job, &world.jobs[job]);
    world.scheduler.withdraw_leases(agent, &BTreeSet::from([job]), world.batch.index);
    recall::recall_rows(world, agent, job);
    if penalty != Penalty::Blameless {
        world.jobs.count_wrong_results(job, 1);
    }
    if penalty == Penalty::WithinProject {
        restrict(world, job, agent);
    }
}

/// Recalls an agent's earlier results of a job's program, and restricts it to verified work in the job's project.
///
/// The agent is not restricted if the job has a disputed task, or if most agents would then be restricted.
fn restrict(world: &mut World, id: JobId, agent: AgentId) {
    let job = &world.jobs[id];
    let project = job.project();
    if let Some(program) = job.program() {
        world.verification.mark_results(project, agent, program, world.batch.index);
    }
    let fleet = world.scheduler.fleet();
    let is_erratic = job.task_verification().is_some_and(|verification| verification.counts.disputed > 0);
    let restricted =
        fleet.outvoted_of(project).filter(|other| *other != agent && world.agents[*other].session.is_some());
    let restricted_count = restricted.count() + 1;
    // Count the unrestricted agents only as far as needed to know that they are as many as the restricted ones.
    let remaining = peers(world, id, agent).filter(|other| fleet.outvoted_in(project, *other).is_none());
    let remaining_count = remaining.take(restricted_count).count();
    if !is_erratic && remaining_count == restricted_count {
        world.scheduler.fleet_mut().set_outvoted(project, agent, id);
        restart_absence(world, agent);
    }
}

/// Passes the restrictions of an agent that has left on to a new agent on the same machine.
///
/// An ephemeral agent gets a new ID whenever it starts, but its machine is as faulty as before. Several machines may
/// share a host name, so each restriction passes on only once.
pub fn inherit_restrictions(world: &mut World, e: &AgentJoined) {
    let unclaimed = world.scheduler.fleet().all_outvotes().filter(|(_, _, outvoted)| !outvoted.is_inherited);
    let predecessor = unclaimed.map(|(_, agent, _)| agent).find(|id| is_predecessor(world, *id, e));
    if let Some(predecessor) = predecessor {
        world.scheduler.fleet_mut().pass_on_outvotes(predecessor, e.agent);
        restart_absence(world, predecessor);
    }
}
