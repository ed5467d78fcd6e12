//! Spreads the agents evenly over the nodes again after a node has started.
//!
//! An agent connects to the nearest node, and to a random one among equally near nodes, so it is enough to make it
//! reconnect. Each agent is asked to reconnect at most once after each start of a node, because it may have good
//! reasons to come back to the same node.

use super::peers::{Peers, RunId};
use forge_event::EventIndex;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);
/// A node sheds agents only if its number of agent sessions exceeds the mean of all nodes by more than a tenth plus
/// this many.
const EXCESS_COUNT_MAX: usize = 16;
/// In each interval, a node asks at most its number of sessions divided by this to reconnect, and never more than
/// [`MOVES_MAX`].
const MOVES_DIVISOR: usize = 25;
const MOVES_MAX: usize = 100;

/// Returns how many of the `own_count` agents on this node should be asked to reconnect now, so that they spread over
/// the nodes.
fn move_count(own_count: usize, total_count: usize, node_count: usize) -> usize {
    let mean = total_count / node_count;
    let excess = own_count.saturating_sub(mean + mean / 10 + EXCESS_COUNT_MAX);
    excess.min(own_count.div_ceil(MOVES_DIVISOR)).min(MOVES_MAX)
}

/// Asks agents to reconnect whenever this node has too many of them, until the future is dropped. `redial(count,
/// index)` must end up to `count` of this node's sessions that began no later than event `index`.
pub async fn run(peers: Peers, redial: impl Fn(usize, EventIndex)) {
    let hub = &peers.hub;
    let mut known_runs: Vec<RunId> = Vec::new();
    let mut last_start = EventIndex(0);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let members: Vec<_> = hub.read(|world| {
            let serving = world.cluster.members().filter(|(_, node)| !node.addresses.agents.is_empty());
            serving.map(|(id, _)| id).collect()
        });
        let others = members.into_iter().filter(|node| *node != hub.node() && !peers.statuses().is_stopped(*node));
        let runs = Vec::from_iter(others.filter_map(|node| Some(peers.statuses().of(node)?.info.run)));
        if runs.iter().any(|run| !known_runs.contains(run)) {
            last_start = EventIndex(hub.read(|world| world.head.events));
        }
        known_runs = runs;
        // Without a leader, an agent could not start its new session.
        if known_runs.is_empty() || hub.working_leader().is_none() {
            continue;
        }
        let (own_count, total_count) =
            hub.read(|world| (world.agents.connected_to(hub.node()).count(), world.agents.connected_count() as usize));
        if let count @ 1.. = move_count(own_count, total_count, known_runs.len() + 1) {
            redial(count, last_start);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_excess_moves_and_only_gradually() {
        assert_eq!(move_count(20, 20, 3), 0, "a small fleet is left alone");
        assert_eq!(move_count(1100, 3000, 3), 0);
        assert_eq!(move_count(1500, 3000, 3), 60);
        assert_eq!(move_count(10_000, 10_000, 3), MOVES_MAX);
    }
}
