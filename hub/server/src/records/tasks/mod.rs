//! The tasks of `command` and `python` jobs: their rows, files, logs and values.

mod checkpoints;
pub mod differences;
pub mod invocation;
pub mod logs;
pub mod order;
pub mod overview;
pub(super) mod plans;
mod stored;
mod table;
pub mod value_page;

pub use stored::{StoredTasks, unreadable_job};
pub use table::TaskTable;
pub(super) use table::running_task;
