//! Limits concurrent long polls, event streams and downloads of archives, per node, project and user.

use super::archive::BUFFER_BYTES;
use super::response::ApiError;
use crate::records::archive::LISTING_BYTES_MAX;
use forge_api::{Code, Problem};
use forge_event::{ProjectId, UserId};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent long polls and event streams.
const WAITERS_MAX: usize = 8192;
/// Maximum number of event streams reading history at once. Others wait for their turn. Each buffers up to 1 MB.
const HISTORY_READS_MAX: usize = 64;
/// Maximum memory for the archives that are being downloaded. Each keeps its list of files until it has been sent.
const ARCHIVE_BYTES_MAX: usize = 256 << 20;
/// One project may use at most each of the node's limits divided by this.
const PROJECT_DIVISOR: usize = 4;

const _: () = assert!(LISTING_BYTES_MAX + BUFFER_BYTES <= ARCHIVE_BYTES_MAX / PROJECT_DIVISOR / 2);

/// Limits the long-running requests on this node, in total and for each project and user.
pub struct ConcurrencyLimits {
    node: Limits,
    /// The limits of each project. All cluster-wide API keys share the `None` entry.
    projects: Mutex<HashMap<Option<ProjectId>, Limits>>,
    /// The permits for each user's long polls and event streams, across all their keys.
    users: Mutex<HashMap<UserId, Limits>>,
    waiters_per_user: usize,
}

#[derive(Clone)]
struct Limits {
    waiters: Arc<Semaphore>,
    history_reads: Arc<Semaphore>,
    archive_bytes: Arc<Semaphore>,
}

impl Limits {
    /// Returns the node's limits divided by `divisor`.
    fn new(divisor: usize) -> Limits {
        Limits {
            waiters: Arc::new(Semaphore::new(WAITERS_MAX / divisor)),
            history_reads: Arc::new(Semaphore::new(HISTORY_READS_MAX / divisor)),
            archive_bytes: Arc::new(Semaphore::new(ARCHIVE_BYTES_MAX / divisor)),
        }
    }
}

impl ConcurrencyLimits {
    /// Creates the limits for a node that accepts `connections` from one IP address. One user's long polls and event
    /// streams may take at most half of that number, and half of the project's limit, because colleagues may share both
    /// the address and the project.
    pub fn new(connections: usize) -> ConcurrencyLimits {
        let waiters_per_user = connections.min(WAITERS_MAX / PROJECT_DIVISOR).div_ceil(2);
        ConcurrencyLimits {
            // The argument is a divisor, so the node gets the full limits.
            node: Limits::new(1),
            projects: Mutex::default(),
            users: Mutex::default(),
            waiters_per_user,
        }
    }

    fn project(&self, project: Option<ProjectId>) -> Limits {
        let mut projects = self.projects.lock().unwrap_or_else(PoisonError::into_inner);
        projects.entry(project).or_insert_with(|| Limits::new(PROJECT_DIVISOR)).clone()
    }

    /// Returns a user's limits, creating them on first use. For history reads and archives, a user gets half of a
    /// project's limit.
    fn user(&self, user: UserId) -> Limits {
        let waiters = || Arc::new(Semaphore::new(self.waiters_per_user));
        let new = || Limits { waiters: waiters(), ..Limits::new(2 * PROJECT_DIVISOR) };
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        users.entry(user).or_insert_with(new).clone()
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

    /// Acquires the user's and the project's permits for a long poll or event stream.
    ///
    /// # Errors
    /// 429 if either is unavailable.
    pub fn acquire_for(
        &self,
        project: Option<ProjectId>,
        user: Option<UserId>,
    ) -> Result<Vec<OwnedSemaphorePermit>, ApiError> {
        let mut permits = Vec::new();
        if let Some(user) = user {
            permits.push(self.acquire_for_user(user)?);
        }
        permits.push(self.acquire_in_project(project)?);
        Ok(permits)
    }

    fn acquire_for_user(&self, user: UserId) -> Result<OwnedSemaphorePermit, ApiError> {
        let limit = self.waiters_per_user;
        let full = |_| {
            let detail = format!("user {user} has reached the limit of {limit} long polls and event streams per node");
            Problem::new(Code::RateLimited, detail)
        };
        Ok(self.user(user).waiters.try_acquire_owned().map_err(full)?)
    }

    fn acquire_in_project(&self, project: Option<ProjectId>) -> Result<OwnedSemaphorePermit, ApiError> {
        let full = |_| {
            let who = if project.is_some() { "this key's project or provider" } else { "cluster keys" };
            let limit = WAITERS_MAX / PROJECT_DIVISOR;
            let detail = format!(
                "limit of {limit} long polls and event streams per node reached for {who}; close some and try again"
            );
            Problem::new(Code::RateLimited, detail)
        };
        Ok(self.project(project).waiters.try_acquire_owned().map_err(full)?)
    }

    /// Waits for permits to read history for an event stream: the user's, the project's and then the node's.
    pub async fn acquire_history_read(
        &self,
        project: Option<ProjectId>,
        user: Option<UserId>,
    ) -> Vec<OwnedSemaphorePermit> {
        let mut permits = Vec::new();
        for limits in self.levels(project, user) {
            permits.push(limits.history_reads.acquire_owned().await.expect("the semaphore is never closed"));
        }
        permits
    }

    /// Acquires the memory for the download of an archive, from the user's, the project's and the node's limit.
    ///
    /// # Errors
    /// 429 if one of them has too little left.
    pub fn acquire_archive(
        &self,
        project: Option<ProjectId>,
        user: Option<UserId>,
        bytes: usize,
    ) -> Result<Vec<OwnedSemaphorePermit>, ApiError> {
        let acquire = |limits: Limits| limits.archive_bytes.try_acquire_many_owned(bytes as u32);
        let permits: Result<_, _> = self.levels(project, user).into_iter().map(acquire).collect();
        let detail = "too many archives are being downloaded from this node; try again when one has finished";
        Ok(permits.map_err(|_| Problem::new(Code::RateLimited, detail))?)
    }

    /// Returns the limits that apply to a caller, starting with the narrowest.
    fn levels(&self, project: Option<ProjectId>, user: Option<UserId>) -> Vec<Limits> {
        let mut levels = Vec::from_iter(user.map(|user| self.user(user)));
        levels.push(self.project(project));
        levels.push(self.node.clone());
        levels
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn user_leaves_streams_and_connections_for_colleagues() {
        for (connections, expected) in [(8192, 1024), (100, 50)] {
            let limits = ConcurrencyLimits::new(connections);
            let acquire = |user| limits.acquire_for(Some(ProjectId(4)), Some(UserId(user)));
            let mut held: Vec<_> = std::iter::from_fn(|| acquire(1).ok()).collect();
            assert_eq!(held.len(), expected);
            assert!(acquire(2).is_ok());
            held.pop();
            assert!(acquire(1).is_ok(), "a permit was released");
        }
    }

    #[test]
    fn user_leaves_history_reads_for_colleagues() {
        let limits = ConcurrencyLimits::new(8192);
        let read = |user| limits.acquire_history_read(Some(ProjectId(4)), Some(UserId(user))).now_or_never();
        let held: Vec<_> = std::iter::from_fn(|| read(1)).collect();
        assert_eq!(held.len(), 8);
        assert!(read(2).is_some());
    }

    #[test]
    fn user_leaves_archives_for_colleagues_and_a_project_for_others() {
        let limits = ConcurrencyLimits::new(8192);
        let acquire = |project, user| limits.acquire_archive(Some(ProjectId(project)), Some(UserId(user)), 16 << 20);
        let held = [1, 2, 3].map(|user| Vec::from_iter(std::iter::from_fn(|| acquire(4, user).ok())));
        assert_eq!(held.each_ref().map(Vec::len), [2, 2, 0]);
        assert!(acquire(5, 4).is_ok());
    }

    #[test]
    fn project_at_its_limit_does_not_starve_others() {
        let limits = ConcurrencyLimits::new(8192);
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

        let reading: Vec<_> = std::iter::from_fn(|| limits.acquire_history_read(greedy, None).now_or_never()).collect();
        assert_eq!(reading.len(), 16);
        assert!(limits.acquire_history_read(other, None).now_or_never().is_some());
    }
}
