//! A node only stops in a planned crash, and can always restart from its storage.

use super::{Invariant, Observation};

pub struct NodesStayUp;

impl Invariant for NodesStayUp {
    fn name(&self) -> &'static str {
        "nodes_stay_up"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Halted { node, reason } = observation else { return Ok(()) };
        Err(format!("n{node}: {reason}"))
    }
}
