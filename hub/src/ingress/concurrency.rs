//! Limits concurrent long polls and event streams, per node and per project.

use super::response::ApiError;
use forge_api::{Code, Problem};
use forge_event::ProjectId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent long polls and event streams.
const WAITERS_MAX: usize = 8192;
/// Maximum number of event streams reading history at once. Others wait. Each buffers up to 1 MB until its client reads
/// it.
const HISTORY_READS_MAX: usize = 64;
/// One project may use at most 1/N of each limit.
const PROJECT_DIVISOR: usize = 4;

/// Limits the long-running requests on this node, in total and for each project.
pub struct ConcurrencyLimits {
    node: Limits,
    /// The limits of each project. All cluster-wide API keys share the `None` entry.
    projects: Mutex<HashMap<Option<ProjectId>, Limits>>,
}

#[derive(Clone)]
struct Limits {
    waiters: Arc<Semaphore>,
    history_reads: Arc<Semaphore>,
}

impl Limits {
    fn new(divisor: usize) -> Limits {
        Limits {
            waiters: Arc::new(Semaphore::new(WAITERS_MAX / divisor)),
            history_reads: Arc::new(Semaphore::new(HISTORY_READS_MAX / divisor)),
        }
    }
}

impl ConcurrencyLimits {
    pub fn new() -> ConcurrencyLimits {
        ConcurrencyLimits { node: Limits::new(1), projects: Mutex::default() }
    }

    fn project(&self, project: Option<ProjectId>) -> Limits {
        let mut projects = self.projects.lock().unwrap_or_else(PoisonError::into_inner);
        projects.entry(project).or_insert_with(|| Limits::new(PROJECT_DIVISOR)).clone()
    }

    /// Acquires a node-wide permit for a long poll or event stream.
    ///
    /// # Errors
    /// 503 if none is available.
    pub fn acquire_at_node(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let full = |_| {
            let detail = format!(
                "this node has reached its limit of {WAITERS_MAX} long polls and event streams; try another node"
            );
            Problem::new(Code::Overloaded, detail)
        };
        Ok(self.node.waiters.clone().try_acquire_owned().map_err(full)?)
    }

    /// Acquires a per-project permit for a long poll or event stream.
    ///
    /// # Errors
    /// 429 if none is available.
    pub fn acquire_in_project(&self, project: Option<ProjectId>) -> Result<OwnedSemaphorePermit, ApiError> {
        let full = |_| {
            let who = if project.is_some() { "this key's project or provider" } else { "cluster keys" };
            let most = WAITERS_MAX / PROJECT_DIVISOR;
            let detail = format!(
                "limit of {most} long polls and event streams per node reached for {who}; close some and try again"
            );
            Problem::new(Code::RateLimited, detail)
        };
        Ok(self.project(project).waiters.try_acquire_owned().map_err(full)?)
    }

    /// Waits for permits to read history for one of the project's event streams.
    pub async fn acquire_history_read(&self, project: Option<ProjectId>) -> [OwnedSemaphorePermit; 2] {
        let of_project =
            self.project(project).history_reads.acquire_owned().await.expect("the semaphore is never closed");
        let of_node = self.node.history_reads.clone().acquire_owned().await.expect("the semaphore is never closed");
        [of_project, of_node]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn project_at_its_limit_does_not_starve_others() {
        let limits = ConcurrencyLimits::new();
        let greedy = Some(ProjectId(4));
        let other = Some(ProjectId(5));
        let mut held: Vec<_> = std::iter::from_fn(|| limits.acquire_in_project(greedy).ok()).collect();
        assert_eq!(held.len(), 2048);
        let rejected = limits.acquire_in_project(greedy).expect_err("the limit is exceeded").0;
        assert_eq!(rejected.code, Code::RateLimited);
        assert!(rejected.detail.contains("2048") && rejected.detail.contains("key's project"), "{}", rejected.detail);
        assert!(limits.acquire_in_project(other).is_ok() && limits.acquire_in_project(None).is_ok());
        held.pop();
        assert!(limits.acquire_in_project(greedy).is_ok(), "a permit was released");

        let reading: Vec<_> = std::iter::from_fn(|| limits.acquire_history_read(greedy).now_or_never()).collect();
        assert_eq!(reading.len(), 16);
        assert!(limits.acquire_history_read(other).now_or_never().is_some());
    }
}
