//! An agent that takes at least four times as long per shard.

use super::Behaviour;
use crate::rng::SimRng;

pub struct Slow;

impl Behaviour for Slow {
    fn duration_ms(&mut self, honest_ms: u64, _released: bool, rng: &mut SimRng) -> Option<u64> {
        Some(honest_ms * 4 + rng.between(50, 600))
    }
}
