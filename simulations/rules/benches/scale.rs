//! Runs a job of 10^8 null shards against the projections alone. Measures admission time and memory growth, both at
//! admission and after 10^6 shards have finished in random order.
//!
//! Prints one JSON object. Run with `cargo bench --workspace --bench scale`.

use forge_rule_simulations::scale;

fn main() {
    println!("{}", scale::measure(scale::SHARDS, scale::FINISHED));
}
