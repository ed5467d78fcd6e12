//! Acknowledged events stay in the log, and later reads include them.

use super::{Invariant, Observation, ensure};
use forge_event::EventIndex;

#[derive(Default)]
pub struct AcknowledgedNotLost {
    last: EventIndex,
}

impl Invariant for AcknowledgedNotLost {
    fn name(&self) -> &'static str {
        "acknowledged_not_lost"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Acknowledged { index, .. } => {
                self.last = self.last.max(*index);
                Ok(())
            }
            Observation::Folded { node, before, batch, known: Some(known) } => {
                ensure(batch.head == *known || self.last.0 <= before.events, || {
                    format!("n{node} applied a conflicting event {}; {} was acknowledged", before.events + 1, self.last)
                })
            }
            Observation::ReadBack { node, job, applied, .. } => {
                ensure(applied.0 >= job.0, || format!("n{node} is missing acknowledged event {}", job.0))
            }
            Observation::ChainFault { agent, detail } => Err(format!("agent {agent}: {detail}")),
            Observation::Last { node, head, .. } => ensure(head.events >= self.last.0, || {
                format!("n{node} ends at event {}; {} was acknowledged", head.events, self.last)
            }),
            _ => Ok(()),
        }
    }
}
