//! Tells an agent which of its cached blobs have been deleted. The agent asks, rather than being notified of each
//! deletion, so it misses none however long it was offline.

use super::Session;
use crate::storage::blobs::Grant;
use forge_event::{Digest, JobId, ProjectId};
use forge_network::Connection;
use forge_protocol::limits::{CACHED_BLOBS_MAX, CACHED_INTERVAL_MS_MIN};
use forge_protocol::{CachedBlobs, HubToAgent};
use std::time::Duration;
use tokio::time::Instant;

impl<C: Connection> Session<'_, C> {
    /// Tells the agent which of the cached blobs that it lists to evict. Requests that come too often are ignored.
    pub(super) async fn handle_cached(&mut self, cached: CachedBlobs) {
        let CachedBlobs { write_query, mut blobs, mut outputs } = cached;
        if blobs.len() + outputs.len() > CACHED_BLOBS_MAX {
            return self.protocol_error("too many cached blobs in one message");
        }
        // `cached_at` is the earliest time at which the next request is accepted.
        if Instant::now() < self.cached_at {
            return;
        }
        self.cached_at = Instant::now() + Duration::from_millis(CACHED_INTERVAL_MS_MIN);
        // Narrow both lists to what the hub has deleted. Without a validly signed query, everything listed is evicted.
        if let Some(project) = self.project_granted(&write_query) {
            // Report only on the blobs of finished jobs. An agent that could find out which blobs an unfinished job has
            // written could tell whether its own shard is a spot check.
            self.hub.read(|world| {
                let is_over = |job: JobId| job.0 <= world.head.events && world.jobs.unfinished(job).is_none();
                blobs.retain(|(job, digest)| is_over(*job) && world.tenants.blobs().visible(project, digest).is_none());
                // The blobs of a job's tasks are deleted together, so no output has to be looked up on disk.
                let of_tasks = world.tenants.blobs().of_tasks();
                outputs.retain(|(job, _)| is_over(*job) && of_tasks.project(*job) != Some(project));
            });
        }
        let deleted: Vec<Digest> = blobs.into_iter().chain(outputs).map(|(_, digest)| digest).collect();
        if !deleted.is_empty() {
            self.send_control(&HubToAgent::Evict(deleted)).await;
        }
    }

    /// Returns the project that a signed blob query names, if the signature shows that this agent once had access to
    /// it. A session verifies that only once for each project, because checking a signature costs more than handling
    /// all of the agent's other reports.
    fn project_granted(&mut self, query: &str) -> Option<ProjectId> {
        let (Grant { project, .. }, _) = Grant::read(query)?;
        if !self.granted_projects.contains(&project) {
            self.granted_projects.insert(self.dispatcher.blobs.project_granted(query, self.agent)?);
        }
        Some(project)
    }
}
