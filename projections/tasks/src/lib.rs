//! The two kinds of job that run the client's own code: [`command`] lines and [`python`] calls.
//!
//! This crate has their adapters, and the formats of a task's payload and result, which the hub, the agent and the CLI
//! all use. It is pure: bytes in, bytes out. The code that runs a task is in `forge-agent`.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod command;
pub mod features;
pub mod python;

/// The kinds whose shards are tasks, which run the client's own code.
pub const TASK_KINDS: [&str; 2] = [command::KIND, python::KIND];

/// Returns whether a kind is one of the [`TASK_KINDS`].
pub fn has_tasks(kind: &str) -> bool {
    TASK_KINDS.contains(&kind)
}
