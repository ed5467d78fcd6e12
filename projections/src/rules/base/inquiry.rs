//! Watching the scheduler make one assignment, in order to explain it afterwards.
//!
//! The log says that a shard went to an agent, but not why. Logging the reasons would multiply its size for answers
//! that are rarely wanted. Every decision can be derived again, though. So to explain an assignment, its batch is
//! decided once more from the state before it, with an [`Inquiry`] that the scheduler's own code reports to. A leader
//! has no inquiry, and skips all of that.

use crate::scheduler::Comparison;
use crate::world::World;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{AgentId, EventIndex, JobId};

/// An agent is chosen at most this many events before its assignment. The events in between reserve credits.
const EVENTS_AHEAD_MAX: u64 = 8;

/// Which rule has let a job be served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    /// A pass over the queue has reached the job.
    Queue,
    /// The same, in the pass for the people who are below their fair share.
    BelowShare,
    /// Other tasks were preempted for the job.
    RoomWasMade,
    /// The job has just freed the CPUs, and its Python workers are still there.
    WarmWorkers,
}

/// Why the scheduler took another agent than the one with the lowest cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Preference {
    /// The cheapest would have shut down before the task's time limit.
    StaysLonger,
    /// The result would have needed confirmation, unless it came from an anchor.
    Anchor,
    /// The agent had built the task's software, or the task was moving to it. Nobody else was considered.
    Prepared,
}

/// How an agent was chosen for a shard.
#[derive(Clone, Debug)]
pub struct Placement {
    pub job: JobId,
    pub agent: AgentId,
    pub preference: Option<Preference>,
    pub candidates: BTreeMap<AgentId, Comparison>,
    /// The other agents, by the reason that ruled them out.
    pub others: BTreeMap<String, Vec<AgentId>>,
}

/// What the scheduler knew when it made the assignment.
pub struct Findings {
    /// The state just before the assignment.
    pub world: World,
    /// `None` if the assignment did not come from the queue.
    pub turn: Option<Turn>,
    /// `None` for a spot check, and for an attempt that was given back to its agent.
    pub placement: Option<Placement>,
    /// Whether the agent was being kept free for a larger shard.
    pub is_backfill: bool,
}

/// Collects what leads up to one assignment.
pub struct Inquiry {
    /// The `shard.assigned` event in question.
    index: EventIndex,
    /// The rule and the placements that the scheduler has reported since the previous assignment.
    pub(super) turn: Option<Turn>,
    pub(super) placements: Vec<Placement>,
    pub findings: Option<Findings>,
}

impl Inquiry {
    pub fn about(index: EventIndex) -> Inquiry {
        Inquiry { index, turn: None, placements: Vec::new(), findings: None }
    }

    /// Returns whether an agent that is chosen now could be the one in question.
    pub(super) fn is_near(&self, world: &World) -> bool {
        (1..=EVENTS_AHEAD_MAX).contains(&self.index.0.saturating_sub(world.batch.index.0))
    }

    /// Takes note that the next event assigns shards of a job to an agent.
    pub(super) fn conclude(&mut self, world: &World, (job, agent): (JobId, AgentId), is_backfill: bool) {
        let turn = self.turn.take();
        let placements = core::mem::take(&mut self.placements);
        if world.batch.index.0 + 1 == self.index.0 {
            let placement = placements.into_iter().rfind(|placement| (placement.job, placement.agent) == (job, agent));
            self.findings = Some(Findings { world: world.clone(), turn, placement, is_backfill });
        }
    }
}
