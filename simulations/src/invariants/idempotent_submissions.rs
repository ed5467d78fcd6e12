//! Each idempotency key appears in the log once, and every response for that key refers to the same event. Until it
//! expires, it counts towards the limit of its own user, and of nobody else.

use super::{Invariant, Observation, ensure};
use forge_event::{Digest, Elapsed, EventIndex, UserId};
use forge_projections::World;
use forge_projections::tenants::IDEMPOTENCY_MS;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct IdempotentSubmissions {
    events: BTreeMap<Digest, EventIndex>,
    /// When each user's keys expire, in ascending order.
    expiries: BTreeMap<UserId, Vec<Elapsed>>,
}

impl IdempotentSubmissions {
    fn check_counts(&self, world: &World) -> Result<(), String> {
        for (user, expiries) in &self.expiries {
            let expired_count = expiries.partition_point(|expiry| *expiry <= world.elapsed());
            let expected = expiries.len() - expired_count..=expiries.len();
            let count = world.tenants.idempotency_key_count(*user) as usize;
            ensure(expected.contains(&count), || format!("{count} keys count for {user}, instead of {expected:?}"))?;
        }
        Ok(())
    }
}

impl Invariant for IdempotentSubmissions {
    fn name(&self) -> &'static str {
        "idempotent_submissions"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Committed { batch, world, .. } => {
                for (index, fact) in (batch.batch.first().0..).map(EventIndex).zip(&batch.batch.facts) {
                    let Some(key) = fact.origin.and_then(|origin| origin.idempotency) else { continue };
                    let first = *self.events.entry(key).or_insert(index);
                    ensure(first == index, || format!("event {index} duplicates the request in event {first}"))?;
                    if let Some(user) = world.tenants.user_of(fact.origin.and_then(|origin| origin.key)) {
                        self.expiries.entry(user).or_default().push(world.elapsed().after(IDEMPOTENCY_MS));
                    }
                }
                self.check_counts(world)
            }
            Observation::Acknowledged { idempotency, index } => {
                let event = self.events.get(idempotency).copied();
                ensure(event == Some(*index), || format!("event {index} was acknowledged, but the log has {event:?}"))
            }
            _ => Ok(()),
        }
    }
}
