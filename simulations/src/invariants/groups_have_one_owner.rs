//! A job is only ever in a group of the user who submitted it.

use super::{Invariant, Observation, ensure};
use forge_event::Event;

pub struct GroupsHaveOneOwner;

impl Invariant for GroupsHaveOneOwner {
    fn name(&self) -> &'static str {
        "groups_have_one_owner"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        batch.batch.facts.iter().try_for_each(|fact| {
            let Event::JobSubmitted(e) = &fact.event else { return Ok(()) };
            let user = world.tenants.user_of(fact.origin.and_then(|by| by.key));
            let is_own = e.group.as_ref().is_none_or(|group| Some(group.owner) == user);
            ensure(is_own, || format!("{user:?} has submitted a job to {:?}", e.group))
        })
    }
}
