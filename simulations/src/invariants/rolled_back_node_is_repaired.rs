//! A node whose storage was rolled back regains what it had applied, votes again, and counts as healthy.

use super::{Invariant, Observation, ensure};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct RolledBackNodeIsRepaired {
    /// The number of events that each rolled-back node had applied.
    applied: BTreeMap<u64, u64>,
}

impl Invariant for RolledBackNodeIsRepaired {
    fn name(&self) -> &'static str {
        "rolled_back_node_is_repaired"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::RolledBack { node, applied } => drop(self.applied.insert(*node, applied.events)),
            Observation::Last { node, head, is_healthy, .. } => {
                let Some(applied) = self.applied.remove(node) else { return Ok(()) };
                ensure(head.events >= applied, || {
                    format!("n{node} ends at event {}, but had applied {applied} before its rollback", head.events)
                })?;
                ensure(*is_healthy, || format!("n{node} is still being repaired, or the leader does not count on it"))?;
            }
            Observation::End { .. } => {
                ensure(self.applied.is_empty(), || format!("nodes {:?} are not running", self.applied.keys()))?;
            }
            _ => {}
        }
        Ok(())
    }
}
