//! `forge demo`: shows what the hub does on a local cluster, and checks each thing that it says.
//!
//! The [`story`] prices an option while the leader is killed and an agent lies, and then audits the log. With a
//! command, the demo runs the user's own [`program`] instead. With `--keep`, the story's cluster is [`kept`] running.

mod checks;
mod forgeries;
mod kept;
mod narrator;
mod option;
mod program;
mod run;
mod samples;
mod story;

pub use run::run;

use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// The fault that `--break` injects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Fault {
    /// Flip one bit of the exported log
    Flip,
    /// Double one payment in the log and recompute all hashes
    Credit,
    /// Corrupt the result before it is compared
    Result,
    /// Corrupt the digest before it is compared
    Digest,
}

#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  forge demo
  forge demo --keep             then look at its cluster in the dashboard
  forge demo --break credit     then see the audit fail
  forge demo --each rate=1..8 --input sim.py -- python3 sim.py {rate}")]
pub struct DemoOptions {
    /// Directory for logs and exports (default: a temporary directory)
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Keep the cluster running until Ctrl-C, with a job of each built-in kind, and print a link to its dashboard
    #[arg(long, conflicts_with_all = ["fault", "command"])]
    pub keep: bool,
    /// Number of price paths that the demo's Monte Carlo job simulates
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
    /// A file, folder or glob that COMMAND writes, to be verified along with its stdout
    #[arg(long, value_name = "PATH", requires = "command")]
    pub output: Vec<String>,
    /// Your own deterministic program, to verify on a fleet with a dishonest agent
    #[arg(last = true, conflicts_with_all = ["samples", "fault"])]
    pub command: Vec<String>,
}
