//! Simulates the hub's rules with thousands of agents over weeks of simulated time.
//!
//! Only the replicated state runs; there is no Raft log, network or disk.

pub mod attacks;
pub mod broken_machines;
pub mod long_shards;
mod marked;
pub mod pools;
pub mod quarantine;
pub mod rng;
pub mod scale;
pub mod scheduling;
mod setup;
pub mod sharing;
pub mod small_fleets;
pub mod warm_workers;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

/// Simulated wall-clock time at the start of every run, in milliseconds since the Unix epoch.
pub const START_MS: u64 = 1_795_000_000_000;

/// Calls `run` for every seed on `threads` threads, and returns the results sorted by seed.
pub fn run_on_threads<T: Send>(seeds: &[u64], threads: usize, run: impl Fn(u64) -> T + Sync) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let done = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let result = run(*seed);
                    done.lock().unwrap_or_else(PoisonError::into_inner).push((*seed, result));
                }
            });
        }
    });
    let mut done = done.into_inner().unwrap_or_else(PoisonError::into_inner);
    done.sort_by_key(|(seed, _)| *seed);
    done.into_iter().map(|(_, result)| result).collect()
}

/// Returns the number of available CPUs.
pub fn cpu_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
