//! `forge demo`: an end-to-end self-test that prices an option on a local cluster.
//!
//! Starts three hub nodes and four agents, one of them dishonest, and kills the leader while the job is running. The
//! hub must detect and remove the dishonest agent. The demo then reruns the job on a fresh single-node cluster,
//! compares the two results bit for bit, and replays the log offline. `--kind all` adds a small job of every kind.

mod checks;
mod kinds;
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
#[command(after_help = "Examples:\n  forge demo\n  forge demo --kind all\n  forge demo --break credit")]
pub struct DemoOptions {
    /// Job kinds to run
    #[arg(long, default_value = "monte_carlo", value_parser = ["monte_carlo", "all"])]
    pub kind: String,
    /// Directory for logs and exports (default: a temporary directory)
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Number of simulated price paths
    #[arg(long, default_value_t = 400_000_000)]
    pub samples: u64,
    /// Inject a fault, to show that the demo detects it
    #[arg(long = "break", value_enum)]
    pub fault: Option<Fault>,
}
