//! Request and response bodies of the REST API, and its problem codes.
//!
//! Shared by the hub, the CLI, the dashboard and the tests. This crate performs no I/O and uses neither clocks nor
//! randomness.
//!
//! # Examples
//! A client deserializes responses into these types and matches on enums rather than on strings:
//! ```
//! use forge_api::event::{LogEntry, EventData};
//!
//! let event: LogEntry = serde_json::from_str(
//!     r#"{"index": 1907, "at": "2026-11-23T10:14:03.221Z", "type": "job.cancelled", "subject": "j1842",
//!         "data": {"job": "j1842", "reason": "wrong seed"}}"#,
//! )?;
//! let expected = EventData::JobCancelled { job: "j1842".into(), reason: Some("wrong seed".into()) };
//! assert_eq!(event.payload(), Some(expected));
//! # Ok::<(), serde_json::Error>(())
//! ```

pub mod activity;
pub mod advice;
pub mod agent;
pub mod agent_tasks;
pub mod arguments;
pub mod attempt;
pub mod audit;
pub mod blob;
pub mod books;
pub mod catalogue;
pub mod change;
pub mod checkpoint;
pub mod cluster;
pub mod cluster_summary;
pub mod code;
pub mod compatibility;
pub mod convergence;
pub mod csv;
pub mod delivery;
pub mod dependency;
pub mod discarded;
pub mod dispute;
pub mod event;
pub mod event_text;
pub mod explain;
pub mod fields;
pub mod file;
pub mod fingerprint;
pub mod group;
pub mod histogram;
pub mod invocation;
pub mod job;
pub mod key;
pub mod ledger;
pub mod live;
pub mod page;
pub mod plan;
pub mod pool;
pub mod prices;
pub mod private;
pub mod problem;
pub mod project;
pub mod readable;
pub mod receipt;
pub mod remedy;
pub mod report;
pub mod requests;
pub mod resources;
pub mod retention;
pub mod running;
pub mod saving;
pub mod scheduling;
mod schema;
pub mod set_aside;
pub mod shard;
pub mod shorthand;
pub mod submit;
pub mod table;
pub mod task;
pub mod task_log;
pub mod task_verification;
pub mod text;
pub mod tree;
pub mod usage;
pub mod user;
pub mod verification;

pub use code::Code;
pub use problem::Problem;
