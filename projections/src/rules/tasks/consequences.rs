//! What becomes of an agent whose outcome another agent has contradicted.
//!
//! A failure is evidence about one job, because the agent may only lack a library that this job needs. An agent is
//! *excluded* from a job once it has over twice as many contradictions per success as its peers, and more than two
//! beyond that. The exclusion lasts at least 30 s, and doubles each time. It never leaves the job with fewer than half
//! of its agents, because a program that fails at random contradicts every agent.
//!
//! A wrong success is evidence about the whole project. An agent that is *outvoted* loses the job's leases, and the
//! rows that it has computed or confirmed run again. It is also *restricted* to verified work in that project, unless
//! the difference may be due to its class of CPU or to an erratic program.
//!
//! An agent is *contradicted* if a task that it failed has succeeded elsewhere, or if one that it left without a result
//! has got a result elsewhere. It is outvoted if it succeeded, but enough independent agents agree on another result. A
//! *row* is a task's final outcome, and to *recall* a row is to drop it and run the task again. `record_cause` names a
//! cause of the current event, for explanations.

use super::verifiers::cpu_class;
use super::{recall, verdicts, verifiers};
use crate::jobs::{Dispute, DisputedResult, ExcludedAgent};
use crate::rules::base::candidates::candidates_for;
use crate::rules::base::decider::Decider;
use crate::verification::{LastCheck, OutcomeKind, ReportedOutcome};
use crate::world::World;
use alloc::borrow::Cow;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::{AgentExcluded, AgentId, AgentReadmitted, DurationMs, JobId, LeaseId, TaskSettled};

/// An agent is excluded only if it stands out by more than this many contradictions, which chance can explain.
const CHANCE_MARGIN: u64 = 2;
/// An agent is first excluded for this long, or for `LOST_TIME_FACTOR` times as long as its failure took.
const EXCLUSION_MS_MIN: u64 = 30_000;
const LOST_TIME_FACTOR: u64 = 4;
/// Each further time doubles that, up to this many times.
const DOUBLINGS_MAX: u32 = 7;
/// Maximum number of agents that a job excludes at a time.
const EXCLUDED_MAX: usize = 1024;

/// Counts the reports that a task's row contradicts. The `agreeing` agents have had its result.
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

/// Returns the connected agents, other than `agent`, that get a job's tasks.
fn peers(world: &World, job: JobId, agent: AgentId) -> impl Iterator<Item = AgentId> {
    // The job's next task stands for all of its tasks. If none is waiting, the demand of the whole job is used.
    let next_task = world.scheduler.work(job).and_then(|work| work.next_shard());
    let demand = match (world.scheduler.work(job), next_task) {
        (Some(work), Some(task)) => work.demand(&world.jobs[job], task),
        _ => Cow::Borrowed(&*world.jobs[job].stages[0].demand),
    };
    candidates_for(world, demand).filter(move |other| *other != agent)
}

/// Returns whether a job could run and verify its next task without an agent.
fn is_dispensable(world: &World, id: JobId, agent: AgentId) -> bool {
    let job = &world.jobs[id];
    let mut peers = peers(world, id, agent);
    if job.task_verification().is_some() { verifiers::has_quorum(world, job, peers) } else { peers.next().is_some() }
}

/// Returns whether an agent is contradicted often enough to be excluded from a job, and the job can do without it.
fn is_due_for_exclusion(world: &World, job: JobId, agent: AgentId) -> bool {
    let records = world.scheduler.track_records();
    let Some(record) = records.get(job, agent) else { return false };
    // A job keeps its excluded agents in its demand, which is what its tasks require of an agent.
    let excluded = &world.jobs[job].stages[0].demand.excluded;
    let has_peers = |count: usize| peers(world, job, agent).nth(count - 1).is_some();
    records.stands_out(job, agent, CHANCE_MARGIN)
        && !excluded.contains(&agent)
        // One agent that always reports success contradicts all others.
        && (record.contradicted_by.len() >= 2 || !has_peers(2))
        // A program that fails at random contradicts every agent, so at least half of them keep working.
        && has_peers(excluded.len() + 1)
        && excluded.len() < EXCLUDED_MAX
        && is_dispensable(world, job, agent)
}

/// Excludes the agents that this batch has contradicted once too often.
pub fn exclude_outliers(d: &mut Decider<'_>) {
    let contradicted = d.world.scheduler.contradicted().to_vec();
    for ended in contradicted {
        let LeaseId { job, shard: task, attempt } = ended.lease;
        let agent = ended.agent;
        d.working_on(job);
        if is_due_for_exclusion(&d.world, job, agent) && !d.is_full() {
            // This is the time from the assignment of the contradicted attempt to its end.
            let lost_ms = ended.start.map_or(0, |start| ended.ended_at.since(start.at).0);
            let doublings = d.world.scheduler.track_records().get(job, agent).map_or(0, |it| it.exclusion_count);
            let time_ms = EXCLUSION_MS_MIN.max(lost_ms * LOST_TIME_FACTOR) << doublings.min(DOUBLINGS_MAX);
            let until = d.world.at.after(DurationMs(time_ms));
            d.emit(AgentExcluded { job, agent, until, task, attempt });
            // Ask for a batch at the end of the exclusion, so that the agent is readmitted on time.
            d.wake_at(until);
        }
    }
}

/// Gives the agents that are excluded another chance, once their time is up or their job needs them.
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

/// Lets an agent have a job's tasks again. It keeps its record.
pub fn readmitted(world: &mut World, e: &AgentReadmitted) {
    world.batch.record_cause(world.jobs[e.job].updated);
    world.scheduler.track_records_mut().update(e.job, e.agent, |record| record.excluded_until = None);
    // The exclusion is part of the job's demand, by which the queue is indexed, so the queue has to be refreshed.
    world.jobs.set_excluded(e.job, e.agent, false);
    world.scheduler.refresh_queue(e.job, &world.jobs[e.job]);
}

/// Records that a task's votes differ and that none of them stands. `votes` are sorted by their support, most first.
fn record_undecided(world: &mut World, job: JobId, votes: &[ReportedOutcome]) {
    world.jobs.update_verification(job, |verification| verification.counts.disputed += 1);
    // The program is erratic, so the job's earlier majorities were chance, and prove nothing against their losers.
    world.scheduler.fleet_mut().clear_outvoted_by(job);
    let support_for = |vote: &ReportedOutcome| votes.iter().filter(|other| other.kind == vote.kind).count();
    for vote in votes.iter().filter(|vote| vote.is_success()) {
        let is_outnumbered = support_for(vote) < support_for(&votes[0]);
        let outcome = if is_outnumbered { LastCheck::Outnumbered } else { LastCheck::Disputed };
        set_last_check(world, job, vote.agent(), outcome);
    }
}

/// Records what the comparison of a verified task has found, and deals with the agents that it has outvoted.
///
/// `is_disputed` says that the task's votes, which are its agents' results, were not all the same. An outvoted
/// agent gets no more of the job's tasks, loses those that it is running, and has its earlier rows computed again.
pub(super) fn of_comparison(world: &mut World, e: &TaskSettled, is_disputed: bool) {
    let votes: Vec<ReportedOutcome> =
        verifiers::vote_groups(world, e.job, e.task).into_iter().flatten().cloned().collect();
    let successes = votes.iter().filter(|vote| vote.is_success());
    if BTreeSet::from_iter(successes.map(|vote| cpu_class(world, vote.agent()))).len() > 1 {
        world.jobs.update_verification(e.job, |verification| verification.has_mixed_classes = true);
    }
    let has_succeeded = votes.iter().any(|vote| vote.is_success() && e.agreeing.contains(&vote.agent()));
    // An agent can tell a spot check from a first attempt, so only agreement about the latter speaks for it.
    let tested = world.scheduler.history(e.job, e.task).reports.tested_agent();
    if has_succeeded
        && e.is_confirmed
        && let Some(agent) = tested.filter(|agent| e.agreeing.contains(agent))
    {
        set_last_check(world, e.job, agent, LastCheck::Agreed);
    }
    // The votes differ and none of them stands, so the task fails as disputed.
    let is_undecided = is_disputed && e.agreeing.is_empty();
    if !is_undecided && e.outvoted.is_empty() {
        return;
    }
    let results = Vec::from_iter(votes.iter().filter_map(|vote| describe(world, e, vote)));
    world.jobs.add_dispute(e.job, Dispute { task: e.task, results: results.clone() });
    if is_undecided {
        record_undecided(world, e.job, &votes);
    }
    for loser in results.iter().filter(|result| result.is_outvoted) {
        world.jobs.set_excluded(e.job, loser.agent, true);
        world.scheduler.refresh_queue(e.job, &world.jobs[e.job]);
        world.scheduler.withdraw_leases(loser.agent, &BTreeSet::from([e.job]), world.batch.index);
        recall::recall_rows(world, loser.agent, e.job);
        if !loser.is_blameless {
            blame(world, e.job, loser.agent, has_succeeded);
        }
    }
}

/// Records the outcome of the last check of an agent's successes in a job, unless the agent has been outnumbered, which
/// is permanent.
///
/// The agent's rows run again if its first check is disputed or it is outnumbered now, because those rows may never
/// have been checked. A critical job is exempt, because it checks every row.
fn set_last_check(world: &mut World, job: JobId, agent: AgentId, outcome: LastCheck) {
    let is_in_doubt = world.scheduler.track_records_mut().update(job, agent, |record| {
        if record.last_check == LastCheck::Outnumbered {
            return false;
        }
        let previous = core::mem::replace(&mut record.last_check, outcome);
        matches!((previous, outcome), (LastCheck::Pending, LastCheck::Disputed) | (_, LastCheck::Outnumbered))
    });
    if is_in_doubt && !world.jobs[job].is_critical() {
        recall::recall_rows(world, agent, job);
    }
}

/// Returns a vote as the record of a dispute shows it, or `None` if the report is not a vote.
///
/// An outvoted agent is blameless unless the winners with its own class of CPU have a quorum by themselves.
fn describe(world: &World, e: &TaskSettled, vote: &ReportedOutcome) -> Option<DisputedResult> {
    let OutcomeKind::Vote { product, .. } = vote.kind else { return None };
    let agent = vote.agent();
    let is_outvoted = e.outvoted.contains(&agent);
    let alike = e.agreeing.iter().copied().filter(|other| cpu_class(world, *other) == cpu_class(world, agent));
    Some(DisputedResult {
        agent,
        host: world.agents[agent].capabilities.host.clone(),
        cpu_class: cpu_class(world, agent).into(),
        attempt: vote.ended.lease.attempt,
        product,
        is_outvoted,
        is_blameless: is_outvoted && !verifiers::has_quorum(world, &world.jobs[e.job], alike),
    })
}

/// Restricts an outvoted agent to verified work in the job's project. If the others have succeeded, it also recalls the
/// agent's earlier results of this program. If they have failed, they may only lack a library.
///
/// The agent is not restricted if the job has a disputed task, or if most agents would then be restricted.
fn blame(world: &mut World, id: JobId, agent: AgentId, have_others_succeeded: bool) {
    world.jobs.count_wrong_results(id, 1);
    let job = &world.jobs[id];
    let project = job.project();
    if have_others_succeeded && let Some(program) = job.program() {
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
    }
}
