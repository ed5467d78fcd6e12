//! An agent process computes each lease at most once, even across reconnects.

use super::{Invariant, Observation, ensure};
use forge_event::LeaseId;
use std::collections::BTreeSet;

#[derive(Default)]
pub struct NoResumedLeaseRecomputed {
    computed: BTreeSet<(u64, u64, LeaseId)>,
}

impl Invariant for NoResumedLeaseRecomputed {
    fn name(&self) -> &'static str {
        "no_resumed_lease_recomputed"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Computed { agent, start_number, lease } = observation else { return Ok(()) };
        ensure(self.computed.insert((*agent, *start_number, *lease)), || {
            format!("agent {agent} computed {lease} twice")
        })
    }
}
