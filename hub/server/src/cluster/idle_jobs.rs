//! On the leader, closes each open job (one to which tasks can still be added) whose client has been silent for the
//! job's idle timeout. The job's existing tasks keep running.
//!
//! Clients' keepalives are not written to the log, so a new leader starts every timeout again. The leader counts
//! intervals instead of reading a clock, so that the time for which it stalls does not count.

use super::peers::Peers;
use forge_event::{DurationMs, JobChange, JobChanged, JobId};
use forge_projections::{Command, World};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const INTERVAL: DurationMs = DurationMs(2_000);

/// How long an open job has gone without a keepalive from its client and without new tasks. `task_count` is used to
/// detect new tasks.
struct Silence {
    task_count: u64,
    lasted: DurationMs,
}

/// Closes idle open jobs while this node is the leader. Runs until the future is dropped.
pub(super) async fn run(peers: &Peers) {
    let hub = &peers.hub;
    let mut silences = BTreeMap::new();
    loop {
        tokio::time::sleep(Duration::from_millis(INTERVAL.0)).await;
        // The map is rebuilt in each round, so the silence of any job that is skipped below starts again from zero.
        let previous_silences: BTreeMap<JobId, Silence> = std::mem::take(&mut silences);
        if !hub.is_leader() {
            continue;
        }
        let world = hub.read(World::clone);
        let nodes = world.cluster.members().filter_map(|(node, _)| peers.info_of(node));
        let kept_alive: BTreeSet<JobId> = nodes.flat_map(|node| node.kept_alive).collect();
        let mut timed_out = Vec::new();
        for (id, job) in world.jobs.iter().filter(|(id, job)| job.accepts_tasks() && !kept_alive.contains(id)) {
            let Some(timeout) = job.idle_timeout() else { continue };
            // Adding tasks is a sign of life too, so a silence continues only if the task count is unchanged.
            let ongoing_silence = previous_silences.get(&id).filter(|silence| silence.task_count == job.shard_count);
            let lasted = DurationMs(ongoing_silence.map_or(0, |silence| silence.lasted.0 + INTERVAL.0));
            silences.insert(id, Silence { task_count: job.shard_count, lasted });
            if lasted >= timeout {
                timed_out.push((job.project(), id));
            }
        }
        drop(world);
        for (project, job) in timed_out {
            let reason = Some("its client was silent for the idle timeout".into());
            let closed = JobChanged { project, job, changes: vec![JobChange::Closed], reason };
            if let Err(error) = hub.command_as_leader(Command::Fact(closed.into())).await {
                tracing::debug!(%job, ?error, "failed to close an idle job; will retry");
            }
        }
    }
}
