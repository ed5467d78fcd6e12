//! Measures how the cost of an assignment depends on the number of distinct requests that are waiting.
//!
//! Every shard needs more than half of an agent's memory, so all agents are busy although they have spare CPUs. One agent
//! finishes in each batch, which leaves nothing to amortize the cost of a batch over.

use super::{Hub, Schedule, fact_of, null_job};
use crate::report::{Common, rounded};
use anyhow::{Result, ensure};
use forge_event::{
    Capabilities, CreditIssued, Credits, DurationMs, JobSubmitted, ProjectCreated, ProjectId, Requirements, Verify,
};
use forge_projections::rules::{REMAINING_SHARDS_MAX, UNFINISHED_JOBS_MIN};
use serde_json::{Value, json};
use std::time::Duration;

const AGENT_MEMORY_BYTES: u64 = 32 << 30;
/// The shards of all jobs together, which outlast the benchmark.
const SHARD_COUNT: u64 = 2_000_000;
/// The two clusters take turns of this many batches, so that both see the same load on the machine.
const TURN_BATCHES: usize = 100;

pub(super) fn compare(options: &Schedule, request_count: usize, before: Common) -> Result<Value> {
    let mut hubs = [busy_cluster(options.agents, 1)?, busy_cluster(options.agents, request_count)?];
    let start = hubs[1].world.head;
    while hubs[1].spent.as_secs_f64() < options.seconds {
        for hub in &mut hubs {
            (0..TURN_BATCHES).try_for_each(|_| hub.deliver_batch(1))?;
        }
    }
    let [one_us, many_us] = hubs.each_ref().map(|hub| hub.spent.as_secs_f64() * 1e6 / hub.tally.assigned as f64);
    let [_, hub] = hubs;
    let common = Common {
        nodes: 1,
        agents: options.agents,
        processes: 1,
        events: hub.world.head.events - start.events,
        batches: hub.world.head.batches - start.batches,
        seconds: hub.spent.as_secs_f64(),
        ..before
    };
    Ok(common.with(json!({
        "bench": "schedule",
        "requests": request_count,
        "assignments": hub.tally.assigned,
        "us_per_assignment_with_one_request": rounded(one_us),
        "us_per_assignment": rounded(many_us),
        "ratio": rounded(many_us / one_us),
    })))
}

/// Returns a cluster whose agents each run one shard, with a waiting job for each of `request_count` amounts of memory.
fn busy_cluster(agent_count: usize, request_count: usize) -> Result<Hub> {
    let mut hub = Hub::bootstrap(agent_count)?;
    // No lease may expire during the set-up.
    hub.batch_ms = DurationMs(0);
    hub.enrol(agent_count, |_| Capabilities {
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
            let created = ProjectCreated { name: format!("bench{number}"), quota: None, weight: 100 };
            project = ProjectId::from_event(hub.batch(vec![fact_of(created)])?);
            let amount = Credits(u128::from(SHARD_COUNT) * 1_000_000);
            hub.batch(vec![fact_of(CreditIssued { project, amount, reference: "bench".into() })])?;
        }
        // Give each job a different size in the upper half of an agent's memory. Multiplying by a large odd number
        // modulo a power of two scatters the sizes without repeating any.
        let half = AGENT_MEMORY_BYTES / 2;
        let memory_bytes = half + 1 + number as u64 * 10_617_743_077 % half;
        let requirements = Requirements { memory_bytes, ..Requirements::default() };
        let job = null_job(project, shard_count, requirements);
        hub.submit_one(JobSubmitted { verify: Some(Verify::None), ..job })?;
    }
    hub.fill()?;
    ensure!(hub.tally.assigned == agent_count as u64, "each agent should hold one shard");
    hub.batch_ms = DurationMs(1);
    hub.tally = Default::default();
    hub.spent = Duration::ZERO;
    Ok(hub)
}
