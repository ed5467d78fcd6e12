//! Reports whether the rules that derive decisions from the state have hit a bug, for the health probes, the metrics
//! and the cluster's status.

use forge_api::cluster::{RulesFault, RulesHealth, RulesState};
use forge_event::{DurationMs, Timestamp};
use forge_projections::World;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// How long the health status keeps reporting a bug in the rules after the leader has worked around it.
const REPORTED_FOR: DurationMs = DurationMs(24 * 3_600_000);

/// Whether this node's sequencer, which turns commands into events, has hit a bug that it cannot work around. It then
/// writes nothing more, so the log cannot record the bug.
#[derive(Clone, Debug, Default)]
pub struct HaltFlag(Arc<AtomicBool>);

impl HaltFlag {
    /// Records whether the sequencer has halted.
    pub fn set(&self, is_halted: bool) {
        self.0.store(is_halted, Ordering::Relaxed);
    }

    /// Returns whether the sequencer has halted.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Describes whether the rules that derive decisions have hit a bug, as of wall time `now`. `is_halted` says that the
/// leader rejects all writes because of such a bug.
pub fn rules_health(world: &World, now: Timestamp, is_halted: bool) -> RulesHealth {
    let now = now.max(world.at);
    let suspended_steps: Vec<String> = world.cluster.suspended_steps(now).map(|step| step.to_string()).collect();
    let recent = world.cluster.last_fault().filter(|recorded| now.since(recorded.at) < REPORTED_FOR);
    let state = match recent {
        _ if is_halted => RulesState::Halted,
        Some(_) if !suspended_steps.is_empty() => RulesState::Degraded,
        Some(_) => RulesState::Contained,
        None => RulesState::Healthy,
    };
    let last_fault = recent.map(|recorded| RulesFault {
        index: recorded.index.0,
        at: recorded.at.to_string(),
        message: recorded.fault.message.clone(),
        jobs: recorded.fault.jobs.iter().map(ToString::to_string).collect(),
    });
    RulesHealth { state, suspended_steps, last_fault }
}
