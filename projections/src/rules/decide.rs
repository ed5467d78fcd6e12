//! The order of the decision steps. Each decision is applied at once, so later steps see its effects.
//!
//! A *decision* is an event that the rules derive from the state. `d.step` runs a step unless that step is suspended
//! because it has panicked. `d.defer_if` asks for another batch at once, for work that this batch leaves undone.

use super::base::decider::{Agenda, Decider};
use super::base::inquiry::Inquiry;
use super::base::{agents, payments, recall};
use super::lifecycle::{jobs, outages, results, scheduling, trust};
use super::{builtin, task_leases, tasks};
use crate::adapter::Adapters;
use crate::tenants::next_midnight;
use crate::world::World;
use alloc::vec::Vec;
use core::cell::RefCell;
use forge_event::limits::SEGMENT_EVENTS;
use forge_event::{DurationMs, Event, EventIndex, Step, Timestamp};

/// How often an idle leader runs the decision rules while one of their steps is being skipped after a panic.
const POLL_INTERVAL: DurationMs = DurationMs(100);

/// Derives the decisions of the current batch in a fixed order, applying each one at once.
pub(super) fn decide(
    world: &mut World,
    agenda: &mut Agenda,
    adapters: &dyn Adapters,
    inquiry: Option<&RefCell<Inquiry>>,
) -> Vec<Event> {
    let mut decider = Decider::new(world, agenda, adapters, inquiry);
    let d = &mut decider;
    record_format_change(d);
    d.step(Step::StateDigests, record_roots);

    respond_to_facts(d);
    clean_up(d);
    move_credits(d);
    assign_work(d);
    follow_up(d);

    decider.finish()
}

/// Derives the decisions that the batch's facts call for.
fn respond_to_facts(d: &mut Decider<'_>) {
    // This comes first because it revokes leases, so that the next step rejects their results.
    tasks::interruptions::refuse_preemptions(d);
    results::decide::accept_or_reject(d);
    scheduling::revoke::lost_races(d);
    // Tasks are paid only from their job's escrow, so it is topped up before any step can pay for the results above.
    tasks::metering::cover_unpaid(d);
    scheduling::revoke::requeue_ended_leases(d);
    tasks::attempts::abandon_crashing(d);
    builtin::verdicts::judge_answers(d);
    trust::grant_requests(d);
    builtin::trust::suspend_arrivals(d);
    builtin::quarantine::quarantine_heirs(d);
    builtin::trust::quarantine_failing_agents(d);
    builtin::spot_checks::open_chosen(d);
    jobs::decide::successes(d);
    jobs::decide::cancellations(d);
    jobs::decide::failures(d);
    super::upgrades::replanning::replan(d);
}

/// Ends the jobs, tasks and leases that have timed out or are no longer needed.
fn clean_up(d: &mut Decider<'_>) {
    outages::pause_or_resume(d);
    d.step(Step::UserRemoval, super::users::cancel_orphans);
    d.step(Step::JobDeadlines, jobs::decide::missed_deadlines);
    d.step(Step::SignatureDeadlines, results::decide::void_unsigned);
    d.step(Step::LeaseExpiry, scheduling::revoke::overdue_leases);
    d.step(Step::Preemption, scheduling::preemption::expire_ignored);
    d.step(Step::TaskRetries, tasks::rows::requeue_reruns);
    d.step(Step::Readmission, tasks::consequences::readmit_due);
    d.step(Step::TaskRetries, tasks::verdicts::settle);
    d.step(Step::TaskRetries, tasks::consequences::exclude_outliers);
    d.step(Step::TaskCancellation, task_leases::cancel_requested);
    d.step(Step::TaskFailures, tasks::rows::end_jobs);
    d.step(Step::LeaseCleanup, scheduling::revoke::leases_of_finished_jobs);
    d.step(Step::Recalls, recall::requeue_recalled);
}

/// Reserves credits for jobs, pays providers, and makes held earnings payable when they are due. Then removes the
/// agents and enrolment tokens that have expired.
fn move_credits(d: &mut Decider<'_>) {
    jobs::decide::admissions(d);
    d.step(Step::Funding, jobs::decide::fund_waiting);
    payments::pay(d, None);
    d.step(Step::TopUps, task_leases::top_up_or_stop);
    payments::refund(d);
    // This shrinks or tops up the escrows of jobs with tasks. It follows `pay`, because an escrow would otherwise still
    // hold credits that are owed for results.
    tasks::metering::settle(d);
    payments::forfeit_holdback(d);
    d.step(Step::Holdback, payments::release_holdback);
    d.step(Step::AgentExpiry, agents::forget_expired);
}

/// Assigns shards and spot checks to agents, and requests machines from pools.
///
/// The steps that requeue discarded results and confiscate earnings run again here, because giving up a spot check can
/// end with a ruling against an agent.
fn assign_work(d: &mut Decider<'_>) {
    // An agent that has reconnected gets its running attempts back before the queue can give those tasks to another.
    task_leases::restore_interrupted(d);
    d.step(Step::Assignment, |d| {
        d.step(Step::Preemption, |d| {
            scheduling::entitled::serve(d, |d, jobs| {
                d.step(Step::SpotChecks, |d| builtin::verifiers::assign_spot_checks(d, |job| jobs.contains(&job)));
            });
        });
        // Spot checks and speculative attempts have no place in the queue. `serve_queue` runs this closure before it
        // assigns any shard for the first time, so that new work cannot starve them.
        scheduling::serve::serve_queue(d, |d| {
            d.step(Step::SpotChecks, |d| builtin::verifiers::assign_spot_checks(d, |_| true));
            d.step(Step::Recalls, recall::requeue_recalled);
            d.step(Step::Speculation, scheduling::stragglers::assign_speculative);
        });
    });
    // Look for stragglers once more. Serving the queue may just have given a job's last unassigned shard to an agent
    // that is known to be slow, which calls for a speculative attempt at once.
    d.step(Step::Speculation, scheduling::stragglers::assign_speculative);
    d.step(Step::Moves, scheduling::moves::move_unstarted_tasks);
    d.step(Step::Pools, super::pools::decide);
    // This follows the pools, so that no task is stopped for work that is about to get a new machine.
    d.step(Step::Preemption, |d| scheduling::preemption::preempt(d, builtin::verifiers::awaited_by));
    payments::forfeit_holdback(d);
}

/// Handles the consequences that any earlier step may have, and retires jobs.
fn follow_up(d: &mut Decider<'_>) {
    builtin::open_disputes::quarantine_unjudged(d);

    // Earlier steps may have chosen more results for checking. Their checks are opened now. The step that finds agents
    // for them has already run, so ask for another batch.
    d.defer_if(!d.world.verification.spot_checks().chosen().is_empty());
    builtin::spot_checks::open_chosen(d);

    // Assignments may have used up a job's escrow, which is then topped up from its project. The batch's index advances
    // with each event, so it shows whether that has happened. Such a job gets more leases in the next batch.
    let index_before_settling = d.world.batch.index;
    tasks::metering::settle(d);
    d.defer_if(d.world.batch.index != index_before_settling);

    // A stage that was partly run again is compared with its old results once its job has no open spot check. Any of
    // the earlier steps may have closed the last one.
    d.step(Step::Recalls, builtin::recall::compare_stages);
    // Fail dependent jobs this late because any earlier step may have failed their dependency. They have neither leases
    // nor credits yet, so no earlier step has to run again for them.
    d.step(Step::Dependencies, jobs::dependencies::fail_unmet);
    jobs::retirement::retire_deleted(d);
    d.step(Step::Retirement, jobs::retirement::retire_due);
}

/// Records the state's digests once every [`SEGMENT_EVENTS`] events, so that replicas compare theirs.
fn record_roots(d: &mut Decider<'_>) {
    if d.world.head.events / SEGMENT_EVENTS > d.world.cluster.rooted_upto().0 / SEGMENT_EVENTS {
        d.emit_roots();
    }
}

/// Records the state's digests on both sides of an upgrade of the log's format: in the last batch of the old format,
/// and in the first batch of the new one, together with the event that records the conversion.
fn record_format_change(d: &mut Decider<'_>) {
    let versions = d.world.cluster.versions();
    if let Some(upgraded) = versions.unrecorded_import(EventIndex(d.world.head.events)) {
        d.emit(upgraded);
        d.emit_roots();
    } else if versions.barrier().is_some() {
        d.emit_roots();
    }
}

/// Returns when the next timed decision is due. A rule that acts at a certain time has to be listed here, because this
/// is what wakes an idle leader.
///
/// The result is a date on the wall clock, no earlier than that of the last batch. It is `None` if nothing is due.
pub(super) fn next_decision_time(world: &World, agenda: &Agenda) -> Option<Timestamp> {
    let World { at, cluster, jobs, scheduler, .. } = world;
    // Poll at a fixed interval while a decision step is suspended after a panic. That step's work stays overdue, so the
    // earliest due time would lie in the past and hide all later ones.
    if agenda.is_caught_up && cluster.suspended_steps(*at).next().is_some() {
        return Some(at.after(POLL_INTERVAL));
    }
    // Some work is due at once: decisions that the last batch left undone, cleaning up after a finished job, or funding
    // a job.
    if !agenda.is_caught_up || scheduler.first_finished_job().is_some() || jobs.first_fundable_project().is_some() {
        return Some(*at);
    }

    // Deadlines are on the lease clock, which can pause. Timers are in elapsed time, and dates on the wall clock.
    let deadlines = [
        scheduler.leases().next_deadline(),
        scheduler.attempts().next_top_up().map(|(due, _)| due),
        scheduler.speculation().next_straggler(cluster.deadline(*at)),
        world.aggregation.chains().deadlines().next().map(|(deadline, _)| deadline),
    ];
    let timers = [
        scheduler.next_backoff_end(),
        scheduler.next_shortage_end(),
        world.verification.spot_checks().next_ready(world.elapsed()),
        world.ledger.holdback().next_expiry(),
        world.agents.pools().next_expiry().map(|(at, _)| at),
    ];
    let dates = [
        jobs.next_deadline(cluster.timeline()).map(|(deadline, _)| deadline),
        jobs.next_retirement().map(|(due, _)| due),
        jobs.projects_awaiting_midnight().next().map(|_| next_midnight(*at)),
        agents::next_expiry(world),
        outages::pause_end(world),
        agenda.wait_ends_at,
    ];
    let deadlines = deadlines.into_iter().flatten().filter_map(|deadline| cluster.timeline().passes_at(deadline));
    let timers = timers.into_iter().flatten().map(|timer| world.clocks().date_of(timer));
    deadlines.chain(timers).chain(dates.into_iter().flatten()).min().map(|next| next.max(*at))
}
