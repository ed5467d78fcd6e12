//! Checks that a provider's API key acts only on that provider's own agents, enrolment tokens, pools and payouts.
//!
//! A *provider* owns agents and earns their credits. An *anchor* is an agent that the operator trusts to settle
//! disputes, so only an operator may enrol or drain one.

use crate::agents::Agents;
use crate::rejection::{Admitted, Rejection, ensure};
use forge_event::{AgentDrained, AgentUndrained, Credential, Event, Permission, ProviderId};

/// A provider key creates no more enrolment tokens while its provider has this many, so that it cannot fill the memory.
pub(super) const TOKENS_MAX: u32 = 10_000;

/// Checks that a key of `provider` may cause an event.
///
/// Whatever belongs to another provider is reported as not found.
pub(super) fn authorise(provider: ProviderId, event: &Event, agents: &Agents) -> Admitted {
    let require_own_provider = |id: ProviderId| ensure(id == provider, || Rejection::not_found(id));
    let for_operators = || Rejection::forbidden(Credential::Provider, Permission::ControlTrust);
    match event {
        Event::EnrolmentCreated(e) if !e.anchor => {
            require_own_provider(e.provider)?;
            // Check the limit on agents now, because enrolling with a single-use token is exempt from it.
            agents.require_room(provider)?;
            ensure(agents.enrolments().count_of(provider) < TOKENS_MAX, || Rejection::QuotaExceeded {
                detail: alloc::format!(
                    "provider {provider} already has {TOKENS_MAX} enrolment tokens, each of which counts until a day \
                     after it stops working; use a reusable token"
                ),
            })
        }
        Event::EnrolmentRevoked(e) => {
            let is_own = agents.enrolments().get(e.enrolment).is_some_and(|token| token.provider == provider);
            ensure(is_own, || Rejection::not_found(alloc::format!("enrolment token {}", e.enrolment)))
        }
        Event::AgentDrained(AgentDrained { agent, .. }) | Event::AgentUndrained(AgentUndrained { agent }) => {
            let own_agent = agents.get(*agent).filter(|own_agent| own_agent.provider == provider);
            let own_agent = own_agent.ok_or_else(|| Rejection::not_found(*agent))?;
            // Only an operator may drain an anchor, because every provider's spot checks depend on the anchors.
            ensure(!own_agent.anchor, for_operators)?;
            ensure(own_agent.drain.as_ref().is_none_or(|drain| drain.is_by_provider), || {
                Rejection::invalid_transition("change the drain", "an operator set it; ask the operator to lift it")
            })
        }
        Event::AgentRetired(e) => {
            let is_own = agents.get(e.agent).is_some_and(|agent| agent.provider == provider);
            ensure(is_own, || Rejection::not_found(e.agent))
        }
        Event::PoolPolled(e) => require_own_provider(e.provider),
        Event::PayoutRequested(e) => require_own_provider(e.provider),
        _ => Err(for_operators()),
    }
}

#[cfg(test)]
mod tests {
    use forge_event::{Digest, EnrolmentCreated, EventIndex, Timestamp};

    use super::*;

    #[test]
    fn token_limit_applies_to_each_provider() {
        let token = |provider, number: u32| {
            let digest = Digest::of(&number.to_le_bytes());
            Event::from(EnrolmentCreated::single_use(provider, false, Timestamp(1), digest))
        };
        let full = ProviderId(1);
        let other = ProviderId(2);
        let mut agents = Agents::default();
        for number in 0..TOKENS_MAX {
            assert_eq!(authorise(full, &token(full, number), &agents), Ok(()));
            let now = crate::cluster::Now { index: EventIndex(number.into()), ..Default::default() };
            agents.apply(&token(full, number), now);
        }
        let rejected = authorise(full, &token(full, TOKENS_MAX), &agents);
        assert!(matches!(rejected, Err(Rejection::QuotaExceeded { .. })), "{rejected:?}");
        assert_eq!(authorise(other, &token(other, TOKENS_MAX), &agents), Ok(()));
    }
}
