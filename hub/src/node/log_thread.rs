//! The thread for Raft, the sequencer and the links between nodes.
//!
//! Every turn passes through all three, so sharing one thread avoids switches between cores. REST and agents use the
//! process's main runtime.

use std::future::Future;
use std::io;
use std::num::NonZero;
use std::thread::available_parallelism;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// The main runtime of a process that runs one node: a thread per core, less one for the log thread.
///
/// # Errors
/// If the system gives no threads.
pub fn node_runtime() -> io::Result<Runtime> {
    let cores = available_parallelism().map_or(1, NonZero::get);
    Builder::new_multi_thread().worker_threads(cores.saturating_sub(1).max(1)).enable_all().build()
}

/// A thread with its own runtime. Both end when this is dropped.
#[derive(Debug)]
pub(crate) struct LogThread {
    runtime: Handle,
    _alive: oneshot::Sender<()>,
}

impl LogThread {
    /// # Errors
    /// If the system gives no thread.
    pub fn start() -> io::Result<LogThread> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (alive, over) = oneshot::channel::<()>();
        let run = move || {
            // An error only means that the `LogThread` was dropped.
            let _ = runtime.block_on(over);
        };
        std::thread::Builder::new().name("forge-log".into()).spawn(run)?;
        Ok(LogThread { runtime: handle, _alive: alive })
    }

    /// Runs `work` on this thread; tasks that it spawns stay there.
    ///
    /// # Errors
    /// If it panicked.
    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
        self.runtime.spawn(work).await.map_err(io::Error::other)
    }
}
