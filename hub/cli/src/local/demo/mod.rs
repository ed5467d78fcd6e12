//! `forge demo`: an end-to-end self-test that prices an option on a local cluster.
//!
//! Starts three hub nodes and four agents, one of them dishonest, and kills the leader while the job is running. The
//! hub must detect and remove the dishonest agent. The demo then reruns the job on a fresh single-node cluster,
//! compares the two results bit for bit, replays the log offline, and forges it to show that the audit notices.
//! With a command, it runs the user's own [`program`] instead.

mod checks;
mod program;
mod run;

pub use run::run;

use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// The fault that `--break` injects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Fault {
    /// Flip one bit of the exported log
    Flip,
    /// Alter one credit in the log and recompute all hashes
    Credit,
    /// Corrupt the result before it is compared
    Result,
    /// Corrupt the digest before it is compared
    Digest,
}

#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  forge demo
  forge demo --break credit
  forge demo --each rate=1..8 --input sim.py -- python3 sim.py {rate}")]
pub struct DemoOptions {
    /// Directory for logs and exports (default: a temporary directory)
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Number of simulated price paths
    #[arg(long, default_value_t = 400_000_000)]
    pub samples: u64,
    /// Inject a fault, to show that the demo detects it
    #[arg(long = "break", value_enum)]
    pub fault: Option<Fault>,
    /// Run COMMAND for each row or value, as `forge run` does
    #[arg(long, value_name = "VALUES", default_value = "run=1..8", requires = "command")]
    pub each: Vec<String>,
    /// Files or folders that COMMAND reads
    #[arg(long, value_name = "PATH[=NAME]", num_args = 1.., requires = "command")]
    pub input: Vec<String>,
    /// A file, folder or glob that COMMAND writes, to be compared as well
    #[arg(long, value_name = "PATH", requires = "command")]
    pub output: Vec<String>,
    /// Your own deterministic program, to verify on a fleet with a dishonest agent
    #[arg(last = true, conflicts_with_all = ["samples", "fault"])]
    pub command: Vec<String>,
}
