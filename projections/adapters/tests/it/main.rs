//! Tests of the adapters through their public interface.

mod bad_input;
mod command;
mod faults;
mod fields;
mod npy;
mod prices;
mod python;
mod results;
