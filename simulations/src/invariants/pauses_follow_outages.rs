//! Leases pause only when no agent is connected, and resume soon after agents have stopped returning.

use super::{Invariant, Observation, ensure};
use forge_event::{DurationMs, Elapsed, Event};

const RETURN_TIME: DurationMs = DurationMs(15_000);

#[derive(Default)]
pub struct PausesFollowOutages {
    /// When an agent last connected, or the hub last became able to admit one.
    admitted_at: Elapsed,
}

impl Invariant for PausesFollowOutages {
    fn name(&self) -> &'static str {
        "pauses_follow_outages"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let connected_count = world.agents.connected_count();
        for (index, event) in batch.batch.events() {
            match event {
                Event::AgentJoined(_) | Event::LeaderStarted(_) | Event::LeaderResumed(_) => {
                    self.admitted_at = world.elapsed();
                }
                Event::LeasesPaused(_) if connected_count > 0 => {
                    return Err(format!(
                        "event {index} paused the leases while {connected_count} agents were connected"
                    ));
                }
                _ => {}
            }
        }
        if world.agents.losses().paused_by().is_none() || connected_count == 0 {
            return Ok(());
        }
        let waited = world.elapsed().since(self.admitted_at);
        ensure(waited <= RETURN_TIME, || format!("leases are still paused {} ms after an agent connected", waited.0))
    }
}
