//! Without a fault there is no election, however far apart the nodes are and however busy their links.

use super::{Invariant, Observation, ensure};

#[derive(Default)]
pub struct LeaderIsStable {
    is_settled: bool,
    /// The highest term in which any node has voted.
    term: u64,
}

impl Invariant for LeaderIsStable {
    fn name(&self) -> &'static str {
        "leader_is_stable"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Settled => self.is_settled = true,
            Observation::Promised { node, term } if *term > self.term => {
                self.term = *term;
                return ensure(!self.is_settled, || format!("n{node} voted in term {term}, long after the last fault"));
            }
            _ => {}
        }
        Ok(())
    }
}
