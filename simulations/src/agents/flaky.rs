//! An agent that disconnects often, reconnects to other nodes, and sometimes crashes or runs out of file descriptors.

use super::Behaviour;
use crate::rng::SimRng;
use std::time::Duration;

pub struct Flaky;

impl Behaviour for Flaky {
    fn duration_ms(&mut self, honest_ms: u64, _released: bool, rng: &mut SimRng) -> Option<u64> {
        Some(honest_ms + rng.between(0, 300))
    }

    fn disconnects_after(&mut self, released: bool, rng: &mut SimRng) -> Option<Duration> {
        if released { None } else { Some(rng.ms(150, 2_500)) }
    }

    fn is_short(&mut self, released: bool, rng: &mut SimRng) -> bool {
        !released && rng.chance(50)
    }

    fn crashes(&mut self, rng: &mut SimRng) -> bool {
        rng.chance(200)
    }
}
