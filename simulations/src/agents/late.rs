//! An agent that stays offline beyond its leases' grace period and then delivers its results anyway.

use super::Behaviour;
use crate::rng::SimRng;
use std::time::Duration;

pub struct Late;

impl Behaviour for Late {
    fn duration_ms(&mut self, honest_ms: u64, _released: bool, rng: &mut SimRng) -> Option<u64> {
        Some(honest_ms + rng.between(0, 400))
    }

    fn disconnects_after(&mut self, released: bool, rng: &mut SimRng) -> Option<Duration> {
        if released { None } else { Some(rng.ms(500, 5_000)) }
    }

    fn stays_disconnected(&mut self, rng: &mut SimRng) -> Duration {
        rng.ms(9_000, 40_000)
    }
}
