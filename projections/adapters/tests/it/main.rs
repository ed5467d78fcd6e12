//! Tests of the adapters through their public interface.

mod bad_input;
mod command;
mod digests;
mod faults;
mod fields;
mod npy;
mod prices;
mod products;
mod python;
mod released;
mod results;
mod stored;
mod task_values;
