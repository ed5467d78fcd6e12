//! Records significant changes in agent latency and load in the log.

use super::router::Sessions;
use crate::handle::Hub;
use forge_event::AgentsObserved;
use forge_projections::Command;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of agents per event.
const AGENTS_MAX: usize = 512;
/// Load is rounded to a multiple of this, in permille.
const LOAD_STEP: u32 = 250;
/// Latencies below this are treated as equal.
const LATENCY_FLOOR_US: u32 = 1024;

/// Latency (a power of two, in microseconds), load (rounded to steps).
pub(super) type Load = (u32, u16);

pub(super) fn quantise(rtt: Duration, load_permille: u32) -> Load {
    let latency = u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX).clamp(LATENCY_FLOOR_US, 1 << 31);
    let load = (load_permille.min(1000) + LOAD_STEP / 2) / LOAD_STEP * LOAD_STEP;
    (1 << latency.ilog2(), load as u16)
}

/// Returns whether a change is worth an event. A value must move by more than one step, so that jitter around a step
/// boundary produces no events.
pub(super) fn differs(last: Option<Load>, seen: Load) -> bool {
    let Some(last) = last else { return true };
    let steps = |a: u32, b: u32| a.max(1).ilog2().abs_diff(b.max(1).ilog2());
    steps(last.0, seen.0) > 1 || last.1.abs_diff(seen.1) > LOAD_STEP as u16
}

/// Periodically records the loads that have changed.
pub(super) async fn run(hub: &Hub, sessions: &Sessions) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        loop {
            let agents = sessions.changed_loads(AGENTS_MAX);
            let last = agents.len() < AGENTS_MAX;
            if !agents.is_empty() {
                let fact = AgentsObserved { node: hub.node(), agents: agents.clone() };
                if let Err(error) = hub.command(Command::Fact(fact.into())).await {
                    tracing::debug!(?error, "failed to record agent load; will retry");
                    break;
                }
                sessions.loads_recorded(&agents);
            }
            if last {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_around_a_step_boundary_produces_no_events() {
        let seen = |us| quantise(Duration::from_micros(us), 0);
        assert!(differs(None, seen(10)));
        assert!(!differs(Some(seen(10)), seen(900)));
        assert!(!differs(Some(seen(4090)), seen(4100)));
        assert!(differs(Some(seen(2000)), seen(9000)));
    }
}
