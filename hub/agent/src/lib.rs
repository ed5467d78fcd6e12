//! The agent, which connects to a hub, runs shards and returns their results.
//!
//! Start with [`Fleet`]. The built-in job kinds are in [`executors`]; add your own by implementing [`Executor`].
//!
//! An agent only opens outgoing connections. The protocol logic for leases, results and signatures is in
//! `forge_protocol::AgentSession`; this crate performs the I/O and runs the compute threads.
//!
//! Each module depends only on modules listed below it:
//!
//! * `daemon`: configuration, enrolment, the [`monitor`] of the machine, the reconnect loop and shutdown
//! * `work`: the shard queue, the compute threads and the upload of what tasks leave behind
//! * [`session`], [`executors`]: one connection to a hub; the code that runs each kind of shard
//! * [`attempt`], [`runner`]: a task's logs and output files; the sandbox
//! * [`blobs`]: downloads, uploads and their cache
//! * `data_dir`, [`machine`]: what an agent remembers across restarts; its processors, memory and disk

pub mod accelerators;
pub mod attempt;
pub mod blobs;
mod daemon;
mod data_dir;
pub mod executors;
pub mod machine;
pub mod runner;
pub mod session;
mod work;

pub use daemon::agent::{AgentHandle, Stopped};
pub use daemon::capabilities;
pub use daemon::config::AgentConfig;
pub use daemon::dial::DialError;
pub use daemon::dir_lock::{DataDir, LockError};
pub use daemon::enrol::{EnrolError, Enrolled};
pub use daemon::fleet::{Fleet, StartError};
pub use daemon::lifecycle::{RunError, RunOptions};
pub use daemon::monitor;
pub use daemon::preferred_hub::PreferredHub;
pub use daemon::replace_key::ReplaceKeyError;
pub use daemon::status::StatusError;
pub use data_dir::{StoreError, Stored, location};
pub use executors::python::interpreters::{PythonError, Pythons};
pub use executors::{Executor, Registry};
pub use forge_kernels::host;
pub use forge_network::{Identity, IdentityError};
