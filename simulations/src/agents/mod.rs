//! Simulated agents: a driver around the production session logic, and one behaviour per file.

mod blob_shard;
mod dishonest;
mod driver;
mod duplicate;
mod flaky;
mod honest;
mod host;
mod late;
pub(crate) mod program;
mod slow;
mod staller;

pub(crate) use driver::{SimAgent, run};

use crate::plan::AgentKind;
use crate::rng::SimRng;
use std::time::Duration;

/// How an agent deviates from a well-behaved one. `released` is true once the faults are over.
pub trait Behaviour: Send {
    /// Returns a shard's duration, or `None` if it stalls. `honest_ms` is what a well-behaved agent would take.
    fn duration_ms(&mut self, honest_ms: u64, _released: bool, rng: &mut SimRng) -> Option<u64> {
        Some(honest_ms + rng.between(0, 20))
    }

    /// Returns the result to send, given the correct one.
    fn result(&mut self, honest: Vec<u8>, _rng: &mut SimRng) -> Vec<u8> {
        honest
    }

    /// Returns the time that the agent reports for a task.
    fn claimed_ms(&self, honest_ms: u64) -> u64 {
        honest_ms
    }

    /// Whether the agent sends some messages twice and sometimes opens a second session.
    fn repeats_messages(&self) -> bool {
        false
    }

    /// Returns how long the agent stays connected, or `None` if it never disconnects.
    fn disconnects_after(&mut self, _released: bool, _rng: &mut SimRng) -> Option<Duration> {
        None
    }

    /// Returns how long the agent stays offline.
    fn stays_disconnected(&mut self, rng: &mut SimRng) -> Duration {
        rng.ms(20, 300)
    }

    /// Whether the agent lacks something for one more shard beside those that are running.
    fn is_short(&mut self, _released: bool, _rng: &mut SimRng) -> bool {
        false
    }

    /// Whether a disconnect is a crash that loses the agent's in-memory state.
    fn crashes(&mut self, _rng: &mut SimRng) -> bool {
        false
    }
}

pub fn behaviour(kind: AgentKind, stall_forever: bool) -> Box<dyn Behaviour> {
    match kind {
        AgentKind::Honest => Box::new(honest::Honest),
        AgentKind::Slow => Box::new(slow::Slow),
        AgentKind::Flaky => Box::new(flaky::Flaky),
        AgentKind::Late => Box::new(late::Late),
        AgentKind::Duplicate => Box::new(duplicate::Duplicate),
        AgentKind::Dishonest => Box::new(dishonest::Dishonest),
        AgentKind::Staller => Box::new(staller::Staller { forever: stall_forever }),
    }
}
