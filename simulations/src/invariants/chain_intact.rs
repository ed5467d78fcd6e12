//! Every applied batch extends the hash chain: it was built on exactly the preceding state.

use super::{Invariant, Observation, ensure};

pub struct ChainIntact;

impl Invariant for ChainIntact {
    fn name(&self) -> &'static str {
        "chain_intact"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Folded { node, before, batch, .. } = observation else { return Ok(()) };
        ensure(batch.batch.expected == *before, || {
            format!("n{node} applied entry {} after unexpected batch {}", batch.raft_index, before.batches)
        })?;
        ensure(batch.head == before.after(&batch.frame, batch.batch.len()), || {
            format!("n{node}: head after entry {} does not match the entry's bytes", batch.raft_index)
        })
    }
}
