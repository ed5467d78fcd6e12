//! The tasks of `command` and `python` jobs: their rows, files, logs and values. A *row* is the record on disk of how a
//! task ended.
//!
//! The rows of a verified job are written to disk before verification is complete, and so before anyone may use them.
//! [`TaskTable`], [`StoredTasks`] and [`value_page`] pass on only the rows that users may see. Logs are not verified,
//! and are always shown.

pub mod assurance;
mod captions;
mod checkpoints;
mod differences;
pub mod disputes;
pub(super) mod fingerprints;
pub mod invocation;
pub mod logs;
pub mod order;
pub mod overview;
pub(super) mod plans;
pub(super) mod saved;
mod stored;
mod table;
pub mod tally;
pub mod value_page;
pub mod workdir;

pub use stored::{StoredTasks, unreadable_job};
pub use table::TaskTable;
pub(super) use table::{Rows, running_task};
