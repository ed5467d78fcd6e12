//! The planner's background task. For each effect that is due, such as planning a job, it records the start in the log
//! if necessary, runs the effect, and records the outcome.

use super::inputs::commit;
use super::machine::{EffectTracker, Start};
use super::{Planner, effect};
use forge_event::{EffectId, EffectStarted};
use forge_projections::World;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use std::time::Duration;
use tracing::{Instrument, debug, info_span};

/// Maximum time between polls of the state.
const INTERVAL: Duration = Duration::from_millis(200);

/// Plans jobs and builds their result documents as they become due, whenever this node is the leader. Runs until the
/// log shuts down.
pub async fn run(planner: &Planner) {
    let hub = &planner.hub;
    let mut machine = EffectTracker::default();
    let mut running: FuturesUnordered<BoxFuture<'static, EffectId>> = FuturesUnordered::new();
    let mut applied = hub.applied();
    let mut role = hub.log().role();
    let mut term = role.borrow().term;
    loop {
        let current_role = *role.borrow_and_update();
        let leads = current_role.leads().is_some();
        if current_role.term != term {
            term = current_role.term;
            // The next leader starts these effects again, so stop them.
            running.clear();
        }
        if leads {
            for start in hub.read(|world| machine.poll(world, current_role.term, hub.clock().now())) {
                running
                    .push(Box::pin(work(planner.clone(), start).instrument(info_span!("effect", id = %start.effect))));
            }
        }
        tokio::select! { biased;
            Some(effect) = running.next() => machine.ended(effect),
            // Only the leader starts effects, so followers just wait for a role change.
            changed = async { if leads { applied.changed().await } else { role.changed().await } } => {
                if changed.is_err() { return }
            }
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

/// Runs one effect, such as planning a stage of a job, and commits its outcome. Returns the effect's ID.
///
/// If the leader rejects the effect's start or outcome, a later poll decides whether to run it again. The sleep gives
/// this node time to apply the newer state first.
async fn work(planner: Planner, start: Start) -> EffectId {
    let hub = &planner.hub;
    let Start { project, effect, try_number } = start;
    let mut started = None;
    if hub.read(|world| world.jobs.get(effect.job()).is_none_or(|job| job.needs_start_of(effect))) {
        match commit(hub, EffectStarted { effect, try_number, node: hub.node() }.into()).await {
            Ok(index) => started = Some(index),
            Err(error) => {
                debug!(%effect, ?error, "failed to record the start of the planner's work on a job");
                tokio::time::sleep(INTERVAL).await;
                return effect;
            }
        }
    }
    // An effect becomes obsolete if, for example, its job is cancelled or a recall discards the stage that it reads.
    let is_obsolete = |world: &World| {
        world.jobs.unfinished(effect.job()).is_none_or(|job| job.running.map(|running| running.started) != started)
    };
    let outcome = tokio::select! { biased;
        outcome = effect::run(&planner, project, effect, try_number) => outcome,
        () = hub.eventually(is_obsolete) => return effect,
    };
    if let Err(error) = commit(hub, outcome).await {
        debug!(%effect, ?error, "failed to record the outcome of the planner's work on a job");
        tokio::time::sleep(INTERVAL).await;
    }
    effect
}
