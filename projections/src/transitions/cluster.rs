//! Nodes, the leader, prices, and the recorded roots of the state.

use crate::cluster::{Invite, Node};
use crate::jobs::Failure;
use crate::state::{PendingFailure, World};
use alloc::vec::Vec;
use forge_event::*;

impl World {
    pub(super) fn leader_started(&mut self, e: &LeaderStarted) {
        if self.batch.rules_version >= RulesVersion(3) && self.added.verification.lease_key == [0; 16] {
            self.added.verification.lease_key.copy_from_slice(&self.batch.salt[..16]);
            self.added.verification.lease_key_since = self.batch.index;
        }
        self.cluster.leader = Some((e.node, e.term, self.batch.index));
        self.cluster.extension_ms += e.extend_ms;
        if let Some(node) = self.cluster.nodes.get_mut(&e.node) {
            node.lost = None;
        }
        // Effects stop with their leader. One that was started twice is not tried again: its input may crash every leader.
        for (job, ()) in self.jobs.effects.iter() {
            let running = self.jobs.jobs.get(job).and_then(|j| j.running);
            if let Some(running) = running.filter(|r| r.try_number >= 2) {
                let failure = Failure {
                    code: Failure::CRASHED.into(),
                    detail: alloc::format!(
                        "{} was started twice and never ended; the input may crash the hub",
                        running.effect
                    ),
                };
                self.batch.pending_failures.push(PendingFailure { job: *job, cause: running.started, failure });
            }
        }
    }

    pub(super) fn node_invited(&mut self, e: &NodeInvited) {
        let invite = Invite { index: self.batch.index, expires_at: e.expires_at, spent: None };
        self.cluster.invites.insert(e.token_digest, invite);
    }

    pub(super) fn node_admitted(&mut self, e: &NodeAdmitted) {
        let node = Node {
            admitted: self.batch.index,
            addresses: e.addresses.clone(),
            public_key: e.public_key,
            removed: false,
            lost: None,
            archived_upto: EventIndex(0),
        };
        self.cluster.nodes.insert(e.node, node);
        if let Some(at) = e.invite {
            let token = self.cluster.invites.iter().find(|(_, i)| i.index == at).map(|(token, _)| *token);
            if let Some(invite) = token.and_then(|t| self.cluster.invites.get_mut(&t)) {
                invite.spent = Some(e.node);
            }
        }
    }

    pub(super) fn node_moved(&mut self, e: &NodeMoved) {
        if let Some(node) = self.cluster.nodes.get_mut(&e.node) {
            node.addresses = e.addresses.clone();
        }
    }

    pub(super) fn node_removed(&mut self, e: &NodeRemoved) {
        if let Some(node) = self.cluster.nodes.get_mut(&e.node) {
            node.removed = true;
        }
        self.end_sessions_on(e.node);
    }

    pub(super) fn node_lost(&mut self, e: &NodeLost) {
        if let Some(node) = self.cluster.nodes.get_mut(&e.node) {
            node.lost = Some(self.batch.index);
        }
        self.end_sessions_on(e.node);
    }

    pub(super) fn segment_archived(&mut self, e: &SegmentArchived) {
        if let Some(node) = self.cluster.nodes.get_mut(&e.node) {
            node.archived_upto = node.archived_upto.max(e.last);
        }
    }

    pub(super) fn prices_changed(&mut self, e: &PricesChanged) {
        self.cluster.price_tables.insert(e.version, e.clone());
        // Jobs that wait for credits have another price now.
        let mut waiting: Vec<ProjectId> = self.jobs.waiting.iter().map(|((p, _), ())| *p).collect();
        waiting.dedup();
        waiting.into_iter().for_each(|project| self.update_payable(project));
    }

    /// # Panics
    /// If this replica's state differs from the leader's: it must not go on.
    pub(super) fn state_rooted(&mut self, e: &StateRooted) {
        let roots = self.roots();
        assert!(roots == e.roots, "this replica's state differs from the one that was recorded at {}", e.upto);
        self.cluster.rooted_upto = e.upto;
    }
}
