//! On the leader, deletes the jobs and uploads whose retention period has passed, and all those of deleted projects.
//!
//! This is a background task rather than a rule of the state machine, because only the database on disk knows when old
//! finished jobs ended. The task merely proposes deletions: the state machine accepts each one only if it is due.

use crate::handle::Hub;
use crate::records::Snapshot;
use crate::records::expiry::{self, EXPIRED_MAX};
use forge_api::Problem;
use forge_event::{BlobDeleted, Event, ProjectId, Timestamp};
use forge_projections::Command;
use forge_projections::tenants::PIN_TIME_MAX;
use futures::StreamExt;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{debug, error};

/// The shortest pause after a search for expired data that deleted nothing.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// After a search for expired data that deleted nothing, the pause is at least this many times as long as the search,
/// which bounds the load.
const PAUSE_FACTOR: u32 = 20;
/// The pause before the next search for expired data, if the database of finished jobs could not be read.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);
/// Maximum number of deletions that await their commit.
const IN_FLIGHT_MAX: usize = 64;

/// Deletes expired jobs and uploads periodically, until the future is dropped.
pub async fn run(hub: Hub) {
    loop {
        let started = Instant::now();
        match find_expired(&hub).await {
            Ok(deletions) => {
                // Waiting for a commit takes no CPU, and can take seconds when the leader changes.
                let search_time = started.elapsed();
                let deleted = commit(&hub, deletions).await;
                if deleted == 0 {
                    sleep(PAUSE_MIN.max(search_time * PAUSE_FACTOR)).await;
                    continue;
                }
                debug!(deleted, "deleted expired jobs and blobs");
                // A pass that reached the limit may have left more to delete, so the next one starts at once.
                if deleted < EXPIRED_MAX {
                    sleep(PAUSE_MIN).await;
                }
            }
            Err(error) => {
                error!(%error, "failed to look for expired jobs");
                sleep(FAILURE_PAUSE).await;
            }
        }
    }
}

/// Makes one pass over the projects, and returns the deletions that are due.
async fn find_expired(hub: &Hub) -> Result<Vec<Event>, Problem> {
    if !hub.is_leader() {
        return Ok(Vec::new());
    }
    let snapshot = Snapshot::present(hub);
    let world = snapshot.world();
    let now = world.cluster.timeline().confirmed(hub.clock().now().max(world.at));
    // A project's cutoff is the time up to which its jobs and uploads have expired, if any can have.
    let cutoff = |project| {
        if world.tenants.project(project).is_none() {
            // The project has been deleted, so everything that it owns has expired.
            return Some((project, Timestamp(u64::MAX)));
        }
        let cutoff = Timestamp(now.0.checked_sub(world.retention_of(project)?.0)?);
        // After a restore or recovery, nothing expires until a full retention period has passed.
        if world.has_expired(project, cutoff, now) { Some((project, cutoff)) } else { None }
    };
    let cutoffs: BTreeMap<ProjectId, Timestamp> = world.tenants.project_ids().filter_map(cutoff).collect();

    let pinned_only = world.tenants.blobs().pinned_only().take_while(|(since, _)| since.after(PIN_TIME_MAX) <= now);
    let pinned_only: Vec<Event> =
        pinned_only.take(EXPIRED_MAX).map(|(_, (project, digest))| BlobDeleted { project, digest }.into()).collect();
    if cutoffs.is_empty() && pinned_only.is_empty() {
        return Ok(Vec::new());
    }

    let expired = expiry::due(snapshot, cutoffs).await?;
    Ok([expired, pinned_only].concat())
}

/// Proposes deletions, and returns how many were committed. The next search finds the others again.
async fn commit(hub: &Hub, deletions: Vec<Event>) -> usize {
    let deletions = futures::stream::iter(deletions).map(|event| hub.command_as_leader(Command::Fact(event.into())));
    let outcomes: Vec<bool> = deletions.buffer_unordered(IN_FLIGHT_MAX).map(|outcome| outcome.is_ok()).collect().await;
    outcomes.into_iter().filter(|was_deleted| *was_deleted).count()
}
