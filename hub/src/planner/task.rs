//! Runs effects: records the start, does the work, records the outcome.

use super::effect;
use super::machine::{Machine, Start};
use crate::handle::Hub;
use forge_event::{EffectId, EffectStarted};
use forge_projections::Command;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use std::time::Duration;
use tracing::{Instrument, debug, info_span};

/// The state is checked at least this often.
const INTERVAL: Duration = Duration::from_millis(200);

pub async fn run(hub: Hub) {
    let mut machine = Machine::default();
    let mut running: FuturesUnordered<BoxFuture<'static, EffectId>> = FuturesUnordered::new();
    let (mut applied, mut role) = (hub.applied(), hub.log().role());
    loop {
        let now = *role.borrow_and_update();
        let leads = now.leads().is_some();
        if leads {
            for start in hub.read(|world| machine.poll(world, now.term)) {
                running.push(Box::pin(work(hub.clone(), start).instrument(info_span!("effect", id = %start.effect))));
            }
        }
        tokio::select! { biased;
            Some(effect) = running.next() => machine.ended(effect),
            // Only the leader starts effects, so other nodes wait for a change of role.
            changed = async { if leads { applied.changed().await } else { role.changed().await } } => {
                if changed.is_err() { return }
            }
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

/// Runs one effect.
///
/// If the leader refuses a record, or its outcome is unknown, a later look at the state decides. The pause gives this
/// node time to apply the newer state.
async fn work(hub: Hub, start: Start) -> EffectId {
    let Start { effect, try_number } = start;
    let record = EffectStarted { effect, try_number, node: hub.node() };
    if let Err(error) = hub.command_as_leader(Command::Fact(record.into())).await {
        debug!(%effect, ?error, "an effect was not started");
        tokio::time::sleep(INTERVAL).await;
        return effect;
    }
    let outcome = effect::run(&hub, effect, try_number).await;
    if let Err(error) = hub.command_as_leader(Command::Fact(outcome)).await {
        debug!(%effect, ?error, "the outcome of an effect was not recorded");
        tokio::time::sleep(INTERVAL).await;
    }
    effect
}
