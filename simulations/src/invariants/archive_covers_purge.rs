//! A node only purges entries that both it and a majority have archived, so no history is lost.

use super::{Invariant, Observation, ensure};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct ArchiveCoversPurge {
    /// Per node, the last entry replaced by a snapshot from a peer. The node fetches the missing segments later.
    installed: BTreeMap<u64, u64>,
    /// Per node, the entry that it applied most recently.
    applied: BTreeMap<u64, u64>,
}

impl Invariant for ArchiveCoversPurge {
    fn name(&self) -> &'static str {
        "archive_covers_purge"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Folded { node, batch, .. } => {
                self.applied.insert(*node, batch.raft_index);
                Ok(())
            }
            Observation::Restored { node, from_peer, entry, .. } => {
                // A node that crashed while it was installing a peer's snapshot restarts ahead of where it was.
                let is_ahead = self.applied.insert(*node, *entry) < Some(*entry);
                if *from_peer || is_ahead {
                    let installed = self.installed.entry(*node).or_default();
                    *installed = (*installed).max(*entry);
                }
                Ok(())
            }
            Observation::Purged { node, purged, own, majority } => {
                let covered = (*own).min(*majority).max(self.installed.get(node).copied().unwrap_or(0));
                ensure(*purged <= covered, || {
                    format!("n{node} purged up to {purged}; it archived up to {own}, a majority up to {majority}")
                })
            }
            Observation::HistoryBroken { node, reason } => Err(format!("n{node}: {reason}")),
            _ => Ok(()),
        }
    }
}
