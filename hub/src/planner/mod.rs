//! Starts effects that the committed state asks for. Only on the leader.

mod effect;
mod machine;
mod plan;
mod reduce;
mod task;

pub use machine::{Machine, Start};
pub use task::run;
