//! Chooses the voters, given the leader's view of the cluster. Pure.
//!
//! The number of voters is always odd: an even number tolerates no more failures than the odd number below it and adds
//! one more node that can fail. A spare node is held in *reserve*. It replicates the log, and is promoted when a voter
//! is lost or another node joins.

use forge_event::NodeId;
use forge_log::{Health, PeerStatus, Status};
use std::collections::BTreeSet;

/// A learner can be promoted only if it has responded to a heartbeat this recently.
const HEARD_MS_MAX: u64 = forge_network::round_trips(2).as_millis() as u64;
/// A learner can be promoted only if it is at most this many entries behind.
const LAG_MAX: u64 = 64;
/// A voter that is silent or stalled for this long can be replaced by a reserve node.
const LOST_MS: u64 = 5_000;

/// A node's priority for a voting seat, highest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Priority {
    Leader,
    Voter,
    /// A learner that is responsive and caught up.
    Ready,
    LostVoter,
}

/// Returns a member's priority for a voting seat, or `None` for a learner that cannot be promoted yet.
fn priority(member: &PeerStatus, status: &Status) -> Option<Priority> {
    let silent_ms = member.silent_ms(&status.role).unwrap_or(0);
    let is_ready = member.heard_ms.is_some_and(|ms| ms <= HEARD_MS_MAX)
        && member.stalled_ms <= HEARD_MS_MAX
        && member.matched.is_some()
        && member.lag.is_some_and(|lag| lag <= LAG_MAX);
    if !member.voter {
        is_ready.then_some(Priority::Ready)
    } else if member.node == status.node {
        Some(Priority::Leader)
    } else if silent_ms.max(member.stalled_ms) > LOST_MS {
        Some(Priority::LostVoter)
    } else {
        Some(Priority::Voter)
    }
}

/// Returns the subset of `members` that should vote, or an empty set if none can.
///
/// Invariant: a non-empty result has an odd size, and every newly promoted voter is responsive and caught up.
pub fn choose(status: &Status, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let eligible = status.members.iter().filter(|m| members.contains(&m.node));
    let mut candidates: Vec<(Priority, NodeId)> =
        eligible.filter_map(|m| Some((priority(m, status)?, m.node))).collect();
    candidates.sort_unstable();
    if candidates.len().is_multiple_of(2) {
        // The best candidates sort first, so this makes the number odd by leaving out the worst.
        candidates.pop();
    }
    candidates.into_iter().map(|(_, node)| node).collect()
}

/// Returns the members that are eligible to vote but held in reserve.
pub fn reserve(status: &Status, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let chosen = choose(status, members);
    let ready =
        status.members.iter().filter(|m| members.contains(&m.node) && priority(m, status) == Some(Priority::Ready));
    ready.map(|m| m.node).filter(|node| !chosen.contains(node)).collect()
}

/// Returns the eligible voter with the most up-to-date log, other than this node. Healthy ones come first.
pub fn successor(status: &Status, can_lead: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let others = status.members.iter().filter(|m| m.voter && m.node != status.node && can_lead(m.node));
    others.max_by_key(|m| (status.health(m) == Health::Healthy, m.matched)).map(|m| m.node)
}

/// Returns the node that should lead after this one shuts down: a voter or a caught-up learner, healthy if possible.
pub fn handover_target(status: &Status, can_lead: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let candidates = status.members.iter().filter(|member| {
        let responds = member.silent_ms(&status.role).unwrap_or(0).max(member.stalled_ms) <= LOST_MS;
        let is_caught_up = member.matched.is_some() && member.lag <= Some(LAG_MAX);
        member.node != status.node && can_lead(member.node) && responds && (member.voter || is_caught_up)
    });
    let best =
        candidates.max_by_key(|member| (status.health(member) == Health::Healthy, member.voter, member.matched))?;
    Some(best.node)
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
        let status = status(words);
        let members = status.members.iter().map(|m| m.node).filter(|n| !removed.contains(&n.0)).collect();
        choose(&status, &members).into_iter().map(|n| n.0).collect()
    }

    #[test]
    fn voters_are_live_and_odd_in_number() {
        assert_eq!(chosen("1 2x", &[]), [1], "node 2 never started");
        assert_eq!(chosen("1 2r", &[]), [1], "two voters tolerate no failure");
        assert_eq!(chosen("1 2r 3x", &[]), [1]);
        assert_eq!(chosen("1 2r 3l", &[]), [1], "node 3 is lagging");
        assert_eq!(chosen("1 2r 3r", &[]), [1, 2, 3], "both learners are promoted together");
        assert_eq!(chosen("1 2 3 4r", &[]), [1, 2, 3]);
        assert_eq!(chosen("1 2 3 4r 5r", &[]), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn lost_voter_keeps_its_seat_until_a_replacement_is_ready() {
        assert_eq!(chosen("1 2 3-", &[]), [1, 2, 3]);
        assert_eq!(chosen("1 2 3- 4x", &[]), [1, 2, 3]);
        assert_eq!(chosen("1 2 3- 4r", &[]), [1, 2, 4]);
        assert_eq!(chosen("1 2 4 3r", &[]), [1, 2, 4], "a returning node is held in reserve");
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
    fn leader_hands_over_to_a_voter_or_else_to_a_learner_that_has_caught_up() {
        let target = |words| handover_target(&status(words), |_| true).map(|node| node.0);
        assert_eq!(target("1 2 3- 4r"), Some(2));
        assert_eq!(target("1 2r 3l"), Some(2));
        assert_eq!(target("1 2- 3s 4x 5l"), None);
    }

    #[test]
    fn voter_that_responds_but_stores_nothing_does_not_count() {
        assert_eq!(status("1 2 3").failure_tolerance(), Some(1));
        assert_eq!(status("1 2 3s").failure_tolerance(), Some(0));
        assert_eq!(status("1 2 3 4 5- 6r").failure_tolerance(), Some(1));
        assert_eq!(chosen("1 2 3s 4r", &[]), [1, 2, 4]);
    }

    #[test]
    fn removed_nodes_do_not_vote() {
        assert_eq!(chosen("1 2 3", &[3]), [1]);
        assert_eq!(chosen("3 1 2", &[2]), [3], "the leader keeps its vote");
        assert_eq!(chosen("1 2 3 4r", &[3]), [1, 2, 4]);
        assert_eq!(chosen("1 2r", &[1]), [2], "the leader itself is removed");
        assert!(chosen("1 2x", &[1]).is_empty(), "no remaining node is eligible");
    }

    #[test]
    fn spare_node_is_held_in_reserve() {
        let reserve = |words: &str| {
            let status = status(words);
            let members = status.members.iter().map(|m| m.node).collect();
            reserve(&status, &members).into_iter().map(|n| n.0).collect::<Vec<_>>()
        };
        assert_eq!(reserve("1 2r"), [2]);
        assert_eq!(reserve("1 2r 3x"), [2]);
        assert!(reserve("1 2r 3r").is_empty(), "both learners are about to be promoted");
        assert_eq!(reserve("1 2 3 4r"), [4]);
    }
}
