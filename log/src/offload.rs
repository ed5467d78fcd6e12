//! Runs blocking work on a thread, or inline in simulations.

use crate::options::Executor;
use crate::shortage::{RETRY_PAUSE, is_shortage};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::oneshot;

impl Executor {
    /// Runs `work` on a new thread and waits for its result, retrying the spawn while the system is out of threads.
    ///
    /// # Errors
    /// If the thread cannot be spawned, or `work` fails or panics.
    pub async fn offload<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self {
            Executor::Inline { .. } => work(),
            Executor::Threads => {
                let (done, result) = oneshot::channel();
                // A failed spawn drops its closure, so the work is shared to survive for the retry.
                let job = Arc::new(Mutex::new(Some((work, done))));
                loop {
                    let job = job.clone();
                    let run = move || {
                        let job = job.lock().unwrap_or_else(PoisonError::into_inner).take();
                        let (work, done) = job.expect("only one thread takes the work");
                        // The caller may have stopped waiting.
                        let _ = done.send(work());
                    };
                    match std::thread::Builder::new().name(name.into()).spawn(run) {
                        Err(error) if is_shortage(&error) => tokio::time::sleep(RETRY_PAUSE).await,
                        started => break started.map(drop)?,
                    }
                }
                result.await.unwrap_or_else(|_| Err(io::Error::other(format!("thread {name} panicked"))))
            }
        }
    }
}
