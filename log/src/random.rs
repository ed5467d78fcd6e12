//! Random values, from a generator that simulations can seed.

use rand::distr::{Distribution, StandardUniform};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;

thread_local! {
    static GENERATOR: RefCell<StdRng> = RefCell::new(StdRng::from_rng(&mut rand::rng()));
}

/// Seeds the election timeouts and journal keys of all nodes on this thread, for simulations.
pub fn seed_this_thread(seed: u64) {
    GENERATOR.set(StdRng::seed_from_u64(seed));
}

/// Returns a uniformly distributed value. Floats are from 0 to 1.
pub fn draw<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    GENERATOR.with_borrow_mut(|generator| generator.random())
}
