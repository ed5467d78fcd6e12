//! A dishonest agent, used to demonstrate and test that the hub detects wrong results.

use super::registry::{BuiltIn, Registry};
use forge_adapters::monte_carlo::payload::Payload;
use forge_kernels::host::{Host, Stop};
use forge_kernels::monte_carlo;

/// Simulates with the wrong seed. The result passes every structural check, but is wrong.
fn simulate_with_other_seed(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
    monte_carlo::run(&Payload { seed: !payload.seed, ..payload }.encode(), host)
}

impl Registry {
    /// The built-in executors, except that every `monte_carlo` shard returns a plausible but wrong result.
    pub fn dishonest() -> Registry {
        Registry::standard().with(BuiltIn { kind: "monte_carlo", kernel: simulate_with_other_seed })
    }
}
