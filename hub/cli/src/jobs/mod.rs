//! Follows, shows and saves jobs that have been submitted, with their tasks and groups.

pub mod command_output;
pub mod delivery;
pub mod diagnosis;
pub mod explain;
pub mod group;
pub mod job_output;
pub mod results;
pub mod save;
mod table;
pub mod tasks;
pub mod verification;
pub mod wait_all;
pub mod watch;
