//! Limits of the operating system: keeps a node working when there are no more file descriptors or threads.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Used if there is no limit: more descriptors than a node ever needs.
const UNLIMITED: u64 = 1 << 20;
/// Gives a thread a third of the time of a usual one, if there is not enough for both.
#[cfg(target_os = "linux")]
const NICE: i32 = 5;
/// Shorter than the 10 s after which tokio ends an idle blocking thread.
const THREAD_USED_EVERY: Duration = Duration::from_secs(5);

/// Raises the limit of open files as far as the system allows; gives the new limit.
pub fn raise_descriptor_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum && setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok() {
        return maximum.unwrap_or(UNLIMITED);
    }
    current.unwrap_or(UNLIMITED)
}

/// Lets this thread wait for others while there is not enough time for all.
pub fn lower_thread_priority() {
    // On other systems, this would concern the whole process.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::setpriority_process(None, NICE);
}

/// Keeps one thread for blocking work alive until `stop`.
///
/// Without any such thread, tokio panics if the system refuses to create one. With one, blocking work waits for it.
pub async fn keep_blocking_thread(stop: CancellationToken) {
    let mut due = tokio::time::interval(THREAD_USED_EVERY);
    while stop.run_until_cancelled(due.tick()).await.is_some() {
        // The task does nothing, so its result does not matter.
        let _ = tokio::task::spawn_blocking(|| ()).await;
    }
}
