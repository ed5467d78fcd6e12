//! A provider that retires one of its agents while that agent is at work.

use super::{Client, Response};
use forge_event::AgentRetired;

/// A retirement is rejected while the agent has unsigned results, so the provider tries up to this many times.
const TRY_COUNT_MAX: u32 = 20;

impl Client {
    /// Retires the newest agent that is not an anchor. The first agent is spared, because every plan relies on it.
    pub async fn run_provider(mut self) {
        let chosen = self.oracle.read(|world| {
            let candidates = world.agents.iter().skip(1).filter(|(_, agent)| !agent.anchor);
            candidates.map(|(id, _)| id).last()
        });
        let Some(agent) = chosen else { return };
        tokio::time::sleep(self.rng.ms(1_000, 10_000)).await;
        for number in 0..TRY_COUNT_MAX {
            if let Response::Done(_) = self.send(&format!("retire {number}"), &AgentRetired { agent }.into()).await {
                return self.trace.count_workload("agent retired");
            }
            tokio::time::sleep(self.rng.ms(0, 500)).await;
        }
    }
}
