//! The hub, the projects and the users that the simulations start with.

use crate::START_MS;
use crate::rng::SimRng;
use forge_event::{Credits, Digest, Event, EventIndex, KeyCreated, KeyId, ProjectId, Scope, Timestamp};
use forge_memory_hub::{MemoryHub, facts};
use forge_projections::Adapters;
use forge_projections::genesis::PROJECT;

/// More credits than any simulation spends.
const FUNDS: Credits = Credits(1 << 90);

/// Creates a hub whose random choices follow from `seed`, and funds its default project.
pub fn hub(seed: u64, adapters: &'static dyn Adapters) -> MemoryHub {
    let mut rng = SimRng::of(seed, "salts");
    let mut hub = MemoryHub::new(adapters, Timestamp(START_MS)).with_random(move || rng.bytes());
    hub.commit(facts::genesis(adapters)).expect("genesis is valid");
    hub.issue(PROJECT, FUNDS);
    hub
}

pub fn funded_project(hub: &mut MemoryHub, weight: u16) -> ProjectId {
    let project = hub.project("project", weight, None);
    hub.issue(project, FUNDS);
    project
}

/// Commits a request with a new API key of a person in the default project.
pub fn request_as(hub: &mut MemoryHub, person: &str, event: Event) -> EventIndex {
    request_in(hub, (PROJECT, person), event)
}

/// Like [`request_as`], for a person in any project.
pub fn request_in(hub: &mut MemoryHub, (project, person): (ProjectId, &str), event: Event) -> EventIndex {
    let created = KeyCreated {
        label: person.into(),
        scopes: vec![Scope::JobsWrite],
        project: Some(project),
        user: hub.world.tenants.users().named(Some(project), person),
        digest: Digest(hub.random_bytes()),
        ..KeyCreated::default()
    };
    let key = KeyId::from_event(hub.request(created.into()));
    hub.commit_one(facts::request_with(key, event))
}
