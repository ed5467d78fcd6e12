//! A request with the same idempotency key is in the log once, and every answer names that event.

use super::{Invariant, Observation, ensure};
use forge_event::{Digest, EventIndex};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct IdempotentSubmissions {
    events: BTreeMap<Digest, EventIndex>,
}

impl Invariant for IdempotentSubmissions {
    fn name(&self) -> &'static str {
        "idempotent_submissions"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Committed { batch, .. } => {
                for (index, fact) in (batch.batch.first().0..).map(EventIndex).zip(&batch.batch.facts) {
                    let Some(key) = fact.origin.and_then(|origin| origin.idempotency) else { continue };
                    let first = *self.events.entry(key).or_insert(index);
                    ensure(first == index, || format!("the request of event {first} is in the log again at {index}"))?;
                }
                Ok(())
            }
            Observation::Acknowledged { idempotency, index } => {
                let event = self.events.get(idempotency).copied();
                ensure(event == Some(*index), || format!("event {index} is acknowledged; the log has {event:?}"))
            }
            _ => Ok(()),
        }
    }
}
