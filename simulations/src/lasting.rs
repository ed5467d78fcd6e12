//! Faults that do not heal, and what the cluster has to achieve while they last.
//!
//! A simulation that heals its faults before it checks for progress finds no bug that needs a fault to last. The hub
//! promises progress whenever a majority of the nodes have working disks and can all reach each other. This module
//! describes such situations, and works out by brute force what to expect in each. [`crate::cuts`] tries all patterns
//! of broken links, and [`plan`] ends an ordinary run with a random situation, like TigerBeetle's liveness mode.

use crate::faults::FaultInjector;
use crate::network::Endpoint;
use crate::plan::{Fault, Plan};
use crate::rng::SimRng;
use crate::storage::Hang;
use crate::trace::Kind;
use std::collections::{BTreeMap, BTreeSet};

/// The faults of a cluster whose nodes are numbered from 1.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LastingFaults {
    pub node_count: u64,
    pub down: BTreeSet<u64>,
    pub hanging: BTreeMap<u64, Hang>,
    /// The directions in which all messages are lost, as a sender and a receiver.
    pub cuts: BTreeSet<(u64, u64)>,
}

impl LastingFaults {
    /// Chooses a majority that stays sound, and gives the other nodes and their links any faults.
    fn random(node_count: u64, rng: &mut SimRng) -> LastingFaults {
        let mut faults = LastingFaults { node_count, ..LastingFaults::default() };
        let majorities = faults.sets_of(node_count as usize / 2 + 1);
        let majority = rng.pick(&majorities);
        for node in (1..=node_count).filter(|node| !majority.contains(node)) {
            match rng.below(4) {
                0 => drop(faults.down.insert(node)),
                1 | 2 => drop(faults.hanging.insert(node, *rng.pick(&Hang::ALL))),
                _ => {}
            }
            for other in (1..=node_count).filter(|other| *other != node) {
                match rng.below(8) {
                    0 | 1 => faults.cuts.extend([(node, other), (other, node)]),
                    2 => faults.cuts.extend([(node, other)]),
                    3 => faults.cuts.extend([(other, node)]),
                    _ => {}
                }
            }
        }
        faults
    }

    /// Returns every set of `size` nodes.
    pub fn sets_of(&self, size: usize) -> Vec<Vec<u64>> {
        let set = |bits: u64| Vec::from_iter((1..=self.node_count).filter(|node| bits >> (node - 1) & 1 == 1));
        (0..1 << self.node_count).map(set).filter(|nodes| nodes.len() == size).collect()
    }

    pub fn is_linked(&self, a: u64, b: u64) -> bool {
        !self.cuts.contains(&(a, b)) && !self.cuts.contains(&(b, a))
    }

    /// Returns a majority that has working disks and is fully connected, if the nodes in `failed` are down as well.
    pub fn connected_majority(&self, failed: &[u64]) -> Option<Vec<u64>> {
        let works =
            |node: &u64| !failed.contains(node) && !self.down.contains(node) && !self.hanging.contains_key(node);
        let is_connected = |nodes: &[u64]| nodes.iter().all(|a| nodes.iter().all(|b| self.is_linked(*a, *b)));
        let majorities = self.sets_of(self.node_count as usize / 2 + 1);
        majorities.into_iter().find(|nodes| nodes.iter().all(works) && is_connected(nodes))
    }

    /// Returns the largest number of nodes whose loss always leaves a connected majority, or 0.
    pub fn failure_tolerance(&self) -> usize {
        let survives =
            |count: &usize| self.sets_of(*count).iter().all(|failed| self.connected_majority(failed).is_some());
        (1..=self.node_count as usize).take_while(survives).count()
    }

    /// Returns the nodes to which `node` has a path, including itself.
    pub fn component_of(&self, node: u64) -> BTreeSet<u64> {
        let mut found = BTreeSet::from([node]);
        loop {
            let is_next =
                |other: &u64| !found.contains(other) && found.iter().any(|known| self.is_linked(*known, *other));
            let Some(next) = (1..=self.node_count).filter(|other| !self.down.contains(other)).find(is_next) else {
                return found;
            };
            found.insert(next);
        }
    }
}

/// Returns the usual plan of a seed, followed by lasting faults.
pub(crate) fn plan(seed: u64) -> Plan {
    let mut plan = Plan::with_nodes(seed, if seed.is_multiple_of(2) { 5 } else { 3 });
    // A node that has lost data counts as a failure until it has been repaired, and its last copy of a file may be on a
    // node that stays down.
    plan.schedule.retain(|(_, fault)| !matches!(fault, Fault::Rollback { .. } | Fault::BitRot { .. }));
    plan.lasting = Some(LastingFaults::random(plan.node_count, &mut SimRng::of(seed, "lasting faults")));
    plan
}

impl FaultInjector {
    /// Injects faults that last until [`FaultInjector::heal`].
    pub(crate) fn inject_lasting(&self, faults: &LastingFaults) {
        self.trace.note_text(Kind::Fault, || format!("{faults:?}"));
        self.trace.count_fault("lasting faults");
        for (from, to) in &faults.cuts {
            self.network.cut(Endpoint::Node(*from), Endpoint::Node(*to));
        }
        for (node, hang) in &faults.hanging {
            self.cluster.storage(*node).set_hang(Some(*hang));
        }
        for node in &faults.down {
            self.cluster.crash(*node);
        }
    }
}
