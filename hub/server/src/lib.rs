//! The Forge Hub control plane: the server around the replicated log. It schedules work but never runs it.
//!
//! [`Node`] starts the subsystems and wires them together. They communicate through [`Hub`], a handle for submitting
//! commands and reading the committed state. Each module depends only on modules listed below it:
//!
//! * [`node`]: configuration, the data directory, startup and shutdown
//! * [`ingress`]: the REST server
//! * `submission`: the pipeline through which all work enters
//! * [`dispatcher`], [`planner`], [`sequencer`]: agent sessions, effects and log writes
//! * [`retention`]: the deletion of what has expired
//! * [`records`]: answers about jobs, tasks and attempts, and searches of the log
//! * `requester`: commits and slow work on behalf of a client
//! * [`bodies`]: the response bodies of the REST API, built from the state
//! * [`cluster`], [`storage`]: membership and peer RPC; blobs and past states
//! * [`budget`]: the memory budget and the fair queue for work whose size a client decides
//! * [`telemetry`]: metrics and log lines
//! * [`handle`]: [`Hub`] and the committed state
//! * [`retired`]: the database of finished jobs and of the rows of tasks
//! * [`disks`]: how long the node's disks take to write
//! * [`blocking`], [`clock`], `cbor`: threads for blocking work; time and randomness; the encoding of stored state

pub mod blocking;
pub mod bodies;
pub mod budget;
mod cbor;
pub mod clock;
pub mod cluster;
pub mod disks;
pub mod dispatcher;
pub mod handle;
pub mod ingress;
pub mod node;
pub mod planner;
pub mod records;
mod requester;
pub mod retention;
pub mod retired;
pub mod sequencer;
pub mod storage;
mod submission;
pub mod telemetry;

pub use clock::Clock;
pub use handle::Hub;
pub use node::{Node, NodeError};
pub use telemetry::metrics::Metrics;
