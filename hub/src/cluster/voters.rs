//! Chooses the nodes that vote, from the leader's view of the cluster. Pure.
//!
//! The number of voters is always odd. An even number tolerates no more failures than the odd number below it, and has
//! one more node that can fail: of two voters both are needed. A node that is left over is in *reserve*: it follows the
//! log, replaces a lost voter, or votes once another node makes the number odd.

use forge_event::NodeId;
use forge_log::{PeerStatus, Status};
use std::collections::BTreeSet;

/// A non-voter may become a voter if it answered a heartbeat within this time. Units: ms.
const HEARD_MS_MAX: u64 = 1_000;
/// A non-voter may become a voter if it is at most this far behind. Units: log entries.
const LAG_MAX: u64 = 64;
/// A voter that is silent for this long can be replaced by a node in reserve. Units: ms.
const LOST_MS: u64 = 5_000;

/// Who votes first if there are more candidates than places.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Claim {
    Leader,
    Voter,
    /// A non-voter that answers and is up to date.
    Ready,
    LostVoter,
}

fn claim(member: &PeerStatus, status: &Status) -> Option<Claim> {
    let silent_ms = member.silent_ms(&status.role).unwrap_or(0);
    let is_ready = member.heard_ms.is_some_and(|ms| ms <= HEARD_MS_MAX)
        && member.matched.is_some()
        && member.lag.is_some_and(|lag| lag <= LAG_MAX);
    match member.voter {
        true if member.node == status.node => Some(Claim::Leader),
        true if silent_ms > LOST_MS => Some(Claim::LostVoter),
        true => Some(Claim::Voter),
        false => is_ready.then_some(Claim::Ready),
    }
}

/// The nodes that should vote, of these `members`; empty if no member can.
///
/// Invariant: the number is odd, and all new voters answer and are up to date.
pub fn choose(status: &Status, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let known = status.members.iter().filter(|m| members.contains(&m.node));
    let mut claims: Vec<(Claim, NodeId)> = known.filter_map(|m| Some((claim(m, status)?, m.node))).collect();
    claims.sort_unstable();
    if claims.len().is_multiple_of(2) {
        claims.pop();
    }
    claims.into_iter().map(|(_, node)| node).collect()
}

/// Members that are able to vote but are kept in reserve.
pub fn reserve(status: &Status, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let chosen = choose(status, members);
    let ready = status.members.iter().filter(|m| members.contains(&m.node) && claim(m, status) == Some(Claim::Ready));
    ready.map(|m| m.node).filter(|node| !chosen.contains(node)).collect()
}

/// The voter that should lead after this node: of those that can, the one with the newest log.
pub fn successor(status: &Status, can_lead: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let others = status.members.iter().filter(|m| m.voter && m.node != status.node && can_lead(m.node));
    others.max_by_key(|m| m.matched).map(|m| m.node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_log::{Role, RoleState};
    use tokio::time::{Duration, Instant};

    /// Parses a cluster: `1` votes, `1-` votes and is lost, `1r` is ready to vote, `1l` is far behind, `1x` never ran.
    /// The first node is the leader.
    fn status(words: &str) -> Status {
        let since = Instant::now() - Duration::from_mins(1);
        let member = |word: &str| {
            let kind = word.trim_start_matches(|c: char| c.is_ascii_digit());
            let node = NodeId(word.trim_end_matches(kind).parse().expect("a number"));
            let (matched, lag, heard_ms) = match kind {
                "" | "r" => (Some(9), Some(0), Some(50)),
                "l" => (Some(1), Some(5_000), Some(50)),
                "-" => (Some(9), Some(0), Some(8_000)),
                "x" => (None, Some(10), None),
                other => panic!("no such kind: {other}"),
            };
            PeerStatus { node, address: "a".into(), voter: matches!(kind, "" | "-"), matched, lag, heard_ms }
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
    fn voters_are_running_and_their_number_is_odd() {
        assert_eq!(chosen("1 2x", &[]), [1], "a node that never ran");
        assert_eq!(chosen("1 2r", &[]), [1], "two voters would need each other");
        assert_eq!(chosen("1 2r 3x", &[]), [1]);
        assert_eq!(chosen("1 2r 3l", &[]), [1], "a learner that lags");
        assert_eq!(chosen("1 2r 3r", &[]), [1, 2, 3], "both at once");
        assert_eq!(chosen("1 2 3 4r", &[]), [1, 2, 3]);
        assert_eq!(chosen("1 2 3 4r 5r", &[]), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_lost_voter_keeps_its_place_until_another_node_can_take_it() {
        assert_eq!(chosen("1 2 3-", &[]), [1, 2, 3]);
        assert_eq!(chosen("1 2 3- 4x", &[]), [1, 2, 3]);
        assert_eq!(chosen("1 2 3- 4r", &[]), [1, 2, 4]);
        assert_eq!(chosen("1 2 4 3r", &[]), [1, 2, 4], "back again, it is in reserve");
    }

    #[test]
    fn the_most_recent_voter_that_can_lead_takes_over() {
        let mut status = status("1 2 3 4 5r");
        status.members[1].matched = Some(7);
        status.members[2].matched = Some(8);
        assert_eq!(successor(&status, |node| node.0 != 4), Some(NodeId(3)), "5 does not vote");
        assert_eq!(successor(&status, |_| false), None);
    }

    #[test]
    fn removed_nodes_do_not_vote() {
        assert_eq!(chosen("1 2 3", &[3]), [1]);
        assert_eq!(chosen("3 1 2", &[2]), [3], "the leader stays");
        assert_eq!(chosen("1 2 3 4r", &[3]), [1, 2, 4]);
        assert_eq!(chosen("1 2r", &[1]), [2], "the leader itself is removed");
        assert!(chosen("1 2x", &[1]).is_empty(), "nobody could go on");
    }

    #[test]
    fn the_node_that_is_left_over_is_in_reserve() {
        let reserve = |words: &str| {
            let status = status(words);
            let members = status.members.iter().map(|m| m.node).collect();
            reserve(&status, &members).into_iter().map(|n| n.0).collect::<Vec<_>>()
        };
        assert_eq!(reserve("1 2r"), [2]);
        assert_eq!(reserve("1 2r 3x"), [2]);
        assert!(reserve("1 2r 3r").is_empty(), "both are about to vote");
        assert_eq!(reserve("1 2 3 4r"), [4]);
    }
}
