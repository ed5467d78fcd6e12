//! The response body for a pool, which starts machines on demand.

use forge_api::pool::{Pool, PoolState};
use forge_event::{EventIndex, Timestamp};
use forge_projections::World;

/// Maximum number of failing or offline pools that are named in the warnings of the cluster's status.
const WARNINGS_MAX: usize = 5;

/// Returns a line for each pool that is failing or offline.
pub fn pool_warnings(world: &World) -> Vec<String> {
    let mut warnings = Vec::new();
    for (_, pool) in world.agents.pools().iter() {
        let state = pool.state();
        if !matches!(state, PoolState::Failing | PoolState::Offline) {
            continue;
        }
        if warnings.len() == WARNINGS_MAX {
            warnings.push("More pools are failing or offline; see `forge pool list`".to_string());
            break;
        }
        let error = pool.error().map(|error| format!(": {error}")).unwrap_or_default();
        warnings.push(format!("Pool `{}` of provider {} is {state}{error}", pool.name, pool.provider));
    }
    warnings
}

/// Describes a pool and its machines at time `now`.
pub fn pool(id: EventIndex, world: &World, now: Timestamp) -> Pool {
    let pool = &world.agents.pools()[id];
    let clocks = world.clocks();
    let agents = || world.agents.pools().machines(id).filter_map(|(_, machine)| world.agents.get(machine.agent?));
    Pool {
        id: id.to_string(),
        name: pool.name.clone(),
        provider: pool.provider.to_string(),
        provider_name: world.agents.provider(pool.provider).map(|provider| provider.name.clone()).unwrap_or_default(),
        engine: pool.spec.engine.clone(),
        runner: pool.spec.runner.clone(),
        state: pool.state(),
        max: pool.spec.machines_max,
        // An agent at epoch 0 has enrolled but never connected, so its machine is still pending.
        pending: pool.pending_count + agents().filter(|agent| agent.epoch == 0).count() as u32,
        running: agents().filter(|agent| agent.session.is_some()).count() as u32,
        note: if pool.pending_count > 0 { pool.note.clone() } else { None },
        error: pool.error().map(String::from),
        retry_at: pool.retry_at(clocks.elapsed_at(now)).map(|at| clocks.date_of(at).to_string()),
    }
}
