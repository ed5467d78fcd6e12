//! Takes this node out of service while its disk hangs or it is cut off from most nodes, and brings it back afterwards.
//!
//! A node that is half alive does more harm than one that is down, because it keeps its clients and its agents, and
//! perhaps its leadership. Each node judges itself, from the [`Topology`]:
//!
//! | Condition | What the node does |
//! |---|---|
//! | Its disk hangs, and a majority of the voters do much better | It withdraws from Raft, refuses requests and disconnects its agents |
//! | It reaches no majority of voters with working disks | It disconnects its agents, whose files it could not replicate. That does not apply with an object store |
//!
//! In both cases it fails its readiness check. A node never withdraws if the cluster could not work without it, as when
//! all disks are equally slow, or there are only two voters.
//!
//! Nothing here touches a disk. It does run on the log's thread, but if that thread hangs, the node stops responding to
//! its peers, which has the same effect.

use super::peers::Peers;
use super::topology::{Report, Topology};
use crate::handle::Fitness;
use forge_event::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;
use tracing::{info, warn};

const INTERVAL: Duration = Duration::from_millis(250);
/// The node counts as cut off only if it cannot reach a majority at this many checks in a row, so that one slow round
/// of polls does not make its agents move to other nodes.
const CUT_OFF_CHECKS_MIN: u32 = 12;

/// Where a cluster keeps its files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileStorage {
    Nodes,
    ObjectStore,
}

/// Returns whether a node should take itself out of service: its disk hangs, and a majority of the voters have disks
/// that do much better.
fn should_withdraw(own: &Report, topology: &Topology, voters: &BTreeSet<NodeId>) -> bool {
    if !own.slowest_disk.hangs() {
        return false;
    }
    let is_better = |other: &&Report| {
        if own.is_withdrawn {
            // A node that is already out of service stays out under a weaker condition, so that a disk near the
            // threshold does not make it flap.
            !other.slowest_disk.hangs()
        } else {
            // Assume that the other disk has hung since its report. Disks that stall together then all stay in service.
            2 * (other.slowest_disk.time + other.age) < own.slowest_disk.time
        }
    };
    voters.iter().filter_map(|node| topology.report(*node)).filter(is_better).count() > voters.len() / 2
}

/// Returns whether a node can copy a file to a majority of the voters.
fn reaches_majority(node: NodeId, topology: &Topology, voters: &BTreeSet<NodeId>) -> bool {
    let has_withdrawn = |voter| topology.report(voter).is_some_and(|report| report.is_withdrawn);
    let is_usable = |voter: &&NodeId| !topology.cannot_reach(node, **voter) && !has_withdrawn(**voter);
    // A node that is joining knows no voters yet.
    voters.is_empty() || voters.iter().filter(is_usable).count() > voters.len() / 2
}

/// Keeps the node's [`Fitness`] up to date, until the future is dropped.
pub async fn run(peers: Peers, file_storage: FileStorage) {
    let hub = &peers.hub;
    let mut cut_off_count = 0;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let topology = peers.topology();
        let own = topology.report(hub.node()).expect("a node has its own report");
        let voters = hub.log().status().voters();
        let can_store_files =
            file_storage == FileStorage::ObjectStore || reaches_majority(own.node, &topology, &voters);
        cut_off_count = if can_store_files { 0 } else { cut_off_count + 1 };
        let fitness = if should_withdraw(own, &topology, &voters) {
            Fitness::Withdrawn
        } else if cut_off_count >= CUT_OFF_CHECKS_MIN {
            Fitness::CutOff
        } else {
            Fitness::Fit
        };
        if fitness == hub.fitness() {
            continue;
        }
        hub.set_fitness(fitness);
        match fitness {
            Fitness::Withdrawn => {
                let directory = own.slowest_disk.directory.name();
                warn!(
                    directory,
                    "the disk hangs; this node is leaving the work to the other nodes until its disk responds"
                );
            }
            Fitness::CutOff => warn!(
                "this node cannot reach a majority of the nodes; disconnecting its agents so that they move to other \
                 nodes"
            ),
            Fitness::Fit => info!("this node is back in service"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::topology::tests::reports;

    /// Returns the nodes that withdraw if their disks take this many seconds. All reports are two seconds old.
    fn withdrawing(seconds: &[u64]) -> Vec<u64> {
        let mut reports = reports(seconds.len() as u64, &[]);
        for (report, seconds) in reports.iter_mut().zip(seconds) {
            report.slowest_disk.time = Duration::from_secs(*seconds);
            report.age = Duration::from_secs(2);
        }
        let voters = reports.iter().map(|report| report.node).collect();
        let topology = Topology::new(reports);
        topology.reports().filter(|own| should_withdraw(own, &topology, &voters)).map(|own| own.node.0).collect()
    }

    #[test]
    fn node_withdraws_only_if_that_helps() {
        assert_eq!(withdrawing(&[8, 0, 0]), [1]);
        assert_eq!(withdrawing(&[60, 3, 3]), [1]);
        assert_eq!(withdrawing(&[3, 0, 0]), [0; 0], "the disk is merely slow");
        assert_eq!(withdrawing(&[9, 6, 7]), [0; 0], "all disks have stalled");
        assert_eq!(withdrawing(&[60, 60, 0]), [0; 0], "the third node could not work alone");
        assert_eq!(withdrawing(&[60, 60, 0, 0, 0]), [1, 2]);
        assert_eq!(withdrawing(&[60, 0]), [0; 0], "two nodes need each other");
    }
}
