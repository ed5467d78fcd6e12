//! The command line.

use crate::commands::{agents, blob, cluster, context, job, key, ledger, local, log, project, provider};
use crate::moment::moment;
use crate::output::{Colour, Format};
use clap::{Args, Parser, Subcommand};

/// Spreads large computations over many machines, and returns results that you can check
#[derive(Parser)]
#[command(name = "forge", version, propagate_version = true, arg_required_else_help = true)]
#[command(after_help = "Examples:
  forge dev                                             start a hub with agents on this machine
  forge submit monte_carlo model=pi samples=1e8 --wait  submit a job and wait for its result
  forge explain last                                    see why the last job waits
  forge job show j5 --at 18311                          see a job as it was after event 18311
  forge log export all.forge && forge log verify all.forge")]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// Flags of every command.
#[derive(Args, Clone, Debug, Default)]
pub struct Global {
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t, help_heading = "Global")]
    pub output: Format,
    /// Context with the hub's URLs and key
    #[arg(long, global = true, env = "FORGE_CONTEXT", help_heading = "Global")]
    pub context: Option<String>,
    /// URLs of the hub's nodes (overrides the context)
    #[arg(long, global = true, env = "FORGE_URL", value_delimiter = ',', help_heading = "Global")]
    pub url: Vec<String>,
    /// API key (overrides the context)
    #[arg(long, global = true, env = "FORGE_KEY", hide_env_values = true, help_heading = "Global")]
    pub key: Option<String>,
    /// PEM file of the hub's CA (overrides the context)
    #[arg(long, global = true, env = "FORGE_CA", help_heading = "Global")]
    pub ca: Option<String>,
    /// Act for this project (needs cluster:admin)
    #[arg(long, global = true, value_name = "ID", help_heading = "Global")]
    pub in_project: Option<String>,
    /// Show everything as it was then: after this event of the log, at this time or day, or so long ago (2h)
    #[arg(long, global = true, value_name = "MOMENT", value_parser = moment, help_heading = "Global")]
    pub at: Option<String>,
    /// Do not ask for confirmation
    #[arg(long, global = true, help_heading = "Global")]
    pub yes: bool,
    /// Repeat an earlier command with its key, so that it is applied at most once
    #[arg(long, global = true, value_name = "KEY", help_heading = "Global")]
    pub idempotency_key: Option<String>,
    /// When to use colours
    #[arg(long, global = true, value_enum, default_value_t, help_heading = "Global")]
    pub color: Colour,
    /// Print more to stderr
    #[arg(short, long, global = true, help_heading = "Global")]
    pub verbose: bool,
}

#[derive(Subcommand)]
pub enum Command {
    /// Start a hub with agents on this machine, for development
    Dev(crate::local::dev::DevOptions),
    /// Run a job on a cluster of three nodes, kill the leader, and check the result
    Demo(crate::local::demo::DemoOptions),
    /// Create, run or recover a hub node on this machine
    #[command(subcommand)]
    Hub(local::HubVerb),
    /// Enrol or run an agent on this machine
    #[command(subcommand)]
    Agent(local::AgentVerb),
    /// Submit a job (same as `job submit`)
    Submit(job::Submit),
    /// List jobs (same as `job list`)
    Jobs(job::List),
    /// Follow a job (same as `job watch`)
    Watch(job::IdArgument),
    /// Explain why a job, shard or agent waits
    Explain(job::IdArgument),
    /// Show what runs, what waits and why, and how fast, until you press q
    Top,
    /// Submit, follow and manage jobs
    #[command(subcommand)]
    Job(job::Verb),
    /// Read, export and verify the event log
    #[command(subcommand)]
    Log(log::Verb),
    /// Show the cluster's nodes, or change them
    #[command(after_help = cluster::HELP)]
    Cluster {
        #[command(subcommand)]
        verb: Option<cluster::Verb>,
    },
    /// List and invite agents, and decide how far they are trusted
    Agents {
        #[command(subcommand)]
        verb: Option<agents::Verb>,
    },
    /// Manage projects, their quotas and credits
    #[command(subcommand)]
    Project(project::Verb),
    /// Manage providers, who run agents and earn credits
    #[command(subcommand)]
    Provider(provider::Verb),
    /// Upload and download files of jobs and results
    #[command(subcommand)]
    Blob(blob::Verb),
    /// Manage API keys
    #[command(subcommand)]
    Key(key::Verb),
    /// Show balances of credits, and how they came about
    #[command(subcommand)]
    Ledger(ledger::Verb),
    /// Manage saved hubs and keys
    #[command(subcommand)]
    Context(context::Verb),
    /// Print completions for a shell
    #[command(after_help = "Examples:\n  forge completions bash > ~/.local/share/bash-completion/completions/forge")]
    Completions {
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
}
