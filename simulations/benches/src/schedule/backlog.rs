//! Measures how the cost of an assignment depends on the number of distinct requests that are waiting.
//!
//! Every shard needs more than half of an agent's memory, so all agents are busy although they have spare CPUs. One agent
//! finishes in each batch, which leaves nothing to amortize the cost of a batch over.

use super::{Fleet, Schedule, null_job};
use crate::report::{Common, rounded};
use anyhow::{Result, ensure};
use forge_event::{Capabilities, Credits, DurationMs, JobSubmitted, ProjectId, Requirements, Verify};
use forge_projections::rules::{REMAINING_SHARDS_MAX, UNFINISHED_JOBS_MIN};
use serde_json::{Value, json};
use std::time::Duration;

const AGENT_MEMORY_BYTES: u64 = 32 << 30;
/// The shards of all jobs together, which outlast the benchmark.
const SHARD_COUNT: u64 = 2_000_000;
/// The two clusters take turns of this many batches, so that both see the same load on the machine.
const TURN_BATCHES: usize = 100;

pub(super) fn compare(options: &Schedule, request_count: usize, before: Common) -> Result<Value> {
    let mut fleets = [busy_cluster(options.agents, 1)?, busy_cluster(options.agents, request_count)?];
    let start = fleets[1].hub.world.head;
    while fleets[1].spent.as_secs_f64() < options.seconds {
        for fleet in &mut fleets {
            (0..TURN_BATCHES).try_for_each(|_| fleet.deliver_batch(1))?;
        }
    }
    let [one_us, many_us] =
        fleets.each_ref().map(|fleet| fleet.spent.as_secs_f64() * 1e6 / fleet.tally.assigned as f64);
    let [_, fleet] = fleets;
    let common = Common {
        nodes: 1,
        agents: options.agents,
        processes: 1,
        events: fleet.hub.world.head.events - start.events,
        batches: fleet.hub.world.head.batches - start.batches,
        seconds: fleet.spent.as_secs_f64(),
        ..before
    };
    Ok(common.with(json!({
        "bench": "schedule",
        "requests": request_count,
        "assignments": fleet.tally.assigned,
        "us_per_assignment_with_one_request": rounded(one_us),
        "us_per_assignment": rounded(many_us),
        "ratio": rounded(many_us / one_us),
    })))
}

/// Returns a cluster whose agents each run one shard, with a waiting job for each of `request_count` amounts of memory.
fn busy_cluster(agent_count: usize, request_count: usize) -> Result<Fleet> {
    let mut fleet = Fleet::bootstrap(agent_count)?;
    // No lease may expire during the set-up.
    fleet.batch_ms = DurationMs(0);
    fleet.enrol(agent_count, |_| Capabilities {
        memory_bytes: AGENT_MEMORY_BYTES,
        cpu_class: "avx2".into(),
        ..Capabilities::default()
    })?;
    let shard_count = SHARD_COUNT / request_count as u64;
    // This keeps each project within its limit of unfinished jobs.
    let jobs_per_project = UNFINISHED_JOBS_MIN.max(REMAINING_SHARDS_MAX / shard_count) as usize;
    let mut project = ProjectId::default();
    for number in 0..request_count {
        if number.is_multiple_of(jobs_per_project) {
            project = fleet.hub.project(&format!("bench{number}"), 100, None);
            fleet.hub.issue(project, Credits(u128::from(SHARD_COUNT) * 1_000_000));
        }
        // Give each job a different size in the upper half of an agent's memory. Multiplying by a large odd number
        // modulo a power of two scatters the sizes without repeating any.
        let half = AGENT_MEMORY_BYTES / 2;
        let memory_bytes = half + 1 + number as u64 * 10_617_743_077 % half;
        let requirements = Requirements { memory_bytes, ..Requirements::default() };
        let job = null_job(project, shard_count, requirements);
        fleet.submit_one(JobSubmitted { verify: Some(Verify::None), ..job })?;
    }
    fleet.fill()?;
    ensure!(fleet.tally.assigned == agent_count as u64, "each agent should hold one shard");
    fleet.batch_ms = DurationMs(1);
    fleet.tally = Default::default();
    fleet.spent = Duration::ZERO;
    Ok(fleet)
}
