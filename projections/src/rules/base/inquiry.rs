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

/// The scheduler chooses an agent at most this many events before the `shard.assigned` event that records the choice.
/// The events in between reserve credits.
const EVENTS_AHEAD_MAX: u64 = 8;

/// The scheduling rule through which a job got an assignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    /// The job was reached in the ordinary order of the queue.
    Queue,
    /// The job was reached in an earlier pass over the queue, which serves only users who are below their fair share.
    BelowShare,
    /// Other tasks were preempted for the job.
    RoomWasMade,
    /// The job kept CPUs that it had just freed, because its Python worker processes were still running there.
    WarmWorkers,
}

/// Why the scheduler chose a different agent than the one with the lowest cost (expected time to a result).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Preference {
    /// The agent with the lowest cost would have shut down before the task's time limit.
    StaysLonger,
    /// The chosen agent is an anchor, which the operator trusts. Any other agent's result would have needed
    /// confirmation.
    Anchor,
    /// The chosen agent would compute the shard on a GPU.
    Gpu,
    /// The chosen agent had already built the task's software, or the task was being moved to it. No other agent was
    /// considered.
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
    /// The scheduling rule through which the job got the assignment, or `None` if the assignment did not come from the
    /// queue.
    pub turn: Option<Turn>,
    /// How the agent was chosen. `None` for a spot check, and for an attempt that was given back to the agent that was
    /// running it.
    pub placement: Option<Placement>,
    /// Whether the agent was being kept free for a larger shard.
    pub is_backfill: bool,
}

/// Collects the scheduler's reasons for one assignment, while the assignment's event batch is decided again in order to
/// explain it.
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

    /// Returns whether the assignment that is being explained is at most a few events ahead, so that an agent which the
    /// scheduler chooses now could be its agent.
    pub(super) fn is_near(&self, world: &World) -> bool {
        (1..=EVENTS_AHEAD_MAX).contains(&self.index.0.saturating_sub(world.batch.index.0))
    }

    /// Records that the next event assigns shards of a job to an agent. If that event is the assignment that is being
    /// explained, the reasons collected so far become the `findings`. Otherwise they are discarded.
    pub(super) fn conclude(&mut self, world: &World, (job, agent): (JobId, AgentId), is_backfill: bool) {
        let turn = self.turn.take();
        let placements = core::mem::take(&mut self.placements);
        if world.batch.index.0 + 1 == self.index.0 {
            let placement = placements.into_iter().rfind(|placement| (placement.job, placement.agent) == (job, agent));
            self.findings = Some(Findings { world: world.clone(), turn, placement, is_backfill });
        }
    }
}
