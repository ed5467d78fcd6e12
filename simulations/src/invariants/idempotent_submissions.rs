//! Each idempotency key appears in the log once, and every response for that key refers to the same event.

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
                    ensure(first == index, || format!("event {index} duplicates the request in event {first}"))?;
                }
                Ok(())
            }
            Observation::Acknowledged { idempotency, index } => {
                let event = self.events.get(idempotency).copied();
                ensure(event == Some(*index), || format!("event {index} was acknowledged, but the log has {event:?}"))
            }
            _ => Ok(()),
        }
    }
}
