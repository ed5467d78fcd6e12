//! The sequencer: orders commands into turns and appends them to the log. Only on the leader.

mod group_results;
mod log_clock;
mod machine;
mod task;

pub use machine::{Answer, Machine, SealedBatch};
pub use task::{COMMANDS_WAITING_MAX, LinkReply, ReplyTo, Request, Sequencer, run};
