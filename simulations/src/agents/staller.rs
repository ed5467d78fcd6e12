//! An agent that accepts shards but does not finish them.

use super::Behaviour;
use crate::rng::SimRng;

pub struct Staller {
    /// Whether it keeps stalling after the faults are over.
    pub forever: bool,
}

impl Behaviour for Staller {
    fn duration_ms(&mut self, honest_ms: u64, released: bool, rng: &mut SimRng) -> Option<u64> {
        if released && !self.forever {
            return Some(honest_ms);
        }
        if !self.forever && rng.chance(300) { Some(honest_ms + rng.between(0, 200)) } else { None }
    }
}
