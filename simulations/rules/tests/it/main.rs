//! Tests of verification, scheduling and scale against the hub's rules.

mod attacks;
mod broken_machines;
mod long_shards;
mod pools;
mod scale;
mod scheduling;
mod sharing;
mod small_fleets;
mod warm_workers;
