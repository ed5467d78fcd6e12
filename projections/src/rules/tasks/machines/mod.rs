//! The one rule that decides which machines get a project's tasks. `hub/docs/explanation/scheduling.md` states it.
//!
//! How an attempt ends is one machine's *claim*. [`claims`] chooses those that need a second opinion, [`witnesses`] the
//! machines that may give it, and [`verdicts`] the result that stands. [`consequences`] deals with the machines that
//! were contradicted. A program can recognize a machine and differ there on purpose, so none of this reaches another
//! project.

pub mod claims;
pub mod consequences;
pub mod verdicts;
pub mod witnesses;
