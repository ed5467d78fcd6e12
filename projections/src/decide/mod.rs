//! Decisions: events that the policy derives from the state.
//!
//! The leader derives the decisions of a turn after its facts. Every replay derives them again and compares them with the
//! recorded ones, byte for byte. So a change here that alters any decision, also the text of a failure, needs a new [`RULES_VERSION`]
//! version with the old rule kept beside it.
//!
//! [`World::decide`] runs its steps in a fixed order. Each step folds its events at once, so the next one sees them.

mod assign;
mod backups;
mod earnings;
mod jobs;
mod placement;
mod results;
mod spot_checks;
mod time;
mod trust_level;

use crate::adapter::Adapters;
use crate::rejection::Rejection;
use crate::state::World;
use alloc::vec::Vec;
use forge_event::limits::SEGMENT_EVENTS;
use forge_event::*;

pub(crate) use assign::AVOID_MS;
pub use assign::LEASE_TIME_MAX;

/// Version of the rules. Every turn records it, and is applied and checked by the rules of its version.
///
/// * 2 (2026-12-18) refuses jobs without room at submission. Version 1 accepted them and failed them later.
/// * 3 (2026-12-20) has results computed again by other agents, and judges agents by that. An agent that waits for the hub gets
///   more leases. The jobs of a project take turns, slow agents come last, and their shards get backups.
/// * 4 (2026-12-20) compares agents by the time that they are expected to take, and counts GPUs. Videos are checked, and so are
///   implausible results.
/// * 5 (2026-12-20) no longer lets a single broken agent end jobs, and forgets what nobody needs any longer: the bytes of refused
///   results, and requirements that no open job has.
/// * 6 (2026-12-21) has results of trusted agents checked in groups, which begin every 50 ms while a job has other work. Version 5 took two
///   decisions for each result. An agent with many leases may hold more checks beside them, and a group has the time that all of its
///   shards need.
/// * 7 (2026-12-25) takes a removed agent's results out of earlier stages too, and discards and refunds stages that were planned on
///   wrong ones. What only that agent confirmed is checked again. The other agents of a convict's provider are quarantined also if they
///   just left, and checked more often afterwards. Agents that only fail are quarantined. A `critical` job needs two providers. A lease
///   has at least the time that the cost model asks for. An agent that an anchor refutes loses its pay, and one that loses a dispute
///   in the quarantine gets no more work. Builds of programs matter only for checks of videos. New agents get the partitions of removed ones.
/// * 8 (2026-12-25) checks 5 % of the results instead of 8 %, and more for a while after a wrong one was found. Confirmations in the quarantine no
///   longer count for a job's error bound. Agents that answer at once cannot shorten the leases of their class. In a dispute, an anchor
///   that did not answer is asked once more. Quarantined agents get no backups.
///
/// What else changed depends on facts that older logs do not hold.
pub const RULES_VERSION: RulesVersion = RulesVersion(8);

/// Leases that one turn ends because of time, a lost agent or an ended job.
const ENDED_LEASES_MAX: usize = 4096;
/// Shards that one turn assigns.
const ASSIGNED_SHARDS_MAX: u64 = 8192;
/// Requeued shards that one turn considers.
const RETRIES_SEEN_MAX: usize = 4096;
/// Size of decisions after which the turn starts nothing that can wait. Facts take up to half a turn, and the decisions about
/// them cannot wait. Units: bytes.
const DECISION_BYTES_MAX: usize = limits::BATCH_BYTES_MAX / 4;

/// Derives the decisions of one turn.
struct Decider<'a> {
    world: &'a mut World,
    adapters: &'a dyn Adapters,
    decided: Vec<Event>,
    bytes: usize,
}

impl Decider<'_> {
    /// Takes a decision, and folds it.
    fn push(&mut self, event: impl Into<Event>) {
        let event = event.into();
        self.world.apply(None, &event, self.adapters);
        self.bytes += self.world.applied_len();
        self.decided.push(event);
    }

    /// Whether work that can wait is left to the next turn.
    fn is_spent(&mut self) -> bool {
        let spent = self.bytes >= DECISION_BYTES_MAX;
        self.world.batch.leftover |= spent;
        spent
    }

    /// Records the roots of the state in the first turn after each [`SEGMENT_EVENTS`] events, so that replicas compare them.
    fn root(&mut self) {
        let events = self.world.head.events;
        if events / SEGMENT_EVENTS > self.world.cluster.rooted_upto.0 / SEGMENT_EVENTS {
            let upto = self.world.batch.index;
            let roots = self.world.roots();
            self.push(StateRooted { upto, roots });
        }
    }
}

impl World {
    /// Derives the decisions of the running turn, and folds them.
    pub fn decide(&mut self, adapters: &dyn Adapters) -> Vec<Event> {
        let mut decider = Decider { world: self, adapters, decided: Vec::new(), bytes: 0 };
        decider.root();
        decider.results();
        decider.raced();
        decider.requeue_ended_leases();
        decider.verdicts();
        decider.requested_trust_levels();
        decider.failing_agents();
        decider.spot_checks();
        decider.successes();
        decider.cancellations();
        decider.failures();
        decider.unsigned_results();
        decider.lost_agents();
        decider.expired_leases();
        decider.ended_jobs();
        decider.recalls();
        decider.admissions();
        decider.pay(None);
        decider.forfeits();
        decider.earnings();
        decider.assignments();
        // Assigning audits can end a dispute, and cost an agent its pay.
        decider.forfeits();
        // The later steps can also pick results for checking. These checks get their agents in the next turn.
        decider.world.batch.leftover |= !decider.world.batch.spot_checks_due.is_empty();
        decider.spot_checks();
        decider.comparisons();
        let decided = decider.decided;
        self.batch.assert_settled();
        decided
    }

    /// Admits facts, and derives their turn. The state is then ready for [`World::finish_batch`].
    ///
    /// # Errors
    /// The first rejection. The state is then of no use.
    pub fn derive_batch(
        &mut self,
        at: Timestamp,
        salt: [u8; 32],
        facts: Vec<Fact>,
        adapters: &dyn Adapters,
    ) -> Result<EventBatch, Rejection> {
        self.begin_batch(at, salt, RULES_VERSION);
        for fact in &facts {
            self.admit(fact, at, adapters)?;
            self.apply(fact.origin.as_ref(), &fact.event, adapters);
        }
        let decisions = self.decide(adapters);
        Ok(EventBatch { expected: self.head, at, salt, rules_version: RULES_VERSION, facts, decisions })
    }

    /// When `decide` next has something to do, if no fact comes before. `None`: never.
    pub fn next_decision_time(&self) -> Option<Timestamp> {
        let waiting = [self.scheduler.left_agents.len(), self.scheduler.ended_jobs.len(), self.jobs.payable.len()];
        if self.batch.leftover || waiting.into_iter().any(|n| n > 0) {
            return Some(self.at);
        }
        let stored = [
            self.scheduler.leases.next_deadline(),
            self.scheduler.graces.first().map(|((base, _), ())| *base),
            self.scheduler.seal_waits.first().map(|((base, _), ())| *base),
        ];
        let stored = stored.into_iter().flatten().map(|base| self.cluster.deadline_of(base));
        let fixed = self.jobs.deadlines.first().map(|((at, _), ())| *at);
        let fixed = fixed.into_iter().chain(self.next_spot_check_time()).chain(self.next_slow_time());
        let fixed = fixed.chain(self.added.warranties.next_end());
        let fixed = fixed.chain(self.added.budgets.next_day(self.at)).min();
        stored.chain(fixed).chain(self.next_retry_time()).min()
    }
}
