//! What a node knows about the whole cluster: which nodes are running, which links work, and who leads. This module
//! performs no I/O.
//!
//! A node's own view is not enough for a true status. The leader hears from both followers, and so cannot see that they
//! have lost the link between them. A node that hears nothing from the leader cannot tell whether the leader is down,
//! or only the link. Every node therefore describes itself in a [`Report`], and passes on the reports that it has from
//! others. A report reaches every node that has any path to its author, and expires after a few seconds.
//!
//! # Failure tolerance
//!
//! The cluster is certain to work while a majority of the voters are *sound*, which means that they have working
//! storage and all files, and can all reach each other. It *tolerates* n failures if such a majority remains whichever
//! n nodes fail.
//!
//! Take three sound nodes, of which n2 and n3 cannot reach each other. Writes commit, because n1 and n2 are a connected
//! majority. If n1 fails there is none, so the cluster tolerates no failure. With five nodes and the same broken link,
//! it tolerates one: any four nodes include three that do not need that link, but n2, n3 and n4 alone do need it.

use crate::disks::DiskLatency;
use forge_event::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A node's health report expires at this age. Each node that relays the report delays it by up to a second.
pub const REPORT_AGE_MAX: Duration = Duration::from_secs(6);
/// The age up to which a health report is trusted about who the leader is. This is shorter than `REPORT_AGE_MAX`,
/// because that information is wrong as soon as the leader fails.
const LEADER_AGE_MAX: Duration = Duration::from_secs(3);
/// The highest failure tolerance that is reported if some links between nodes are broken. Computing it then takes a
/// search whose cost grows exponentially.
const SEARCHED_TOLERANCE_MAX: usize = 3;

/// A node's description of its own health, and of which other nodes it can reach.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Report {
    pub node: NodeId,
    /// The time since the node made the report.
    pub age: Duration,
    /// The nodes that have recently responded to this node's requests.
    pub reaches: BTreeSet<NodeId>,
    /// Whether the node has started so recently that it may not have contacted every other node yet, or been contacted.
    pub is_starting: bool,
    /// The current leader, or `None` unless a leader has recently confirmed to this node that it has a majority.
    pub leader: Option<NodeId>,
    pub slowest_disk: DiskLatency,
    /// Whether the node has taken itself out of service, because its slowest disk hangs.
    pub is_withdrawn: bool,
    /// Whether the node can store log entries and files, and has every file that it knows of.
    pub is_sound: bool,
}

/// One node's picture of the whole cluster, made of the unexpired health reports of all nodes, including its own.
#[derive(Debug)]
pub struct Topology {
    reports: BTreeMap<NodeId, Report>,
}

impl Topology {
    pub fn new(reports: impl IntoIterator<Item = Report>) -> Topology {
        Topology { reports: reports.into_iter().map(|report| (report.node, report)).collect() }
    }

    /// Returns a node's report, or `None` if the node is down or there is no path to it.
    pub fn report(&self, node: NodeId) -> Option<&Report> {
        self.reports.get(&node)
    }

    pub fn reports(&self) -> impl Iterator<Item = &Report> {
        self.reports.values()
    }

    /// Returns the leader according to the most recent report that names a working one, or `None` if no recent report
    /// does.
    pub fn leader(&self) -> Option<NodeId> {
        let recent = self.reports().filter(|report| report.age <= LEADER_AGE_MAX);
        recent.filter_map(|report| Some((report.age, report.leader?))).min().map(|(_, leader)| leader)
    }

    /// Returns whether `from` says that it gets no response from `to`.
    pub fn cannot_reach(&self, from: NodeId, to: NodeId) -> bool {
        from != to && self.report(from).is_some_and(|report| !report.is_starting && !report.reaches.contains(&to))
    }

    /// Returns whether two nodes can reach each other. Both directions must work, since a firewall may block just one.
    /// If either node has only just started or has made no report, it is enough that one of them reports reaching the
    /// other.
    fn are_linked(&self, a: NodeId, b: NodeId) -> bool {
        let reaches = |from, to| self.report(from).is_some_and(|report| report.reaches.contains(&to));
        let is_settled = |node| self.report(node).is_some_and(|report| !report.is_starting);
        if is_settled(a) && is_settled(b) { reaches(a, b) && reaches(b, a) } else { reaches(a, b) || reaches(b, a) }
    }

    /// Returns the pairs of running nodes that cannot reach each other, each with the lower ID first.
    pub fn broken_links(&self) -> Vec<[NodeId; 2]> {
        let settled = self.reports().filter(|report| !report.is_starting).map(|report| report.node);
        self.unlinked_pairs(&Vec::from_iter(settled)).collect()
    }

    fn unlinked_pairs(&self, nodes: &[NodeId]) -> impl Iterator<Item = [NodeId; 2]> {
        let pairs = nodes.iter().enumerate().flat_map(|(index, a)| nodes[index + 1..].iter().map(|b| [*a, *b]));
        pairs.filter(|[a, b]| !self.are_linked(*a, *b))
    }

    /// Returns how many of the healthy voters in `sound` can fail, such that `majority` of the rest can still all reach
    /// each other. That is 0 if there is no such majority even now.
    pub fn failure_tolerance(&self, sound: &[NodeId], majority: usize) -> usize {
        let spare_count = sound.len().saturating_sub(majority);
        if self.unlinked_pairs(sound).next().is_none() {
            return spare_count;
        }
        let failure_counts = 1..=spare_count.min(SEARCHED_TOLERANCE_MAX);
        failure_counts.take_while(|count| self.survives(sound, majority, *count)).count()
    }

    /// Returns whether `nodes` contain a fully connected majority, whichever `failure_count` of them fail.
    fn survives(&self, nodes: &[NodeId], majority: usize, failure_count: usize) -> bool {
        let without = |gone: &NodeId| Vec::from_iter(nodes.iter().copied().filter(|node| node != gone));
        if nodes.len() < majority + failure_count {
            return false;
        }
        if failure_count > 0 {
            return nodes.iter().all(|failed| self.survives(&without(failed), majority, failure_count - 1));
        }
        // A connected majority cannot contain both ends of a broken link, so try without each of them.
        let broken = self.unlinked_pairs(nodes).next();
        broken.is_none_or(|ends| ends.iter().any(|end| self.survives(&without(end), majority, 0)))
    }

    /// Describes a node that does not hear from `leader`, as in `n3 cannot reach the leader n1, but n2 can`.
    pub fn describe_disconnection(&self, node: NodeId, leader: NodeId) -> String {
        let followers = self.reports().filter(|report| report.leader == Some(leader));
        let others = followers.filter(|report| report.node != node && report.node != leader);
        let names = Vec::from_iter(others.map(|report| report.node.to_string())).join(" and ");
        let contrast = if names.is_empty() { "the leader is working".into() } else { format!("{names} can") };
        format!("{node} cannot reach the leader {leader}, but {contrast}")
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::disks::Directory;

    /// Returns sound nodes 1 to `count`, without a leader. Each pair in `cuts` is a node and one that it cannot reach.
    pub fn reports(count: u64, cuts: &[(u64, u64)]) -> Vec<Report> {
        let report = |node| Report {
            node: NodeId(node),
            age: Duration::ZERO,
            reaches: (1..=count).filter(|to| *to != node && !cuts.contains(&(node, *to))).map(NodeId).collect(),
            is_starting: false,
            leader: None,
            slowest_disk: DiskLatency { directory: Directory::Data, time: Duration::ZERO },
            is_withdrawn: false,
            is_sound: true,
        };
        (1..=count).map(report).collect()
    }

    fn tolerance(count: u64, cuts: &[(u64, u64)]) -> usize {
        let nodes = Vec::from_iter((1..=count).map(NodeId));
        Topology::new(reports(count, cuts)).failure_tolerance(&nodes, nodes.len() / 2 + 1)
    }

    #[test]
    fn tolerance_counts_only_majorities_that_are_fully_connected() {
        assert_eq!([1, 2, 3, 5, 9].map(|count| tolerance(count, &[])), [0, 0, 1, 2, 4]);
        assert_eq!(tolerance(3, &[(2, 3)]), 0);
        assert_eq!(tolerance(5, &[(2, 3)]), 1);
        assert_eq!(tolerance(5, &[(1, 2), (1, 3), (1, 4)]), 1, "the other four are connected");
        assert_eq!(tolerance(5, &[(1, 2), (3, 4)]), 0, "every connected majority needs n5");
        assert_eq!(tolerance(7, &[(1, 2), (3, 4)]), 1);
    }

    #[test]
    fn node_that_has_just_started_has_no_broken_links() {
        let mut reports = reports(3, &[(1, 3), (3, 2), (2, 3)]);
        assert_eq!(Topology::new(reports.clone()).broken_links(), [[1, 3].map(NodeId), [2, 3].map(NodeId)]);
        reports[2].is_starting = true;
        assert!(Topology::new(reports).broken_links().is_empty());
    }

    #[test]
    fn leader_is_known_through_a_peer_until_its_report_ages() {
        let mut reports = reports(3, &[(1, 3), (3, 1)]);
        reports[1].leader = Some(NodeId(1));
        let topology = Topology::new(reports.clone());
        assert_eq!(topology.leader(), Some(NodeId(1)));
        assert_eq!(topology.describe_disconnection(NodeId(3), NodeId(1)), "n3 cannot reach the leader n1, but n2 can");
        reports[1].age = Duration::from_secs(4);
        assert_eq!(Topology::new(reports).leader(), None);
    }
}
