//! Long tasks that compete for a busy fleet: how well backfill uses the machines, and whether preemption is fair.

pub mod backfill;
mod easy;
mod fleet;
pub mod preemption;
mod shares;

/// A task as its user submits it, and how long it really takes.
#[derive(Clone, Copy, Debug)]
struct Task {
    cpus: u32,
    limit_s: u64,
    run_s: u64,
}
