//! Limits the bytes that a node has on their way to the object store, and with them its memory and its connections.

use tokio::sync::{Semaphore, SemaphorePermit};

/// Uploads to the object store of up to this size have a separate limit on the bytes in flight, so that they never wait
/// for large ones.
const SMALL_BYTES_MAX: u64 = 1 << 20;
const SMALL_BUDGET_BYTES: usize = 64 << 20;
const LARGE_BUDGET_BYTES: usize = 256 << 20;
/// An upload counts as at least this size, which also limits the number of connections.
const CHARGED_BYTES_MIN: u64 = 256 << 10;

/// The budgets for bytes being uploaded to the object store: one for small uploads, and one for large ones.
pub struct InFlight {
    small: Semaphore,
    large: Semaphore,
}

impl Default for InFlight {
    fn default() -> InFlight {
        InFlight { small: Semaphore::new(SMALL_BUDGET_BYTES), large: Semaphore::new(LARGE_BUDGET_BYTES) }
    }
}

impl InFlight {
    /// Waits until there is room for an upload that sends `bytes` at a time.
    pub async fn admit(&self, bytes: u64) -> SemaphorePermit<'_> {
        let budget = if bytes <= SMALL_BYTES_MAX { &self.small } else { &self.large };
        let charged = bytes.clamp(CHARGED_BYTES_MIN, LARGE_BUDGET_BYTES as u64);
        budget.acquire_many(charged as u32).await.expect("the semaphore is never closed")
    }
}
