//! Records significant changes in the agents' load, network latency and bandwidth in the log.

use super::router::Sessions;
use crate::handle::Hub;
use forge_event::{AgentLink, AgentsObserved, Observation};
use forge_projections::Command;
use std::time::Duration;

/// How often the latency of the agents' connections is sampled. It should be short, because a distant agent's CPUs are
/// partly idle until the scheduler knows its latency.
const INTERVAL: Duration = Duration::from_secs(1);
/// Load and bandwidth are sampled once in this many intervals.
const ROUNDS: u32 = 5;
/// Maximum number of agents per event.
const AGENTS_MAX: usize = 512;
/// Load is rounded to a multiple of this, in permille.
const LOAD_STEP: u32 = 250;

/// Rounds a load to the nearest multiple of [`LOAD_STEP`], up to full load.
pub(super) fn quantise(load_permille: u32) -> u16 {
    ((load_permille.min(1000) + LOAD_STEP / 2) / LOAD_STEP * LOAD_STEP) as u16
}

/// Returns whether an agent's latency, bandwidth or use of the tunnel has changed by more than jitter would explain.
fn differs(last: AgentLink, current: AgentLink) -> bool {
    // Two delays are apart if they differ by more than the minimum delay and by more than 1/divisor of the larger one.
    let is_apart = |a: u32, b: u32, divisor| a.abs_diff(b) > AgentLink::DELAY_US_MIN.max(a.max(b) / divisor);
    is_apart(last.latency_us, current.latency_us, 4)
        || is_apart(last.quorum_us, current.quorum_us, 2)
        || last.download_bytes_per_s.abs_diff(current.download_bytes_per_s) > last.download_bytes_per_s / 3
        || last.is_tunnelled != current.is_tunnelled
}

/// Periodically records in the log the agents whose link or load has changed. Changes in load count only once per cycle
/// of `ROUNDS` rounds.
pub(super) async fn run(hub: &Hub, sessions: &Sessions) {
    for round in (1..=ROUNDS).cycle() {
        tokio::time::sleep(INTERVAL).await;
        let is_news = |last: Option<Observation>, current: Observation| {
            let has_load_changed =
                last.is_none_or(|last| last.load_permille.abs_diff(current.load_permille) > LOAD_STEP as u16);
            let recorded_link = last.map(|last| last.link).unwrap_or_default();
            // Once an agent's bandwidth is known, ignore changes to it except in the last round of each cycle. The
            // agent reports that value itself, and could otherwise cause an event in every round.
            let ignores_bandwidth = round != ROUNDS && recorded_link.download_bytes_per_s > 0;
            let link = if ignores_bandwidth {
                AgentLink { download_bytes_per_s: recorded_link.download_bytes_per_s, ..current.link }
            } else {
                current.link
            };
            differs(recorded_link, link) || (round == ROUNDS && has_load_changed)
        };
        for agents in sessions.observe(hub.quorum_delay(), is_news).chunks(AGENTS_MAX) {
            let fact = AgentsObserved { node: hub.node(), agents: agents.into() };
            if let Err(error) = hub.command(Command::Fact(fact.into())).await {
                tracing::debug!(?error, "failed to record observations of agents; will retry");
                break;
            }
            sessions.mark_recorded(agents);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_produces_no_events() {
        let link = |ms: u32| AgentLink { latency_us: 1000 * ms, ..AgentLink::default() };
        let changes = [(0, 15), (150, 190), (0, 40), (150, 100)].map(|(last, seen)| differs(link(last), link(seen)));
        assert_eq!(changes, [false, false, true, true]);
    }
}
