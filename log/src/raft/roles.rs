//! Publishes the node's role and fatal errors from Raft's metrics.

use crate::log::Fault;
use crate::role::{Role, RoleState};
use crate::types::Types;
use forge_event::NodeId;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::metrics::RaftServerMetrics;
use openraft::{RaftMetrics, ServerState};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// How often the role is polled in the absence of notifications.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A watch channel with openraft's metrics.
pub type Metrics = WatchReceiverOf<Types, RaftMetrics<Types>>;
type ServerMetrics = WatchReceiverOf<Types, RaftServerMetrics<Types>>;

/// Publishes this node's role, and any fault, until Raft stops. It waits on `server`, which changes only with the role,
/// because `metrics` changes with every entry.
pub async fn run(
    metrics: Metrics,
    mut server: ServerMetrics,
    role: watch::Sender<Role>,
    fault: watch::Sender<Option<Fault>>,
) {
    let mut is_channel_closed = false;
    // `publish` returns `true` once Raft has stopped. It comes first so that it runs once more after the channel
    // closes.
    while !publish(&metrics, &role, &fault) && !is_channel_closed {
        is_channel_closed = matches!(timeout(POLL_INTERVAL, server.changed()).await, Ok(Err(_)));
    }
    role.send_modify(|role| role.state = RoleState::Stopped);
}

/// Publishes the current role. Returns `true` if Raft has stopped.
fn publish(metrics: &Metrics, role: &watch::Sender<Role>, fault: &watch::Sender<Option<Fault>>) -> bool {
    let latest = metrics.borrow_watched();
    role.send_if_modified(|role| {
        let next = next_role(role, &latest);
        std::mem::replace(role, next) != next
    });
    match &latest.running_state {
        Ok(()) => return false,
        // An orderly shutdown is not a fault.
        Err(Fatal::Stopped) => {}
        Err(fatal) => {
            fault.send_if_modified(|fault| {
                let is_first = fault.is_none();
                fault.get_or_insert_with(|| Fault { what: fatal.to_string() });
                is_first
            });
        }
    }
    true
}

/// Derives the node's role from Raft's metrics. `role` is the one that was published last.
fn next_role(role: &Role, metrics: &RaftMetrics<Types>) -> Role {
    let term = metrics.current_term;
    let state = match metrics.state {
        _ if metrics.running_state.is_err() => RoleState::Stopped,
        ServerState::Leader => match role.state {
            RoleState::Leader { .. } if role.term == term => role.state,
            // This node has just been elected. The hub appends nothing until it sees this role, so the current end of
            // the log is still its end at the election.
            _ => {
                RoleState::Leader { last_index_at_election: metrics.last_log_index.unwrap_or(0), since: Instant::now() }
            }
        },
        ServerState::Follower => RoleState::Follower,
        ServerState::Learner => RoleState::Learner,
        ServerState::Candidate => RoleState::Candidate,
        ServerState::Shutdown => RoleState::Stopped,
    };
    Role { term, leader: metrics.current_leader.map(NodeId), state }
}
