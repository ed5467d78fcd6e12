//! The sequencer: orders commands into event batches and appends them to the log. Active only on the leader.

mod diagnosis;
mod group_results;
mod guard;
mod log_clock;
mod machine;
mod task;

pub use task::{COMMANDS_WAITING_MAX, Sequencer, run};
