//! The sequencer: on the leader, validates commands, groups them into event batches and appends the batches to the log.
//!
//! Whether a command is valid depends on all earlier commands, but a commit takes a network round trip and an fsync.
//! Waiting for each commit would allow one command per round trip, and validating against the committed state without
//! waiting would let two commands spend the same credits. The sequencer therefore keeps a speculative copy of the
//! state, called `head`. It validates each command against `head`, applies the resulting fact to `head` at once, and
//! delays only the response. A batch is *open* while it collects facts, and *in flight* from its append until the log
//! reports the outcome. Closing a batch runs the rules on `head` and adds their decisions after the facts.
//!
//! # Example
//!
//! Ann and Bob have both read version 30 of a project's quota, and each asks to replace that version. Ann's request
//! reaches an idle leader, which appends it at once as batch 41. While batch 41 is in flight, Carol creates a project,
//! and then Bob's request arrives. Carol's fact goes into batch 42, which stays open. Bob's request is rejected,
//! because `head` already has Ann's quota, but the rejection waits for batch 42.
//!
//! * If batch 41 commits, Ann is answered and batch 42 is appended. Carol and Bob are answered once it commits.
//! * If the outcome of batch 41 is unknown, Ann gets `Unknown`. Batch 42 is never appended, so Carol and Bob get
//!   `NoLeader`, which means that a command was not applied and can safely be retried. An immediate rejection would
//!   have told Bob of a conflict with a change that may never be committed.
//!
//! # Batching
//!
//! Commands are applied in order of arrival, except that agents' results are buffered until the batch closes, and are
//! then applied agent by agent. A retry with the same idempotency key adds no fact, and gets the earlier outcome. With
//! no command at all, a batch is still written when a decision is due or the time has to be recorded.
//!
//! | Batches in flight | The open batch is closed |
//! |---|---|
//! | 0 | as soon as the waiting commands, up to 1,024, have been taken from the queue |
//! | 1 to 3 | once its facts reach 60 KiB |
//! | 4 | not until one of the four has an outcome |
//!
//! The sequencer stops taking commands while the open batch has 64 KiB of facts, or 8,192 requests await a response. Up
//! to [`COMMANDS_WAITING_MAX`] (4,096) further commands wait in the queue, and the rest fail with `Overloaded`. A node
//! that is not the leader answers `NoLeader`, and a leader whose disk is full answers `NotAccepting`.
//!
//! # Invariants
//!
//! * `head` starts as a copy of the committed state, once this node has applied every entry of earlier terms.
//! * No success or rejection is reported until every fact that it is based on has been committed. If the batch that a
//!   response waits for fails, that batch's error replaces the response.
//! * A batch is never appended twice. After a failed append, the sequencer waits for the other batches in flight,
//!   discards `head`, and starts again from the committed state. Each batch names its predecessor, so every node
//!   ignores a batch that was built on a lost one.
//! * A panic in the rules discards the open batch, so no half-applied change reaches the log. `guard.rs` finds jobs to
//!   fail, requests to reject or decision steps to suspend that avoid the panic, records them as `rules.faulted`, and
//!   submits the other requests again. If nothing helps, all commands fail for 5 s before the next try.

mod diagnosis;
mod group_results;
mod guard;
mod log_clock;
mod machine;
mod task;

pub use task::{COMMANDS_WAITING_MAX, Sequencer, run};
