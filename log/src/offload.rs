//! Runs blocking work on a thread, or inline in simulations.

use crate::options::Executor;
use crate::shortage::{RETRY_PAUSE, is_shortage};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use std::io::{self, BufWriter, Write};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{mpsc, oneshot};

/// Maximum size of a chunk from [`Executor::stream`].
const CHUNK_BYTES: usize = 256 * 1024;
/// How many chunks the producer of a stream may be ahead of its consumer.
const CHUNKS_AHEAD_MAX: usize = 4;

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

    /// Runs `work` on a new thread and streams what it writes, and its error if it fails. Its writes block while
    /// the consumer is behind, and fail once the stream has been dropped.
    pub fn stream(
        &self,
        name: &'static str,
        work: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> BoxStream<'static, io::Result<Bytes>> {
        if let Executor::Inline { .. } = self {
            let mut bytes = Vec::new();
            let failure = work(&mut bytes).err();
            let chunks: Vec<Bytes> = bytes.chunks(CHUNK_BYTES).map(Bytes::copy_from_slice).collect();
            return stream::iter(chunks.into_iter().map(Ok).chain(failure.map(Err))).boxed();
        }
        let (sender, mut receiver) = mpsc::channel(CHUNKS_AHEAD_MAX);
        let produce = async move {
            let work = move || {
                let mut out = BufWriter::with_capacity(CHUNK_BYTES, ChunkSender(sender));
                work(&mut out).and_then(|()| out.flush())
            };
            Executor::Threads.offload(name, work).await
        };
        let failure = stream::once(produce).filter_map(|outcome| std::future::ready(outcome.err().map(Err)));
        // Polling `failure` is what starts the thread. It yields an item only if the work fails.
        stream::select(stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok), failure).boxed()
    }
}

struct ChunkSender(mpsc::Sender<Bytes>);

impl Write for ChunkSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.0.blocking_send(Bytes::copy_from_slice(chunk)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
