//! Simulated time, and node clocks with individual skew.

use crate::lock;
use crate::rng::SimRng;
use forge_event::Timestamp;
use forge_hub::Clock;
use forge_rule_simulations::START_MS;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::runtime::{Builder, RngSeed};
use tokio::time::Instant;

/// A clock's offset and drift.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Skew {
    pub offset_ms: i64,
    pub drift_permille: i64,
}

/// Creates a node's clock and random source. `step_ms` is added to the date, and may change at any time.
pub fn skewed(started: Instant, skew: Skew, step_ms: Arc<AtomicI64>, rng: SimRng) -> Clock {
    let now = move || {
        let passed = started.elapsed().as_millis() as i64;
        let wrong = step_ms.load(Ordering::Relaxed) + skew.offset_ms + passed * skew.drift_permille / 1000;
        Timestamp(START_MS.saturating_add_signed(passed + wrong))
    };
    let rng = Mutex::new(rng);
    Clock::supplied(Arc::new(now), Arc::new(move |bytes| lock(&rng).fill(bytes)))
}

/// Runs `work` on this thread in simulated time. The seed fully determines the run.
pub(crate) fn simulate<T>(seed: u64, work: impl Future<Output = T>) -> T {
    forge_log::seed_this_thread(seed);
    forge_hub::blocking::set_lockstep(true);
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()
        .expect("a runtime without I/O can always be built");
    let result = runtime.block_on(work);
    forge_hub::blocking::set_lockstep(false);
    result
}

/// Sleeps until `at`, or forever if it is `None`.
pub(crate) async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
