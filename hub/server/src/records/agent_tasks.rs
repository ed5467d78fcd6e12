//! An agent's running tasks and recent failures.
//!
//! The records of tasks are not indexed by agent. Instead, the most recent events in the log say which tasks the agent
//! has had, and the records of those tasks say how they ended.

use super::attempts::tasks::TaskAttempts;
use super::history::{History, Search, history_problem};
use super::snapshot::JobScan;
use super::tasks::running_task;
use super::{Snapshot, on_thread};
use crate::bodies;
use crate::retired::Reader;
use crate::storage::blobs::BlobStore;
use forge_api::Problem;
use forge_api::agent_tasks::{AgentTasks, FailedAttempt, RunningTask};
use forge_event::{AgentId, Event, EventIndex, JobId, Phase, ProjectId, Run, Runs, ShardIndex};
use forge_projections::jobs::Job;
use futures::StreamExt;
use std::collections::BTreeSet;
use std::io;
use tokio::time::Instant;

/// Maximum number of events that are searched for the agent's leases.
const EVENTS_MAX: u64 = 20_000;
/// Maximum number of tasks whose attempts are read.
const TASKS_MAX: usize = 1000;
/// Maximum number of failures in an answer.
const FAILURES_MAX: usize = 10;

/// Returns an agent's running tasks and its recent failed attempts, in the projects that the caller may see.
///
/// # Errors
/// If the log or the records cannot be read.
pub async fn read(
    snapshot: Snapshot,
    log: &History,
    blobs: BlobStore,
    agent: AgentId,
    sees_project: impl Fn(ProjectId) -> bool + Send + 'static,
) -> Result<AgentTasks, Problem> {
    // Knowing which agent has a built-in shard would help a client to collude with its provider.
    let is_visible = move |job: &Job| job.has_tasks() && sees_project(job.project());
    let running = running_tasks(&snapshot, agent, &is_visible);
    let ended = ended_leases(&snapshot, log, agent).await?;
    let query = move || snapshot.scan(|scan| failed_attempts(scan, &blobs, agent, &ended, &is_visible));
    let mut failures = on_thread(query).await?;
    failures.sort_by(|a, b| b.attempt.finished_at.cmp(&a.attempt.finished_at));
    failures.truncate(FAILURES_MAX);
    Ok(AgentTasks { running, failures })
}

fn running_tasks(snapshot: &Snapshot, agent: AgentId, is_visible: &impl Fn(&Job) -> bool) -> Vec<RunningTask> {
    let world = snapshot.world();
    let now = snapshot.hub.clock().now();
    let mut running = Vec::new();
    for grant in world.scheduler.leases().of(agent) {
        if !world.jobs.get(grant.job).is_some_and(is_visible) {
            continue;
        }
        for lease in grant.leases() {
            let phase = world.scheduler.attempts().phase(lease);
            if phase == Phase::Assigned {
                continue;
            }
            let sample = snapshot.hub.progress().samples().get(lease, Instant::now());
            let live = bodies::live_usage(world, lease, sample, now);
            running.push(RunningTask { job: lease.job.to_string(), task: running_task(world, lease), phase, live });
        }
    }
    running
}

/// Returns the shards whose leases on an agent ended within the last [`EVENTS_MAX`] events, oldest first.
async fn ended_leases(snapshot: &Snapshot, log: &History, agent: AgentId) -> Result<Vec<(JobId, Runs)>, Problem> {
    let upto = snapshot.index();
    let mut after = EventIndex(upto.0.saturating_sub(EVENTS_MAX)).max(snapshot.hub.log().pruned());
    let mut batches = log.read(after, Search::default());
    let mut ended = Vec::new();
    while after < upto {
        let Some(read) = batches.next().await else { break };
        let batch = read.map_err(|error| history_problem(&error))?.batch;
        for (_, event) in batch.events() {
            let (holder, job, shards) = match event {
                Event::AgentJoined(e) if e.agent == agent => {
                    ended.extend(e.crashed.iter().map(|lease| (lease.job, Runs::one(lease.shard))));
                    continue;
                }
                Event::ResultReceived(e) => (e.agent, e.job, &e.shards),
                Event::ShardReportedFailed(e) => (e.agent, e.job, &e.shards),
                Event::LeaseExpired(e) => (e.agent, e.job, &e.shards),
                Event::LeaseRevoked(e) => (e.agent, e.job, &e.shards),
                _ => continue,
            };
            if holder == agent {
                ended.push((job, shards.clone()));
            }
        }
        after = batch.last();
        // Avoid starving other requests on this thread.
        tokio::task::consume_budget().await;
    }
    Ok(ended)
}

/// Returns the agent's failed attempts at the tasks in `ended`, searching from the most recent backwards. Stops at
/// `FAILURES_MAX` failures or `TASKS_MAX` tasks. Blocks the thread.
fn failed_attempts(
    scan: &mut JobScan<'_>,
    blobs: &BlobStore,
    agent: AgentId,
    ended: &[(JobId, Runs)],
    is_visible: &impl Fn(&Job) -> bool,
) -> io::Result<Vec<FailedAttempt>> {
    let store = scan.store;
    let agent = agent.to_string();
    let mut seen = BTreeSet::new();
    let mut failures = Vec::new();
    for (id, shards) in ended.iter().rev() {
        let Some(job) = scan.job(*id)? else { continue };
        if !is_visible(job.record) {
            continue;
        }
        let mut pending = Vec::from_iter(shards.iter().take(TASKS_MAX));
        while let Some(task) = pending.pop() {
            if seen.len() >= TASKS_MAX || failures.len() >= FAILURES_MAX {
                return Ok(failures);
            }
            if !seen.insert((job.id, task)) {
                continue;
            }
            for attempt in TaskAttempts::new(job, store, blobs, Run { first: task, last: task }).of(task)? {
                if attempt.failed && attempt.agent == agent {
                    failures.push(FailedAttempt { job: id.to_string(), task, attempt });
                }
            }
            if let Some(next) = next_of_assignment(store, job.id, task)? {
                pending.push(next);
            }
        }
    }
    Ok(failures)
}

/// Finds the next Python call that was assigned together with `task` but has a separate result. Returns its task
/// number, or `None` if there is none. This is needed because events name only the first call of such a batch, although
/// its calls can end differently.
fn next_of_assignment(store: &Reader, job: JobId, task: ShardIndex) -> io::Result<Option<ShardIndex>> {
    let Some(row) = store.row(job, task)? else { return Ok(None) };
    let Some(next) = store.row(job, row.batch.last.saturating_add(1))? else { return Ok(None) };
    Ok(if row.start.is_some() && next.start == row.start { Some(next.task) } else { None })
}
