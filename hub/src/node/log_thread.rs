//! The dedicated thread that runs Raft, the sequencer and peer links.
//!
//! Every batch passes through all three, so keeping them on one thread avoids cross-core handoffs. REST and agent
//! sessions run on the main runtime.

use std::future::Future;
use std::io;
use std::num::NonZero;
use std::thread::available_parallelism;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// Builds the main runtime for a single-node process: one worker per core, minus one for the log thread.
///
/// # Errors
/// Fails if the runtime cannot be created.
pub fn node_runtime() -> io::Result<Runtime> {
    let cores = available_parallelism().map_or(1, NonZero::get);
    Builder::new_multi_thread().worker_threads(cores.saturating_sub(1).max(1)).enable_all().build()
}

/// A thread with its own runtime. Dropping this stops both.
#[derive(Debug)]
pub(crate) struct LogThread {
    runtime: Handle,
    _alive: oneshot::Sender<()>,
}

impl LogThread {
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start() -> io::Result<LogThread> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (alive, over) = oneshot::channel::<()>();
        let run = move || {
            // An error just means the `LogThread` was dropped.
            let _ = runtime.block_on(over);
        };
        std::thread::Builder::new().name("forge-log".into()).spawn(run)?;
        Ok(LogThread { runtime: handle, _alive: alive })
    }

    /// Runs `work` on this thread. Tasks that it spawns stay on this thread too.
    ///
    /// # Errors
    /// Fails if `work` panics.
    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
        self.runtime.spawn(work).await.map_err(io::Error::other)
    }
}
