//! One module per page or page section.

pub mod agent;
pub mod agents;
pub mod cluster;
pub mod command;
pub mod convergence;
pub mod csv;
pub mod dependencies;
pub mod diff;
pub mod enrolment;
pub mod events;
pub mod explanation;
pub mod failure;
pub mod files;
pub mod job;
pub mod jobs;
pub mod latency;
pub mod ledger;
pub mod log;
pub mod new_job;
pub mod overview;
pub mod providers;
pub mod result;
pub mod shard;
pub mod shard_list;
pub mod sweep;
pub mod timeline;
