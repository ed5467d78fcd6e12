//! What a decision rule may do: read the state, and emit events.
//!
//! The mutable reference to the state is private to this file, so keep rules out of it.
//!
//! A *batch* is some facts and the decisions that follow from them. Its size is limited, so rules may leave a *backlog*
//! of decisions, for which the leader starts another batch at once.

use super::inquiry::{Inquiry, Placement, Turn};
use crate::adapter::Adapters;
use crate::random::Random;
use crate::scheduler::{Withheld, WithheldAgents};
use crate::world::World;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::ops::Deref;
use forge_event::limits::BATCH_BYTES_MAX;
use forge_event::{AgentId, DurationMs, Event, EventIndex, JobId, StateRooted, Step, Timestamp};

/// Maximum number of shards that one batch assigns.
const ASSIGNED_SHARDS_MAX: u64 = 8192;
/// Once its decisions take this much space, a batch defers everything that can wait. Facts may take up half a batch,
/// and the decisions about them cannot wait.
const DECISION_BYTES_MAX: usize = BATCH_BYTES_MAX / 4;
/// Some scheduling searches examine only a random sample of the waiting items. This is how soon such a search is
/// repeated with a new sample, if no other event triggers it.
const RESAMPLE_AFTER: DurationMs = DurationMs(250);

/// What a leader learns by deciding. The log does not record it, so it is kept outside the state, where `apply` cannot
/// read it.
#[derive(Clone, Debug, Default)]
pub struct Agenda {
    /// Whether the last batch has left no decisions for the next. A new leader cannot assume so.
    pub(in crate::rules) is_caught_up: bool,
    /// When a scheduling search of the last batch should be repeated.
    pub(in crate::rules) wait_ends_at: Option<Timestamp>,
    /// While the rules are deciding, the last event before they turned to a job, and that job.
    current_job: Option<(EventIndex, JobId)>,
}

impl Agenda {
    /// Returns the job that the rules worked on last in this batch, whether to apply or to decide. After a panic in the
    /// rules, nothing else may read `world`.
    pub fn current_job(&self, world: &World) -> Option<JobId> {
        let candidates = world.batch.current_job.into_iter().chain(self.current_job);
        candidates.max_by_key(|(index, _)| *index).map(|(_, job)| job)
    }
}

/// The state as a decision rule sees it. This must never implement `DerefMut`.
pub struct ReadOnly<'a>(&'a mut World);

impl Deref for ReadOnly<'_> {
    type Target = World;

    fn deref(&self) -> &World {
        self.0
    }
}

/// Collects the decisions of one batch.
pub struct Decider<'a> {
    pub world: ReadOnly<'a>,
    pub adapters: &'a dyn Adapters,
    /// The number of shards that the batch may still assign.
    pub assignable: u64,
    /// Agents that are kept free for shards that are first in line but do not fit yet.
    pub(crate) withheld: WithheldAgents,
    /// The number of the batch's forfeits that have been carried out.
    pub forfeit_count: usize,
    /// The number of the batch's requests to review an escrow that have been taken up.
    pub escrow_review_count: usize,
    agenda: &'a mut Agenda,
    /// Set only while a past batch is decided again, to explain one of its assignments.
    inquiry: Option<&'a RefCell<Inquiry>>,
    has_backlog: bool,
    /// The earliest time at which a search of this batch wants to be repeated.
    wait_ends_at: Cell<Option<Timestamp>>,
    decisions: Vec<Event>,
    bytes: usize,
}

impl<'a> Decider<'a> {
    pub(in crate::rules) fn new(
        world: &'a mut World,
        agenda: &'a mut Agenda,
        adapters: &'a dyn Adapters,
        inquiry: Option<&'a RefCell<Inquiry>>,
    ) -> Self {
        Decider {
            world: ReadOnly(world),
            adapters,
            assignable: ASSIGNED_SHARDS_MAX,
            withheld: WithheldAgents::new(),
            forfeit_count: 0,
            escrow_review_count: 0,
            agenda,
            inquiry,
            has_backlog: false,
            wait_ends_at: Cell::new(None),
            decisions: Vec::new(),
            bytes: 0,
        }
    }

    /// Returns the batch's decisions, and puts what is left to do on the agenda.
    pub(in crate::rules) fn finish(self) -> Vec<Event> {
        // Check that the batch has left nothing undecided that cannot wait for the next one.
        self.world.assert_settled();
        let forfeits = self.world.verification.trust().forfeits();
        assert!(self.forfeit_count == forfeits.len(), "an agent must forfeit its holdback in the batch of the verdict");
        // The agenda tells the leader when to start the next batch: at once if there is a backlog, or else when a wait
        // ends.
        *self.agenda =
            Agenda { is_caught_up: !self.has_backlog, wait_ends_at: self.wait_ends_at.get(), current_job: None };
        self.decisions
    }

    /// Makes a decision and applies it.
    pub fn emit(&mut self, event: impl Into<Event>) {
        let event = event.into();
        self.world.0.apply(None, &event, self.adapters);
        self.bytes += self.world.applied_len();
        self.decisions.push(event);
    }

    /// Emits the state's digests. Computing them changes only the cached hashes of its pages.
    pub(in crate::rules) fn emit_roots(&mut self) {
        let rooted = StateRooted { upto: self.world.batch.index, roots: self.world.0.roots() };
        self.emit(rooted);
    }

    /// Returns the batch's decisions so far.
    pub fn decisions(&self) -> &[Event] {
        &self.decisions
    }

    /// Names the job that the following code is about, so that a panic can be blamed on it. Call it at the top of every
    /// loop over jobs. Emitting one of a job's events names that job too.
    pub fn working_on(&mut self, job: JobId) {
        self.agenda.current_job = Some((self.world.batch.index, job));
    }

    /// Runs a step that can wait, unless it is suspended because of a bug.
    pub(in crate::rules) fn step(&mut self, step: Step, run: impl FnOnce(&mut Self)) {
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
        self.has_backlog |= has_backlog;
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

    /// Tells the inquiry, if there is one, which rule lets a job have the next assignment.
    pub fn note_turn(&self, turn: Turn) {
        if let Some(inquiry) = self.inquiry {
            inquiry.borrow_mut().turn = Some(turn);
        }
    }

    /// Tells the inquiry how an agent has been chosen. `describe` is called only if that is of interest.
    pub fn note_placement(&self, describe: impl FnOnce() -> Placement) {
        if let Some(inquiry) = self.inquiry
            && inquiry.borrow().is_near(&self.world)
        {
            let placement = describe();
            inquiry.borrow_mut().placements.push(placement);
        }
    }

    /// Tells the inquiry, if there is one, that the next event assigns shards of a job to an agent.
    pub fn note_assignment(&self, job: JobId, agent: AgentId) {
        if let Some(inquiry) = self.inquiry {
            let is_backfill = matches!(self.withheld.get(&agent), Some(Withheld::Until(_)));
            inquiry.borrow_mut().conclude(&self.world, (job, agent), is_backfill);
        }
    }

    /// Returns whether the batch may assign more shards.
    pub fn may_assign(&mut self) -> bool {
        self.world.cluster.accepts_work() && !self.defer_if(self.assignable == 0) && !self.is_full()
    }
}
