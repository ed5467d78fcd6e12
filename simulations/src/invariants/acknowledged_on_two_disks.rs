//! Once a cluster has two voters, it acknowledges no event or file that only one disk has, until all members but one
//! have been removed.

use super::{Invariant, Observation, ensure};
use forge_event::NodeId;
use std::collections::BTreeSet;

#[derive(Default)]
pub struct AcknowledgedOnTwoDisks {
    members: BTreeSet<NodeId>,
    /// Whether two members have voted since the cluster last had only one.
    is_redundant: bool,
}

impl Invariant for AcknowledgedOnTwoDisks {
    fn name(&self) -> &'static str {
        "acknowledged_on_two_disks"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Committed { world, .. } => {
                self.members = world.cluster.members().map(|(node, _)| node).collect();
                if self.members.len() == 1 {
                    self.is_redundant = false;
                }
                Ok(())
            }
            Observation::Uploaded { status, event_copies, file_copies } => {
                let voters = status.voters();
                if !status.changing && voters.intersection(&self.members).count() >= 2 {
                    self.is_redundant = true;
                }
                ensure(!self.is_redundant || (*event_copies >= 2 && *file_copies >= 2), || {
                    format!("{voters:?} acknowledged an event on {event_copies} disks, and its file on {file_copies}")
                })
            }
            _ => Ok(()),
        }
    }
}
