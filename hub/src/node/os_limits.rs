//! Keeps a node running when the OS runs short of file descriptors or threads.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Stands in for an unlimited descriptor limit. More than a node will ever need.
const UNLIMITED: u64 = 1 << 20;
/// Shorter than Tokio's 10 s keep-alive for idle blocking threads.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Raises the open file limit to the hard limit and returns the resulting value.
pub fn raise_descriptor_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum && setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok() {
        return maximum.unwrap_or(UNLIMITED);
    }
    current.unwrap_or(UNLIMITED)
}

/// Keeps one blocking thread alive until `stop` is cancelled.
///
/// Tokio panics if its blocking pool is empty and the OS refuses to spawn a thread. With one thread alive, work queues
/// up instead.
pub async fn keep_blocking_thread(stop: CancellationToken) {
    let mut due = tokio::time::interval(KEEP_ALIVE_INTERVAL);
    while stop.run_until_cancelled(due.tick()).await.is_some() {
        let _ = tokio::task::spawn_blocking(|| ()).await;
    }
}
