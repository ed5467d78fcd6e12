//! The rules that span subsystems. They read any subsystem, and change one only through its methods.
//!
//! Every event goes through up to three phases, each of which has a router here:
//!
//! * [`admit`] checks a *fact*, which is an event from outside, against the state.
//! * [`apply`] folds an event, fact or decision, into the subsystems that it concerns.
//! * [`decide`] derives *decisions* from the state, in a fixed order of steps.
//!
//! For example, an agent delivers a result. `admit` checks that the fact `result.received` comes from a current
//! session, and `apply` adds the result to that agent's chain. `decide` finds that the agent still has the lease, and
//! emits `result.accepted`. Each decision is applied at once, so a later step sees that the result is unpaid and emits
//! `credit.accrued`, and a still later one sees the free CPU and emits `shard.assigned`.
//!
//! This file has the entry points. A leader begins a batch, admits and applies facts, decides and finishes the batch.
//! Every other node only folds what the log has recorded.
//!
//! # Layout
//!
//! There are two *execution models*. A built-in kind runs our own code, at a quoted price, and its results are folded
//! into one. A job of tasks runs the client's code, pays by time, and gets a row for each task. You can read either
//! model without the other, because imports point only downwards in this table, which `tests/tidy` checks:
//!
//! | Module | Contents |
//! |---|---|
//! | the routers, and the other files here | Events that concern no single job: users, consent, deletion, pools, upgrades |
//! | [`lifecycle`] | What happens to every job, lease and result |
//! | [`execution`] | The choice between the two models |
//! | [`builtin`] and [`tasks`], side by side | The rules of one model |
//! | [`base`] | What both models need |
//!
//! The one way back up is [`Decider::emit`](base::decider::Decider::emit), which applies a decision through the router.
//!
//! A function that takes `&mut World` applies an event, and is named after that event. A function that takes a
//! `Decider` decides. It can read the state, but can change the state only by emitting an event.

mod admit;
mod apply;
mod base;
mod blob_quota;
mod builtin;
mod consent;
mod decide;
mod deletion;
mod execution;
mod faults;
mod lifecycle;
mod permissions;
mod pools;
mod provider_keys;
mod task_leases;
mod tasks;
mod upgrades;
mod users;

pub use base::candidates::Objection;
pub(crate) use base::candidates::candidates;
pub use base::decider::Agenda;
pub(crate) use base::inquiry::{Findings, Placement, Preference, Turn};
pub(crate) use base::served_keys::explain_unserved;
pub(crate) use base::unmet_requirement::UnmetRequirement;
pub(crate) use builtin::pricing::{stage_cost, stage_price};
pub use deletion::undeletable;
pub use execution::recall_results;
pub(crate) use execution::reservation;
pub use lifecycle::jobs::admit::{
    REMAINING_SHARDS_MAX, UNFINISHED_JOBS_MIN, check_changes, check_inputs, check_job_count, check_verifiable,
};
pub use lifecycle::jobs::dependencies::{check_dependency, require_ordinary};
pub use lifecycle::scheduling::objections::objections;
pub(crate) use lifecycle::scheduling::preemption::could_make_room;
pub(crate) use tasks::escrow::Escrow;
pub use tasks::escrow::UNOBSERVED_TIME_MAX;
pub use upgrades::{Incompatible, leader_started};

use crate::adapter::Adapters;
use crate::rejection::{Admitted, Rejection};
use crate::tenants::next_midnight;
use crate::world::{EventMetadata, World};
use alloc::vec::Vec;
use forge_event::codec::EventSpans;
use forge_event::{
    Clocks, Digest, Event, EventBatch, EventIndex, Fact, Head, JobId, JobSubmitted, RequestOrigin, RulesVersion,
    Timestamp, Version, codec,
};

/// The version of the rules, which every batch records.
///
/// A replay derives each decision again and compares it byte for byte. So raise this with any change to `admit` or
/// `decide`. Folding ignores it: a change to `apply` or to the state needs a new cluster format.
pub const RULES_VERSION: RulesVersion = RulesVersion(50);

/// Checks that this build has a job's version of its kind. Before an upgrade is complete, a later version will do.
fn require_adapter(world: &World, job: JobId, e: &JobSubmitted, adapters: &dyn Adapters) -> Result<(), Incompatible> {
    let is_upgrading =
        world.has_earlier_format() || world.is_import_unrecorded() || world.jobs.first_outdated().is_some();
    let has_later = || adapters.newest(&e.kind).is_some_and(|adapter| adapter.version() > e.adapter_version);
    if adapters.adapter(&e.kind, e.adapter_version).is_some() || is_upgrading && has_later() {
        return Ok(());
    }
    Err(Incompatible::Adapter { job, kind: e.kind.clone(), version: e.adapter_version })
}

/// Checks that this build can apply an event batch: the batch has the state's cluster format and does not come after
/// its last batch (an upgrade's barrier), and the build has the adapter of each job that the batch submits.
pub(crate) fn check_compatible(world: &World, batch: &EventBatch, adapters: &dyn Adapters) -> Result<(), Incompatible> {
    upgrades::check_format(world, batch)?;
    for (index, event) in batch.events().take(batch.facts.len()) {
        if let Event::JobSubmitted(e) = event {
            require_adapter(world, JobId::from_event(index), e, adapters)?;
        }
    }
    Ok(())
}

/// A batch that was read from the log.
#[derive(Clone, Copy, Debug)]
pub struct RecordedBatch<'a> {
    pub batch: &'a EventBatch,
    pub frame: &'a [u8],
    /// The head of the log after the batch.
    pub head: Head,
    /// Where each event is in `frame`, which saves encoding it again.
    pub spans: Option<&'a EventSpans>,
}

impl<'a> RecordedBatch<'a> {
    /// Pairs a batch with the frame that it was decoded from.
    pub fn new(batch: &'a EventBatch, frame: &'a [u8]) -> Self {
        RecordedBatch { batch, frame, head: batch.expected.after(frame, batch.len()), spans: None }
    }
}

impl World {
    /// Checks that this build can run all unfinished jobs. Call it on a state that was loaded from a snapshot.
    ///
    /// # Errors
    /// If an unfinished job needs an adapter version that this build lacks.  Finished jobs need none.
    pub fn check_unfinished_jobs(&self, adapters: &dyn Adapters) -> Result<(), Incompatible> {
        for (id, job) in self.jobs.iter() {
            if job.ended.is_none() {
                require_adapter(self, id, &job.submitted, adapters)?;
            }
        }
        Ok(())
    }

    /// Folds a batch from the log: its facts, then its decisions as recorded.
    ///
    /// # Errors
    /// If the batch follows the last batch of the current cluster format (an upgrade's barrier), or needs an adapter
    /// that this build lacks. The state is then unchanged.
    ///
    /// # Panics
    /// If the batch does not follow this state's head, or as [`World::apply`] does.
    pub fn fold(&mut self, recorded: RecordedBatch<'_>, adapters: &dyn Adapters) -> Result<(), Incompatible> {
        self.fold_observed(recorded, adapters, |_, _, _, _, _| ())
    }

    /// Like [`World::fold`], but calls `observe` with each event and the state right after it.
    ///
    /// # Errors
    /// If the batch follows the last batch of the current cluster format (an upgrade's barrier), or needs an adapter
    /// that this build lacks.
    pub fn fold_observed(
        &mut self,
        recorded: RecordedBatch<'_>,
        adapters: &dyn Adapters,
        mut observe: impl FnMut(EventIndex, Option<&RequestOrigin>, &Event, &EventMetadata, &World),
    ) -> Result<(), Incompatible> {
        let RecordedBatch { batch, frame, head, spans } = recorded;
        assert!(batch.expected == self.head, "a batch must follow the head that it expects");
        if self.head.batches == 0 && forge_event::applies_format(forge_event::CLUSTER_FORMAT, batch.version.format) {
            self.cluster.versions_mut().begin_with(batch.version.format);
        }
        check_compatible(self, batch, adapters)?;
        self.begin_batch(batch.clocks(), batch.salt);
        // Each event's bytes are taken from the frame if their positions are known, which saves encoding it again.
        let mut encoded_events = spans.map(|spans| spans.events(frame));
        let facts = batch.facts.iter().map(|fact| (fact.origin.as_ref(), &fact.event));
        for (by, event) in facts.chain(batch.decisions.iter().map(|event| (None, event))) {
            let metadata = self.apply_encoded(by, event, encoded_events.as_mut().and_then(Iterator::next), adapters);
            observe(self.batch.index, by, event, &metadata, self);
        }
        self.end_batch(frame, head);
        Ok(())
    }

    /// Admits and applies facts, and derives the decisions of their batch. Call [`World::finish_batch`] next.
    ///
    /// # Errors
    /// The first rejection. The state must then be discarded.
    pub fn derive_batch(
        &mut self,
        now: Clocks,
        salt: [u8; 32],
        facts: Vec<Fact>,
        adapters: &dyn Adapters,
    ) -> Result<EventBatch, Rejection> {
        let Clocks { at, elapsed } = now;
        self.begin_batch(now, salt);
        for fact in &facts {
            self.admit(fact, at, adapters)?;
            self.apply(fact.origin.as_ref(), &fact.event, adapters);
        }
        // The agenda only tells a leader when to decide next, and does not affect the decisions, so it is thrown away.
        let decisions = self.decide(&mut Agenda::default(), adapters);
        Ok(EventBatch {
            version: Version::with_format(self.cluster.versions().format()),
            expected: self.head,
            at,
            elapsed,
            salt,
            rules_version: RULES_VERSION,
            facts,
            decisions,
        })
    }

    /// Begins a batch. `salt` seeds its random choices, and must be unpredictable to agents.
    ///
    /// # Panics
    /// If the elapsed time would go backwards.
    pub fn begin_batch(&mut self, now: Clocks, salt: [u8; 32]) {
        let is_new_day = next_midnight(now.at) != next_midnight(self.at);
        self.cluster.timeline_mut().advance(now);
        self.at = now.at;
        self.batch.begin(salt, EventIndex(self.head.events));
        // Pending work is what the previous batch's events left for that batch's decisions to do.
        self.clear_pending_work();
        // These three waits end without an event, so every node ends them here, by the batch's clock: the delay before
        // a retry, the limit on an agent that ran short of a resource, and the time for which a task counts as
        // starting.
        self.scheduler.end_backoffs(&self.jobs, now.elapsed);
        self.scheduler.end_shortages(now.elapsed);
        self.scheduler.expire_starts(now.elapsed);
        // Daily limits on credits start again at midnight UTC, so jobs that wait for that may be funded now.
        if is_new_day {
            for project in self.jobs.projects_awaiting_midnight().collect::<Vec<_>>() {
                lifecycle::jobs::funding::refresh(self, project);
            }
        }
        self.scheduler.refresh_claims(&self.jobs);
    }

    /// Checks whether the log accepts a fact, given all earlier facts of the current batch.
    ///
    /// # Errors
    /// The reason for rejecting it.
    pub fn admit(&self, fact: &Fact, at: Timestamp, adapters: &dyn Adapters) -> Admitted {
        admit::admit(self, fact, at, adapters)
    }

    /// Applies one event of the current batch. This never fails for an admitted fact or a derived decision.
    ///
    /// # Panics
    /// If the event is neither an admitted fact nor a derived decision, which means a forged log or a bug.
    pub fn apply(&mut self, by: Option<&RequestOrigin>, event: &Event, adapters: &dyn Adapters) -> EventMetadata {
        self.apply_encoded(by, event, None, adapters)
    }

    /// Applies one event of the current batch. `encoded` is its encoding, if the caller already has it.
    pub(crate) fn apply_encoded(
        &mut self,
        by: Option<&RequestOrigin>,
        event: &Event,
        encoded: Option<&[u8]>,
        adapters: &dyn Adapters,
    ) -> EventMetadata {
        // Pushing the event makes it the current one, which the rules refer to as `batch.index`. They fill in its
        // metadata as they apply it.
        self.batch.push(event, encoded);
        apply::apply(self, by, event, adapters);
        core::mem::take(&mut self.batch.metadata)
    }

    /// Records which job `admit` or `apply` is about to work on, so that a panic in the rules can be attributed to that
    /// job. Applying one of a job's events records the job in the same way.
    pub fn working_on(&mut self, job: JobId) {
        self.batch.current_job = Some((self.batch.index, job));
    }

    /// Returns the encoded size of the last applied event, in bytes.
    pub fn applied_len(&self) -> usize {
        self.batch.events().next_back().map_or(0, <[u8]>::len)
    }

    /// Derives and applies the decisions of the current event batch.
    ///
    /// `agenda` is only an output: it is overwritten with what the leader needs in order to know when to decide next.
    pub fn decide(&mut self, agenda: &mut Agenda, adapters: &dyn Adapters) -> Vec<Event> {
        decide::decide(self, agenda, adapters, None)
    }

    /// Derives the decisions of a recorded event batch again, in order to explain one of them. The batch must directly
    /// follow this state.
    ///
    /// Returns the decisions and, if the event at `index` is an assignment, what the scheduler found while making it.
    pub(crate) fn inquire(
        mut self,
        batch: &EventBatch,
        index: EventIndex,
        adapters: &dyn Adapters,
    ) -> (Vec<Event>, Option<Findings>) {
        self.begin_batch(batch.clocks(), batch.salt);
        for fact in &batch.facts {
            self.apply(fact.origin.as_ref(), &fact.event, adapters);
        }
        let inquiry = core::cell::RefCell::new(base::inquiry::Inquiry::about(index));
        let decisions = decide::decide(&mut self, &mut Agenda::default(), adapters, Some(&inquiry));
        (decisions, inquiry.into_inner().findings)
    }

    /// Returns when [`World::decide`] next has something to do in the absence of new facts, or `None` for never.
    pub fn next_decision_time(&self, agenda: &Agenda) -> Option<Timestamp> {
        decide::next_decision_time(self, agenda)
    }

    /// Ends the event batch whose decisions this state has just derived, and returns the batch encoded for the log.
    pub fn finish_batch(&mut self, batch: &EventBatch) -> Vec<u8> {
        let frame = codec::assemble_batch(batch, self.batch.events());
        self.end_batch(&frame, self.head.after(&frame, batch.len()));
        frame
    }

    /// Ends the current event batch, whose encoding is `frame`, and makes `head` the state's position in the log.
    pub(crate) fn end_batch(&mut self, frame: &[u8], head: Head) {
        if self.head.batches == 0 {
            self.genesis = Digest::of(frame);
        }
        self.head = head;
        // A job records the head of the log after the batch that finished it, and that head is known only now.
        self.record_endings();
        self.cluster.timeline_mut().end_batch();
        self.batch.end();
    }
}
