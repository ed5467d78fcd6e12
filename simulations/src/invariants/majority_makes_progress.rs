//! While a majority of the nodes have working disks and can all reach each other, writes commit and jobs finish,
//! however long the faults of the other nodes and links last.

use super::{Invariant, Observation};

pub struct MajorityMakesProgress;

impl Invariant for MajorityMakesProgress {
    fn name(&self) -> &'static str {
        "majority_makes_progress"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::NoProgress { what } => Err(what.clone()),
            _ => Ok(()),
        }
    }
}
