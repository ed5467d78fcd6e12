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
/// Once the decisions of an event batch take up this many bytes, all decisions that can wait are left for the next
/// batch. The rest of the batch's space is needed for its facts, which may fill half of it, and for the decisions about
/// those facts, which cannot wait.
const DECISION_BYTES_MAX: usize = BATCH_BYTES_MAX / 4;
/// Some scheduling searches examine only a random sample of the waiting items. This is how soon such a search is
/// repeated with a new sample, if no other event triggers it.
const RESAMPLE_AFTER: DurationMs = DurationMs(250);

/// What the leader remembers from deciding one event batch in order to know when to start the next. The log does not
/// record it, so it is kept outside the state, where applying an event cannot read it.
#[derive(Clone, Debug, Default)]
pub struct Agenda {
    /// Whether the last batch made all decisions that were due. It starts as `false`, because a new leader cannot know
    /// that.
    pub(in crate::rules) is_caught_up: bool,
    /// When a scheduling search of the last batch should be repeated.
    pub(in crate::rules) wait_ends_at: Option<Timestamp>,
    /// The job that the decision rules are working on, to be blamed if they panic, and the last event before they
    /// turned to that job.
    current_job: Option<(EventIndex, JobId)>,
}

impl Agenda {
    /// Returns the job that the rules worked on last in this batch, while applying an event or making a decision. It is
    /// the job that is blamed for a panic in the rules. After such a panic, `world` may be inconsistent, and only this
    /// function may read it.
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
    /// How many of the agents that lose their held earnings in this batch have been handled so far.
    pub forfeit_count: usize,
    /// How many of this batch's requests to adjust a job's reserved credits have been handled so far.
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

    /// Ends the batch and returns its decisions. It also records in the `Agenda` when the leader should start the next
    /// batch.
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

    /// Runs `run`, a group of decisions that can be postponed, unless that `step` is being skipped for a while because
    /// it has panicked.
    pub(in crate::rules) fn step(&mut self, step: Step, run: impl FnOnce(&mut Self)) {
        if self.world.cluster.suspended_steps(self.world.at).all(|suspended| suspended != step) {
            run(self);
        }
    }

    /// Returns whether this batch has so many decisions that those which can wait must be left for the next batch. If
    /// so, it also requests that next batch.
    pub fn is_full(&mut self) -> bool {
        self.defer_if(self.bytes >= DECISION_BYTES_MAX)
    }

    /// Requests another batch immediately if `has_backlog` is set. Returns `has_backlog`.
    pub fn defer_if(&mut self, has_backlog: bool) -> bool {
        self.has_backlog |= has_backlog;
        has_backlog
    }

    /// Asks the leader to start another event batch no later than `at`, when something that a rule is waiting for
    /// becomes due.
    pub fn wake_at(&self, at: Timestamp) {
        self.wait_ends_at.update(|earlier| Some(earlier.map_or(at, |earlier| earlier.min(at))));
    }

    /// Returns the items that a search should examine in this batch, when examining all of them could take too long. If
    /// some items are left out, a later batch is requested, which draws a new sample.
    ///
    /// `draw` returns a [sample](crate::collections::CowMap::sample) of the given size, using the given random numbers,
    /// and whether it has left any items out.
    pub fn sample<T>(&self, seen_max: usize, draw: impl FnOnce(usize, Random) -> (Vec<T>, bool)) -> Vec<T> {
        let (sample, is_partial) = draw(self.world.scheduler.search_limit(seen_max), Random(self.world.batch.seed()));
        if is_partial {
            self.wake_at(self.world.at.after(RESAMPLE_AFTER));
        }
        sample
    }

    /// Records which scheduling rule gives a job the next assignment. This has an effect only while a past batch is
    /// replayed to explain an assignment.
    pub fn note_turn(&self, turn: Turn) {
        if let Some(inquiry) = self.inquiry {
            inquiry.borrow_mut().turn = Some(turn);
        }
    }

    /// Records how an agent has been chosen for a shard. `describe` is called only while a past batch is replayed to
    /// explain an assignment, and this choice could be the one in question.
    pub fn note_placement(&self, describe: impl FnOnce() -> Placement) {
        if let Some(inquiry) = self.inquiry
            && inquiry.borrow().is_near(&self.world)
        {
            let placement = describe();
            inquiry.borrow_mut().placements.push(placement);
        }
    }

    /// Records that the next event assigns shards of `job` to `agent`. This has an effect only while a past batch is
    /// replayed to explain an assignment.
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
