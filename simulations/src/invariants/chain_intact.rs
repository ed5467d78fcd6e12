//! Every applied turn continues the log: it was built on exactly the state before it.

use super::{Invariant, Observation, ensure};

pub struct ChainIntact;

impl Invariant for ChainIntact {
    fn name(&self) -> &'static str {
        "chain_intact"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Folded { node, before, batch, .. } = observation else { return Ok(()) };
        ensure(batch.batch.expected == *before, || {
            format!("n{node} folds entry {} onto turn {}, which it does not expect", batch.raft_index, before.batches)
        })?;
        ensure(batch.head == before.after(&batch.frame, batch.batch.len()), || {
            format!("n{node} has another head after entry {} than its bytes give", batch.raft_index)
        })
    }
}
