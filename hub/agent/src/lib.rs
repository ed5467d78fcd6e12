//! The agent, which connects to a hub, runs shards and returns their results.
//!
//! Start with [`Fleet`]. The built-in job kinds are in [`executors`]; add your own by implementing [`Executor`].
//!
//! An agent only opens outgoing connections. The protocol logic for leases, results and signatures is in
//! `forge_protocol::AgentSession`; this crate performs the I/O and runs the compute threads.

mod activity;
mod agent;
pub mod attempt;
pub mod blobs;
pub mod capabilities;
mod config;
mod daemon;
mod dishonest;
mod disk;
mod end;
mod enrol;
mod epoch_file;
pub mod executor;
pub mod executors;
mod fleet;
pub mod interpreters;
pub mod machine;
mod moved_hub;
mod packs;
mod pool;
mod replace_key;
mod report;
pub mod runner;
mod running_file;
pub mod session;
mod status;
mod store;
mod streams;
mod work;

pub use agent::{AgentHandle, Stopped};
pub use config::AgentConfig;
pub use daemon::{RunError, RunOptions};
pub use enrol::{EnrolError, Enrolled};
pub use executor::{Executor, Registry};
pub use fleet::{DialError, Fleet, StartError};
pub use forge_kernels::host;
pub use forge_network::{Identity, IdentityError};
pub use moved_hub::MovedHub;
pub use replace_key::ReplaceKeyError;
pub use status::StatusError;
pub use store::{StoreError, Stored};
