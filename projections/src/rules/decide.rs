//! The order of the decision steps. Each decision is applied at once, so later steps see its effects.

use super::verification::{assign, recall, spot_checks, trust, verdicts};
use super::{agents, jobs, metering, outages, payments, results, scheduling, tasks};
use crate::adapter::Adapters;
use crate::random::Random;
use crate::tenants::next_midnight;
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::limits::{BATCH_BYTES_MAX, SEGMENT_EVENTS};
use forge_event::{AgentId, DurationMs, Event, EventIndex, JobId, StateRooted, Step, Timestamp};

/// Maximum number of shards that one batch assigns.
const ASSIGNED_SHARDS_MAX: u64 = 8192;
/// Once its decisions take this much space, a batch defers everything that can wait. Facts may take up half a batch,
/// and the decisions about them cannot wait.
const DECISION_BYTES_MAX: usize = BATCH_BYTES_MAX / 4;
/// Some scheduling searches examine only a random sample of the waiting items. This is how soon such a search is
/// repeated with a new sample, if no other event triggers it.
const RESAMPLE_AFTER: DurationMs = DurationMs(250);
/// How often an idle leader decides while a step is suspended.
const POLL_INTERVAL: DurationMs = DurationMs(100);

/// Collects the decisions of one batch.
pub(super) struct Decider<'a> {
    pub world: &'a mut World,
    pub adapters: &'a dyn Adapters,
    /// The number of shards that the batch may still assign.
    pub assignable: u64,
    /// Agents that are kept free for shards that are first in line but do not fit yet.
    pub withheld: BTreeSet<AgentId>,
    /// The earliest time at which a search of this batch wants to be repeated.
    pub wait_ends_at: core::cell::Cell<Option<Timestamp>>,
    decisions: Vec<Event>,
    bytes: usize,
}

impl Decider<'_> {
    /// Makes a decision and applies it.
    pub fn emit(&mut self, event: impl Into<Event>) {
        let event = event.into();
        self.world.apply(None, &event, self.adapters);
        self.bytes += self.world.applied_len();
        self.decisions.push(event);
    }

    /// Returns the batch's decisions so far.
    pub fn decisions(&self) -> &[Event] {
        &self.decisions
    }

    /// Names the job that the following code is about, so that a panic can be blamed on it. Call it at the top of every
    /// loop over jobs. Emitting one of a job's events names that job too.
    pub fn working_on(&mut self, job: JobId) {
        self.world.working_on(job);
    }

    /// Runs a step that can wait, unless it is suspended because of a bug.
    fn step(&mut self, step: Step, run: impl FnOnce(&mut Self)) {
        if self.world.cluster.suspended_steps(self.world.at).all(|suspended| suspended != step) {
            run(self);
        }
    }

    /// Returns whether work that can wait has to be left for the next batch, and if so makes sure that there is one.
    pub fn is_full(&mut self) -> bool {
        self.defer_if(self.bytes >= DECISION_BYTES_MAX)
    }

    /// Requests another batch immediately if `has_backlog` is set. Returns `has_backlog`.
    pub fn defer_if(&mut self, has_backlog: bool) -> bool {
        self.world.batch.has_backlog |= has_backlog;
        has_backlog
    }

    /// Asks for another batch at the end of a wait.
    pub fn wake_at(&self, at: Timestamp) {
        self.wait_ends_at.update(|earlier| Some(earlier.map_or(at, |earlier| earlier.min(at))));
    }

    /// Returns the items that a search of limited size should examine in this batch. If some are left out, it asks for
    /// a later batch, which draws again.
    ///
    /// `draw` takes a [sample](crate::collections::CowMap::sample) with the given size and random numbers.
    pub fn sample<T>(&self, seen_max: usize, draw: impl FnOnce(usize, Random) -> (Vec<T>, bool)) -> Vec<T> {
        let (sample, is_partial) = draw(self.world.scheduler.search_limit(seen_max), Random(self.world.batch.seed()));
        if is_partial {
            self.wake_at(self.world.at.after(RESAMPLE_AFTER));
        }
        sample
    }

    /// Returns whether the batch may assign more shards.
    pub fn may_assign(&mut self) -> bool {
        self.world.cluster.accepts_work() && !self.defer_if(self.assignable == 0) && !self.is_full()
    }
}

/// Derives the decisions of the current batch in a fixed order, applying each one at once.
pub(super) fn decide(world: &mut World, adapters: &dyn Adapters) -> Vec<Event> {
    let assignable = ASSIGNED_SHARDS_MAX;
    let withheld = BTreeSet::new();
    let d = &mut Decider {
        world,
        adapters,
        assignable,
        withheld,
        wait_ends_at: None.into(),
        decisions: Vec::new(),
        bytes: 0,
    };
    record_format_change(d);
    d.step(Step::StateDigests, record_roots);

    respond_to_facts(d);
    clean_up(d);
    move_credits(d);
    assign_work(d);
    follow_up(d);

    d.world.batch.wait_ends_at = d.wait_ends_at.get();
    d.world.assert_settled();
    core::mem::take(&mut d.decisions)
}

/// Derives the decisions that the batch's facts call for.
fn respond_to_facts(d: &mut Decider<'_>) {
    tasks::interruptions::refuse_preemptions(d);
    results::decide::accept_or_reject(d);
    scheduling::revoke::lost_races(d);
    metering::cover_unpaid(d);
    scheduling::retry::requeue_ended_leases(d);
    tasks::attempts::abandon_crashing(d);
    verdicts::judge_answers(d);
    trust::grant_requests(d);
    trust::suspend_arrivals(d);
    trust::quarantine_failing_agents(d);
    spot_checks::open_chosen(d);
    jobs::decide::successes(d);
    jobs::decide::cancellations(d);
    jobs::decide::failures(d);
}

/// Ends the jobs, tasks and leases that have timed out or are no longer needed.
fn clean_up(d: &mut Decider<'_>) {
    outages::pause_or_resume(d);
    d.step(Step::UserRemoval, super::users::cancel_orphans);
    d.step(Step::JobDeadlines, jobs::decide::missed_deadlines);
    d.step(Step::SignatureDeadlines, results::decide::void_unsigned);
    d.step(Step::LeaseExpiry, scheduling::revoke::overdue_leases);
    d.step(Step::TaskRetries, tasks::provisional::settle);
    d.step(Step::TaskRetries, tasks::rows::requeue_reruns);
    d.step(Step::TaskCancellation, tasks::cancel::cancel_requested);
    d.step(Step::TaskFailures, tasks::rows::end_jobs);
    d.step(Step::Readmission, tasks::attempts::readmit_due);
    d.step(Step::LeaseCleanup, scheduling::revoke::leases_of_finished_jobs);
    d.step(Step::Recalls, recall::requeue_recalled);
}

/// Funds jobs, pays providers and releases holdback, then forgets expired agents.
fn move_credits(d: &mut Decider<'_>) {
    jobs::decide::admissions(d);
    d.step(Step::Funding, jobs::decide::fund_waiting);
    payments::pay(d, None);
    d.step(Step::TopUps, metering::top_up_due);
    super::reviews::refund(d);
    metering::settle(d);
    payments::forfeit_holdback(d);
    d.step(Step::Holdback, payments::release_holdback);
    d.step(Step::AgentExpiry, agents::forget_expired);
}

/// Assigns shards and spot checks to agents, and requests machines from pools.
///
/// Recalls and forfeits run again here, because abandoning a spot check can settle a dispute.
fn assign_work(d: &mut Decider<'_>) {
    tasks::interruptions::restore(d);
    d.step(Step::Assignment, |d| {
        scheduling::serve::serve_queue(d, |d| {
            d.step(Step::SpotChecks, assign::assign_spot_checks);
            d.step(Step::Recalls, recall::requeue_recalled);
            d.step(Step::Speculation, scheduling::stragglers::assign_speculative);
        });
    });
    // Look for stragglers once more. Serving the queue may just have given a job's last unassigned shard to an agent
    // that is known to be slow, which calls for a speculative attempt at once.
    d.step(Step::Speculation, scheduling::stragglers::assign_speculative);
    d.step(Step::Moves, scheduling::moves::move_unstarted_tasks);
    d.step(Step::Pools, super::pools::decide);
    payments::forfeit_holdback(d);
}

/// Handles the consequences that any earlier step may have, and retires jobs.
fn follow_up(d: &mut Decider<'_>) {
    // Earlier steps may have chosen more results for checking. Those checks are assigned in the next batch.
    d.defer_if(!d.world.verification.spot_checks().chosen().is_empty());
    spot_checks::open_chosen(d);
    // A late check may need credits, and one that was abandoned may have been the last of a job with failed tasks.
    let index_before_settling = d.world.batch.index;
    metering::settle(d);
    // A job that has just been funded gets its leases in the next batch.
    d.defer_if(d.world.batch.index != index_before_settling);
    d.step(Step::TaskFailures, tasks::rows::end_jobs);
    // This follows the other steps, because any step may close a job's last spot check.
    d.step(Step::Recalls, recall::compare_stages);
    // Fail dependent jobs this late because any earlier step may have failed their dependency. They have neither leases
    // nor credits yet, so no earlier step has to run again for them.
    d.step(Step::Dependencies, jobs::dependencies::fail_unmet);
    jobs::retirement::retire_deleted(d);
    d.step(Step::Retirement, jobs::retirement::retire_due);
}

/// Records the state's digests once every [`SEGMENT_EVENTS`] events, so that replicas compare theirs.
fn record_roots(d: &mut Decider<'_>) {
    if d.world.head.events / SEGMENT_EVENTS > d.world.cluster.rooted_upto().0 / SEGMENT_EVENTS {
        emit_roots(d);
    }
}

/// Records the state's digests on both sides of an upgrade of the cluster format: in the first batch of the new format,
/// along with the import of the old state, and in the last batch of the old one, which is the barrier.
fn record_format_change(d: &mut Decider<'_>) {
    let versions = d.world.cluster.versions();
    if let Some(upgraded) = versions.unrecorded_import(EventIndex(d.world.head.events)) {
        d.emit(upgraded);
        emit_roots(d);
    } else if versions.barrier().is_some() {
        emit_roots(d);
    }
}

fn emit_roots(d: &mut Decider<'_>) {
    let rooted = StateRooted { upto: d.world.batch.index, roots: d.world.roots() };
    d.emit(rooted);
}

/// Returns when the next timed decision is due. A rule that acts at a certain time has to be listed here, because this
/// is what wakes an idle leader.
pub(super) fn next_decision_time(world: &World) -> Option<Timestamp> {
    let World { at, cluster, jobs, scheduler, .. } = world;
    // Poll at a fixed interval while a decision step is suspended after a panic. That step's work stays overdue, so the
    // earliest due time would lie in the past and hide all later ones.
    if !world.batch.has_backlog && cluster.suspended_steps(*at).next().is_some() {
        return Some(at.after(POLL_INTERVAL));
    }
    if world.batch.has_backlog || scheduler.first_finished_job().is_some() || jobs.first_fundable_project().is_some() {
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
        scheduler.exclusions().next_readmission().map(|(until, ..)| until),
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
        world.batch.wait_ends_at,
    ];
    let deadlines = deadlines.into_iter().flatten().filter_map(|deadline| cluster.timeline().passes_at(deadline));
    let timers = timers.into_iter().flatten().map(|timer| world.clocks().date_of(timer));
    deadlines.chain(timers).chain(dates.into_iter().flatten()).min().map(|next| next.max(*at))
}
