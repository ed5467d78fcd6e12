//! An agent that sometimes returns wrong results, overcharges, and submits results for other agents' leases.

use super::Behaviour;
use crate::rng::SimRng;

pub struct Dishonest;

impl Behaviour for Dishonest {
    fn duration_ms(&mut self, _honest_ms: u64, _released: bool, rng: &mut SimRng) -> Option<u64> {
        Some(rng.between(0, 10))
    }

    fn claimed_ms(&self, _honest_ms: u64) -> u64 {
        3_600_000
    }

    fn result(&mut self, mut honest: Vec<u8>, rng: &mut SimRng) -> Vec<u8> {
        if rng.chance(60) {
            honest.push(1);
        }
        honest
    }
}
