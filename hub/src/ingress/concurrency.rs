//! Limits the concurrent long polls and event streams of a node, and of each project.

use super::response::ApiError;
use forge_api::{Code, Problem};
use forge_event::ProjectId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Concurrent long polls and event streams.
const WAITERS_MAX: usize = 8192;
/// Event streams that read history concurrently; further ones wait. Each holds up to a megabyte until its client has read it.
const HISTORY_READS_MAX: usize = 64;
/// A project gets at most the quotient: a quarter of each limit.
const PROJECT_DIVISOR: usize = 4;

pub struct ConcurrencyLimits {
    node: Limits,
    /// `None`: all cluster keys together.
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

    /// A place for a long poll or an event stream among those of the node.
    ///
    /// # Errors
    /// 503 if all are taken.
    pub fn acquire_at_node(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let full = |_| {
            let detail =
                format!("the node has room for {WAITERS_MAX} waiting requests and event streams; try another node");
            Problem::new(Code::Overloaded, detail)
        };
        Ok(self.node.waiters.clone().try_acquire_owned().map_err(full)?)
    }

    /// A place among those of one project.
    ///
    /// # Errors
    /// 429 if all are taken.
    pub fn acquire_in_project(&self, project: Option<ProjectId>) -> Result<OwnedSemaphorePermit, ApiError> {
        let full = |_| {
            let who = project.map_or_else(|| "keys without a project".into(), |project| format!("project {project}"));
            let most = WAITERS_MAX / PROJECT_DIVISOR;
            let detail =
                format!("{who} may have {most} waiting requests and event streams at this node; end some first");
            Problem::new(Code::RateLimited, detail)
        };
        Ok(self.project(project).waiters.try_acquire_owned().map_err(full)?)
    }

    /// Waits until one more event stream of the project may read history.
    pub async fn acquire_history_read(&self, project: Option<ProjectId>) -> [OwnedSemaphorePermit; 2] {
        let of_project = self.project(project).history_reads.acquire_owned().await.expect("nobody closes it");
        let of_node = self.node.history_reads.clone().acquire_owned().await.expect("nobody closes it");
        [of_project, of_node]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn a_project_at_its_limit_leaves_room_for_others() {
        let limits = ConcurrencyLimits::new();
        let (greedy, other) = (Some(ProjectId(4)), Some(ProjectId(5)));
        let mut held: Vec<_> = std::iter::from_fn(|| limits.acquire_in_project(greedy).ok()).collect();
        assert_eq!(held.len(), 2048);
        let refused = limits.acquire_in_project(greedy).expect_err("one too many").0;
        assert_eq!(refused.code, Code::RateLimited);
        assert!(refused.detail.contains("project p4 may have 2048"), "{}", refused.detail);
        assert!(limits.acquire_in_project(other).is_ok() && limits.acquire_in_project(None).is_ok());
        held.pop();
        assert!(limits.acquire_in_project(greedy).is_ok(), "one has ended");

        let reading: Vec<_> = std::iter::from_fn(|| limits.acquire_history_read(greedy).now_or_never()).collect();
        assert_eq!(reading.len(), 16);
        assert!(limits.acquire_history_read(other).now_or_never().is_some());
    }
}
