//! Rolls a node back to an earlier copy of its data, as restoring a snapshot of its virtual machine would.
//!
//! An entry that only this node and one other have stored is one failure away from being lost, whatever the hub does.
//! The copy is therefore restored only after the other nodes have committed a write on their own, which proves that
//! a majority has everything that this node acknowledged.

use crate::faults::FaultInjector;
use crate::invariants::Observation;
use crate::setup;
use crate::trace::Kind;
use forge_event::{CreditIssued, Credits};
use forge_log::StateMachine;
use forge_projections::genesis::PROJECT;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long to wait for a node to run, or before another attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long the node stays down for the others to commit a write, before it helps them to form a quorum again.
const WRITE_TIMEOUT: Duration = Duration::from_millis(1_500);

impl FaultInjector {
    /// Copies the node's data now, and restores it `age_ms` later or as soon afterwards as is safe.
    pub(crate) async fn roll_back(&self, node: u64, age_ms: u64, is_log_purged: bool) {
        let cluster = &self.cluster;
        let image = loop {
            match cluster.image(node) {
                Some(image) => break image,
                None => sleep(RETRY_PAUSE).await,
            }
        };
        sleep(Duration::from_millis(age_ms)).await;
        for attempt in 0.. {
            if let Some(applied) = cluster.committed(node).map(|committed| committed.head()) {
                cluster.crash(node);
                let start_count = cluster.start_count(node);
                let reference = format!("without n{node} {attempt}");
                let write = CreditIssued { project: PROJECT, amount: Credits(1), reference: reference.clone() };
                let written = timeout(WRITE_TIMEOUT, setup::admin(cluster, &reference, write.into())).await;
                for other in self.cluster.nodes().filter(|other| is_log_purged && *other != node) {
                    self.snapshot(other).await;
                }
                // Another fault may have started the node in the meantime.
                if matches!(written, Ok(Ok(_))) && cluster.start_count(node) == start_count {
                    self.trace.note(Kind::Fault, node, start_count, b"roll back");
                    self.trace.count_fault("node rolled back");
                    self.oracle.observe(&Observation::RolledBack { node, applied });
                    cluster.restore(node, image);
                    cluster.start(node).await;
                    return;
                }
                cluster.start(node).await;
                sleep(WRITE_TIMEOUT / 2).await;
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}
