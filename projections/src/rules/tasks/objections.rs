//! Reasons for not giving a task to an agent, even though that agent meets the task's requirements.

use super::{in_place, verifiers};
use crate::demand::Demand;
use crate::rules::base::candidates::Objection;
use crate::world::World;
use core::cell::LazyCell;
use forge_event::{AgentId, JobId, ShardIndex, Timestamp};

/// Returns a function that says why a task should not go to a given agent, or returns `None` if it may. If a reason is
/// temporary, `wake_at` is called with the time at which it may end.
pub fn objections(
    world: &World,
    task: (JobId, ShardIndex),
    demand: &Demand,
    wake_at: impl Fn(Timestamp) + Copy,
) -> impl Fn(AgentId) -> Option<Objection> {
    // Preparing this function takes a search of the agents, so do that only if it is needed.
    let as_verifier = LazyCell::new(move || verifiers::objections(world, task, demand, wake_at));
    move |agent| in_place::objection(world, task, agent, wake_at).or_else(|| (*as_verifier)(agent))
}
