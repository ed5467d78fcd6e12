//! A node that granted or requested a vote in a term remembers that term after a crash, unless it was rolled back.

use super::{Invariant, Observation, ensure};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct VotesAreKept {
    promised: BTreeMap<u64, u64>,
}

impl Invariant for VotesAreKept {
    fn name(&self) -> &'static str {
        "votes_are_kept"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Promised { node, term } => {
                let last = self.promised.entry(*node).or_default();
                *last = (*last).max(*term);
                Ok(())
            }
            Observation::Recovered { node, term } => {
                let promised = self.promised.get(node).copied().unwrap_or(0);
                ensure(*term >= promised, || format!("n{node} voted in term {promised} but restarted in {term}"))
            }
            Observation::RolledBack { node, .. } => {
                self.promised.remove(node);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
