//! What becomes of a machine that is contradicted.
//!
//! A failure is evidence about one job, because the machine may only lack its library. A wrong success is evidence
//! about the project.

use super::verifiers::cpu_class;
use super::{recall, verdicts, verifiers};
use crate::jobs::{Dispute, DisputedResult, ExcludedAgent};
use crate::rules::base::candidates::candidates_for;
use crate::rules::base::decider::Decider;
use crate::verification::{Claim, Claimed, LastCheck};
use crate::world::World;
use alloc::borrow::Cow;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::{AgentExcluded, AgentId, AgentReadmitted, DurationMs, JobId, LeaseId, TaskSettled};

/// A machine is set aside only if it stands out by more than this many contradictions, which chance can explain.
const CHANCE_MARGIN: u64 = 2;
/// A machine is first set aside for this long, or for `LOST_TIME_FACTOR` times as long as its failure took.
const SET_ASIDE_MS_MIN: u64 = 30_000;
const LOST_TIME_FACTOR: u64 = 4;
/// Each further time doubles that, up to this many times.
const DOUBLINGS_MAX: u32 = 7;
/// Maximum number of machines that a job sets aside at a time.
const SET_ASIDE_MAX: usize = 1024;

/// Counts the claims that a task's row contradicts. The `agreeing` machines have had its result.
pub fn count_contradictions(world: &mut World, lease: LeaseId, agreeing: &[AgentId], has_succeeded: bool) {
    let claims = world.scheduler.history(lease.job, lease.shard).claims.clone();
    for claim in claims.iter().filter(|claim| !agreeing.contains(&claim.agent())) {
        if claim.claimed == Claimed::NoResult || claim.is_failure() && has_succeeded {
            let records = world.scheduler.track_records_mut();
            records.update(lease.job, claim.agent(), |record| record.contradict(claim, agreeing));
            world.scheduler.note_contradicted(claim.ended.clone());
        }
    }
}

/// Returns the connected machines, other than `agent`, that get a job's tasks.
fn peers(world: &World, job: JobId, agent: AgentId) -> impl Iterator<Item = AgentId> {
    let next_task = world.scheduler.work(job).and_then(|work| work.next_shard());
    let demand = match (world.scheduler.work(job), next_task) {
        (Some(work), Some(task)) => work.demand(&world.jobs[job], task),
        _ => Cow::Borrowed(&*world.jobs[job].stages[0].demand),
    };
    candidates_for(world, demand).filter(move |other| *other != agent)
}

/// Returns whether a job could run and verify its next task without a machine.
fn is_dispensable(world: &World, id: JobId, agent: AgentId) -> bool {
    let job = &world.jobs[id];
    let mut peers = peers(world, id, agent);
    if job.task_verification().is_some() { verifiers::are_enough(world, job, peers) } else { peers.next().is_some() }
}

fn is_due_to_be_set_aside(world: &World, job: JobId, agent: AgentId) -> bool {
    let records = world.scheduler.track_records();
    let Some(record) = records.get(job, agent) else { return false };
    let excluded = &world.jobs[job].stages[0].demand.excluded;
    let has_peers = |count: usize| peers(world, job, agent).nth(count - 1).is_some();
    records.stands_out(job, agent, CHANCE_MARGIN)
        && !excluded.contains(&agent)
        // One machine that always reports success contradicts all others.
        && (record.contradicted_by.len() >= 2 || !has_peers(2))
        // A program that fails at random contradicts every machine, so at least half of them keep working.
        && has_peers(excluded.len() + 1)
        && excluded.len() < SET_ASIDE_MAX
        && is_dispensable(world, job, agent)
}

/// Sets aside the machines that this batch has contradicted once too often.
pub fn set_aside_outliers(d: &mut Decider<'_>) {
    let contradicted = d.world.scheduler.contradicted().to_vec();
    for ended in contradicted {
        let LeaseId { job, shard: task, attempt } = ended.lease;
        let agent = ended.agent;
        d.working_on(job);
        if is_due_to_be_set_aside(&d.world, job, agent) && !d.is_full() {
            let lost_ms = ended.start.map_or(0, |start| ended.ended_at.since(start.at).0);
            let doublings = d.world.scheduler.track_records().get(job, agent).map_or(0, |it| it.set_aside_count);
            let time_ms = SET_ASIDE_MS_MIN.max(lost_ms * LOST_TIME_FACTOR) << doublings.min(DOUBLINGS_MAX);
            let until = d.world.at.after(DurationMs(time_ms));
            d.emit(AgentExcluded { job, agent, until, task, attempt });
            d.wake_at(until);
        }
    }
}

/// Gives the machines that are set aside another chance, once their time is up or their job needs them.
pub fn readmit_due(d: &mut Decider<'_>) {
    for (job, agent) in verdicts::watched(d) {
        d.working_on(job);
        let record = d.world.scheduler.track_records().get(job, agent);
        let Some(until) = record.and_then(|record| record.set_aside_until) else { continue };
        let is_needed = d.world.agents[agent].accepts_work() && !is_dispensable(&d.world, job, agent);
        if until <= d.world.elapsed() || is_needed {
            d.emit(AgentReadmitted { job, agent });
        } else {
            d.wake_at(d.world.clocks().date_of(until));
        }
    }
}

/// Keeps a job's tasks away from a machine for a while.
pub fn excluded(world: &mut World, e: &AgentExcluded) {
    world.batch.because(world.jobs[e.job].updated);
    let host = world.agents[e.agent].capabilities.host.clone();
    world.jobs.name_excluded(e.job, ExcludedAgent { agent: e.agent, host, task: e.task, attempt: e.attempt });
    let until = world.clocks().elapsed_at(e.until);
    let records = world.scheduler.track_records_mut();
    records.add_set_aside_by(e.agent, e.job, world.at);
    records.update(e.job, e.agent, |record| {
        record.set_aside_count += 1;
        record.set_aside_until = Some(until);
    });
    world.jobs.set_excluded(e.job, e.agent, true);
    world.scheduler.refresh_queue(e.job, &world.jobs[e.job]);
}

/// Lets a machine have a job's tasks again. It keeps its record.
pub fn readmitted(world: &mut World, e: &AgentReadmitted) {
    world.batch.because(world.jobs[e.job].updated);
    world.scheduler.track_records_mut().update(e.job, e.agent, |record| record.set_aside_until = None);
    world.jobs.set_excluded(e.job, e.agent, false);
    world.scheduler.refresh_queue(e.job, &world.jobs[e.job]);
}

/// Records what the comparison of a verified task has found, and deals with the machines that it has outvoted.
pub(super) fn of_comparison(world: &mut World, e: &TaskSettled, is_disputed: bool) {
    let votes: Vec<Claim> = verifiers::camps(world, e.job, e.task).into_iter().flatten().cloned().collect();
    let successes = votes.iter().filter(|vote| vote.is_success());
    if BTreeSet::from_iter(successes.map(|vote| cpu_class(world, vote.agent()))).len() > 1 {
        world.jobs.update_verification(e.job, |verification| verification.has_mixed_classes = true);
    }
    let has_succeeded = votes.iter().any(|vote| vote.is_success() && e.agreeing.contains(&vote.agent()));
    // A machine can tell a copy from a first attempt, so only agreement about the latter speaks for it.
    let tested = world.scheduler.history(e.job, e.task).claims.tested_agent();
    if has_succeeded
        && e.is_confirmed
        && let Some(agent) = tested.filter(|agent| e.agreeing.contains(agent))
    {
        set_last_check(world, e.job, agent, LastCheck::Agreed);
    }
    let is_undecided = is_disputed && e.agreeing.is_empty();
    if !is_undecided && e.outvoted.is_empty() {
        return;
    }
    let results = Vec::from_iter(votes.iter().filter_map(|vote| describe(world, e, vote)));
    world.jobs.add_dispute(e.job, Dispute { task: e.task, results: results.clone() });
    if is_undecided {
        // The program is erratic, so its earlier majorities were chance.
        world.jobs.update_verification(e.job, |verification| verification.counts.disputed += 1);
        world.scheduler.workers_mut().clear_outvoted_by(e.job);
        let support_for = |vote: &Claim| votes.iter().filter(|other| other.claimed == vote.claimed).count();
        for vote in votes.iter().filter(|vote| vote.is_success()) {
            let is_outnumbered = support_for(vote) < support_for(&votes[0]);
            let outcome = if is_outnumbered { LastCheck::Outnumbered } else { LastCheck::Disputed };
            set_last_check(world, e.job, vote.agent(), outcome);
        }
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

/// Records the outcome of a machine's check. If nothing speaks for its rows in a sampled job any more, they run again.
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

fn describe(world: &World, e: &TaskSettled, vote: &Claim) -> Option<DisputedResult> {
    let Claimed::Vote { product, .. } = vote.claimed else { return None };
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
        is_blameless: is_outvoted && !verifiers::are_enough(world, &world.jobs[e.job], alike),
    })
}

/// Keeps an outvoted machine from the project's unchecked work. If the others have succeeded, it also recalls the
/// machine's earlier results of this program. If they have failed, they may only lack a library.
///
/// The machine keeps its unchecked work if the job has a disputed task, or if most machines would then be barred.
fn blame(world: &mut World, id: JobId, agent: AgentId, have_others_succeeded: bool) {
    world.jobs.count_wrong_results(id, 1);
    let job = &world.jobs[id];
    let project = job.project();
    if have_others_succeeded && let Some(program) = job.program() {
        world.verification.mark_results(project, agent, program, world.batch.index);
    }
    let workers = world.scheduler.workers();
    let is_erratic = job.task_verification().is_some_and(|verification| verification.counts.disputed > 0);
    let barred = workers.outvoted_of(project).filter(|other| *other != agent && world.agents[*other].session.is_some());
    let barred_count = barred.count() + 1;
    let remaining = peers(world, id, agent).filter(|other| workers.outvoted_in(project, *other).is_none());
    let remaining_count = remaining.take(barred_count).count();
    if !is_erratic && remaining_count == barred_count {
        world.scheduler.workers_mut().set_outvoted(project, agent, id);
    }
}
