//! If only the hub has faults, no attempt is lost or counts against a limit, and no job fails because of them.

use super::{Invariant, Observation, ensure};
use forge_event::{EffectFailure, Event, Failure, FailureCode, RequeueReason, RevokeReason};

#[derive(Default)]
pub struct HubTroubleCostsNothing {
    applies: bool,
}

impl Invariant for HubTroubleCostsNothing {
    fn name(&self) -> &'static str {
        "hub_trouble_costs_nothing"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        self.applies |= matches!(observation, Observation::OnlyHubFaults);
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        if !self.applies {
            return Ok(());
        }
        batch
            .batch
            .events()
            .try_for_each(|(index, event)| ensure(!is_loss(event), || format!("event {index} is {event:?}")))
    }
}

/// Returns whether an event is a loss that neither a client nor the simulated programs can have caused.
fn is_loss(event: &Event) -> bool {
    use RequeueReason::{Crashed, Expired, Failed, Rejected, Revoked, Voided};
    match event {
        Event::LeaseRevoked(e) => e.reason == RevokeReason::Lost,
        Event::ShardRequeued(e) => matches!(e.reason, Crashed | Expired | Failed | Rejected | Revoked | Voided),
        Event::JobFailed(e) => match &*e.failure {
            // Simulated clients cause two failures themselves: by deleting a dependency, and by naming a failed job as
            // an argument (`UnknownJob`). Neither is the hub's fault.
            Failure::Effect(_, EffectFailure::DependencyDeleted(_)) => false,
            Failure::Effect(..) => e.failure.code() != FailureCode::UnknownJob,
            Failure::Attempts { .. } | Failure::Permanent { .. } => true,
            _ => false,
        },
        _ => false,
    }
}
