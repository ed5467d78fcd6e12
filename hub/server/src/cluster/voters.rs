//! Chooses which nodes vote in Raft, given the leader's view of the cluster. This module performs no I/O.
//!
//! A member votes from when it has caught up until it is removed. A removed node keeps its vote for as long as the
//! cluster would otherwise have only one voter, and so store writes on only one disk. That does not apply if the
//! operator has removed every node but one.

use forge_event::NodeId;
use forge_log::{Health, PeerStatus, Status};
use std::collections::BTreeSet;

/// A learner can be promoted only if it has responded to a heartbeat this recently.
const HEARD_MS_MAX: u64 = forge_network::round_trips(2).as_millis() as u64;
/// A learner can be promoted only if it is at most this many entries behind.
const LAG_MAX: u64 = 64;
/// A leader that is shutting down does not wait for a voter that has been silent or stalled for this long.
const LOST_MS: u64 = 5_000;
/// The smallest number of voters at which every committed write is stored on at least two disks.
pub const REDUNDANT_MIN: usize = 2;

/// Returns whether a learner is responsive and has caught up with the log.
fn has_caught_up(member: &PeerStatus) -> bool {
    member.heard_ms.is_some_and(|ms| ms <= HEARD_MS_MAX)
        && member.stalled_ms <= HEARD_MS_MAX
        && member.matched.is_some()
        && member.lag.is_some_and(|lag| lag <= LAG_MAX)
}

/// Returns the nodes that should vote.
pub fn choose(
    status: &Status,
    is_removed: impl Fn(NodeId) -> bool,
    has_files: impl Fn(NodeId) -> bool,
) -> BTreeSet<NodeId> {
    let current = status.voters();
    let staying: Vec<&PeerStatus> = status.members.iter().filter(|member| !is_removed(member.node)).collect();
    let able = staying.iter().filter(|member| member.voter || (has_caught_up(member) && has_files(member.node)));
    let next: BTreeSet<NodeId> = able.map(|member| member.node).collect();
    let must_stay_redundant = current.len() >= REDUNDANT_MIN && staying.len() >= REDUNDANT_MIN;
    let count_min = if must_stay_redundant { REDUNDANT_MIN } else { 1 };
    if next.len() >= count_min { next } else { current }
}

/// Returns the eligible voter with the most up-to-date log, other than this node. Healthy ones come first.
pub fn successor(status: &Status, can_lead: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let others = status.members.iter().filter(|m| m.voter && m.node != status.node && can_lead(m.node));
    others.max_by_key(|m| (status.health(m) == Health::Healthy, m.matched)).map(|m| m.node)
}

/// Returns the voter that should lead after this node shuts down, unless all others are lost.
pub fn handover_target(status: &Status, can_lead: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let responds = |member: &PeerStatus| member.silent_ms(&status.role).unwrap_or(0).max(member.stalled_ms) <= LOST_MS;
    successor(status, |node| can_lead(node) && status.members.iter().any(|m| m.node == node && responds(m)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_log::{Role, RoleState};
    use tokio::time::{Duration, Instant};

    /// Parses a cluster description: `1` is a voter, `1-` a lost voter, `1s` a stalled voter, `1r` a caught-up
    /// learner, `1l` a lagging learner and `1x` a node that never started. The first node is the leader.
    fn status(words: &str) -> Status {
        let since = Instant::now() - Duration::from_mins(1);
        let member = |word: &str| {
            let kind = word.trim_start_matches(|c: char| c.is_ascii_digit());
            let node = NodeId(word.trim_end_matches(kind).parse().expect("a number"));
            let (matched, lag, heard_ms) = match kind {
                "" | "r" => (Some(9), Some(0), Some(50)),
                "s" => (Some(8), Some(1), Some(50)),
                "l" => (Some(1), Some(5_000), Some(50)),
                "-" => (Some(9), Some(0), Some(8_000)),
                "x" => (None, Some(10), None),
                other => panic!("unknown suffix: {other}"),
            };
            let voter = matches!(kind, "" | "-" | "s");
            let stalled_ms = if kind == "s" { 8_000 } else { 0 };
            PeerStatus { node, address: "a".into(), voter, matched, lag, heard_ms, stalled_ms }
        };
        let members: Vec<PeerStatus> = words.split(' ').map(member).collect();
        let node = members[0].node;
        let state = RoleState::Leader { last_index_at_election: 1, since };
        Status {
            node,
            role: Role { term: 1, leader: Some(node), state },
            last_log: Some(9),
            committed: Some(9),
            applied: Some(9),
            snapshot: None,
            purged: None,
            members,
            changing: false,
            incomplete: false,
            repairing: false,
            storage_degraded: false,
            damaged: Vec::new(),
        }
    }

    fn chosen(words: &str, removed: &[u64]) -> Vec<u64> {
        choose(&status(words), |node| removed.contains(&node.0), |_| true).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn member_votes_once_it_has_caught_up() {
        assert_eq!(chosen("1 2x 3l", &[]), [1]);
        assert_eq!(chosen("1 2r 3l", &[]), [1, 2]);
        assert_eq!(chosen("1 2 3- 4r", &[]), [1, 2, 3, 4], "a lost voter stays until it is removed");
        assert_eq!(choose(&status("1 2r"), |_| false, |_| false).len(), 1, "node 2 lacks files");
    }

    #[test]
    fn successor_is_the_most_up_to_date_eligible_voter() {
        let mut status = status("1 2 3 4 5r");
        status.members[1].matched = Some(7);
        status.members[2].matched = Some(8);
        assert_eq!(successor(&status, |node| node.0 != 4), Some(NodeId(3)), "node 5 is not a voter");
        assert_eq!(successor(&status, |_| false), None);
    }

    #[test]
    fn leader_hands_over_only_to_a_voter_that_responds() {
        let target = |words| handover_target(&status(words), |_| true).map(|node| node.0);
        assert_eq!(target("1 2 3- 4r"), Some(2));
        assert_eq!(target("1 2- 3s 4r"), None);
    }

    #[test]
    fn voter_that_responds_but_stores_nothing_is_stalled() {
        let status = status("1 2 3s 4-");
        let health = Vec::from_iter(status.members.iter().map(|member| status.health(member)));
        assert_eq!(health, [Health::Healthy, Health::Healthy, Health::Stalled, Health::Lost]);
    }

    #[test]
    fn two_voters_remain_until_only_one_member_does() {
        assert_eq!(chosen("1 2 3", &[3]), [1, 2]);
        assert_eq!(chosen("1 2 3l", &[2]), [1, 2], "the replacement is not ready");
        assert_eq!(chosen("1 2 3r 4x", &[1, 2]), [1, 2]);
        assert_eq!(chosen("1 2 3r", &[2]), [1, 3]);
        assert_eq!(chosen("1 2", &[2]), [1]);
        assert_eq!(chosen("1 2r", &[1]), [2], "the only node moves");
        assert_eq!(chosen("1 2x", &[1]), [1]);
    }
}
