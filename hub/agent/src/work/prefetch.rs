//! Downloads the inputs of shards while they wait for a CPU.

use super::pool::Pool;
use crate::blobs::{Blobs, Prefetched, ShardBlobs};
use crate::executors::Executor;
use forge_protocol::Assign;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The download for one shard. Dropping it cancels the download.
pub(super) struct Prefetch {
    cancelled: Arc<AtomicBool>,
    _prefetched: Option<Arc<Prefetched>>,
}

impl Prefetch {
    /// Starts to download a shard's inputs. Returns `None` if that would save no time: a shard that starts at once
    /// benefits only if it reads several blobs.
    pub fn start(
        assign: &Assign,
        is_waiting: bool,
        executor: Arc<dyn Executor>,
        blobs: &Arc<Blobs>,
        pool: &Pool,
    ) -> Option<Prefetch> {
        let access = assign.blobs.as_ref()?;
        if !is_waiting && access.read.len() <= 1 {
            return None;
        }
        let cancelled = Arc::<AtomicBool>::default();
        let payload = assign.payload.clone();
        let lease = assign.lease;
        let mut blobs = ShardBlobs::new(blobs.clone(), access.clone())
            .of_job(assign.project, lease.job)
            .cancelled_by(cancelled.clone());
        // While `_prefetched` lives, a queued shard's downloads count towards the limit on bytes that are fetched in
        // advance.
        let _prefetched = if is_waiting { Some(blobs.limit_to_prefetch()) } else { None };
        pool.prefetch(move || {
            // Errors are ignored, because the shard downloads whatever is missing when it runs.
            if blobs.fetch_listed().is_ok() && is_waiting {
                let _ = executor.prefetch(&payload, lease.shard, &blobs);
            }
        });
        Some(Prefetch { cancelled, _prefetched })
    }
}

impl Drop for Prefetch {
    fn drop(&mut self) {
        self.cancelled.store(true, Ordering::Relaxed);
    }
}
