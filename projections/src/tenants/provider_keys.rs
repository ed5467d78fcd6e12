//! What a provider's API key may cause. Such a key has no scopes, so anything that is not listed here is forbidden.

use crate::agents::Agents;
use crate::rejection::{Admitted, Rejection, ensure};
use forge_event::*;

/// Checks that a key of `provider` may cause an event, for which any other key needs `scope`.
///
/// Whatever belongs to another provider is reported as not found.
pub(super) fn authorise(provider: ProviderId, event: &Event, scope: Scope, agents: &Agents) -> Admitted {
    let own_provider = |id: ProviderId| ensure(id == provider, || Rejection::not_found(id));
    let own_agent =
        |id: AgentId| ensure(agents.get(id).is_some_and(|a| a.provider == provider), || Rejection::not_found(id));
    match event {
        Event::EnrolmentCreated(e) if !e.anchor => own_provider(e.provider),
        Event::AgentDraining(e) => own_agent(e.agent),
        Event::PayoutRequested(e) => own_provider(e.provider),
        _ => Err(Rejection::Forbidden { scope }),
    }
}
