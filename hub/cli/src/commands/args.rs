//! Top-level commands.

use super::{audit, backup, blob, cluster, context, dashboard, job, key, ledger, local, project, provider, run};
use crate::arguments::global::Global;
use clap::{Parser, Subcommand};

/// Run large computations across many machines, with reproducible, verifiable results
#[derive(Parser)]
#[command(name = "forge", version = format!("{} (cluster format {})", forge_event::RELEASE, forge_event::CLUSTER_FORMAT), arg_required_else_help = true)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: TopLevel,
}

#[derive(Subcommand)]
pub enum TopLevel {
    /// Start a local hub with agents, for development
    Dev(crate::local::dev::DevOptions),
    /// Watch a job survive a killed leader and a dishonest agent, and then audit it
    Demo(crate::local::demo::DemoOptions),
    /// Start, initialize or recover a hub node on this machine
    #[command(subcommand)]
    Hub(local::HubVerb),
    /// Run an agent on this machine, or list and manage all agents
    #[command(subcommand)]
    Agent(super::agent::Verb),
    /// Start machines on demand with Slurm, Kubernetes or SSH
    #[command(subcommand)]
    Pool(super::pool::Verb),
    /// Check this machine and its connection to the hub, and suggest fixes for any problems
    #[command(after_help = super::doctor::HELP)]
    Doctor(super::doctor::Options),
    /// Stop and remove the systemd user service of a hub, agent or pool
    Uninstall(super::service::Uninstall),
    /// Invite a colleague, agents or a node to the hub
    Invite(super::invite::Invite),
    /// Accept an invitation, and use its hub from now on
    Join {
        /// The invitation that `forge invite NAME` printed
        #[arg(env = "FORGE_INVITATION", hide_env_values = true)]
        invitation: String,
    },
    /// Run your own program on the cluster: once, or for each row of a table
    Run(run::RunOptions),
    /// Submit a Slurm batch script, as `sbatch` does
    Sbatch(run::Sbatch),
    /// Pin container images and conda packages to exact versions
    #[command(subcommand)]
    Software(crate::software::Verb),
    /// Run a built-in kind of job: Monte Carlo, BLAS, video, climate PCA or storm losses
    Submit(job::Submit),
    /// List jobs, newest first; a group of jobs is shown as one row
    Jobs(job::List),
    /// Show what a job's tasks have printed, or the errors of its failed attempts
    Logs(job::logs::Logs),
    /// Cancel jobs, or some of the tasks of a job
    Cancel(job::cancel::Cancel),
    /// Follow a job's progress until it finishes
    Watch(job::IdArgument),
    /// Explain why a job waits or failed, or why a task went to its agent
    Explain(crate::jobs::explain::Explain),
    /// Show free CPUs and memory, who uses the rest, and each user's CPU-hours
    #[command(after_help = "Examples:\n  forge usage\n  forge usage -o csv    one row for each user")]
    Usage,
    /// Open the dashboard in a browser
    Dashboard(dashboard::Options),
    /// Show a job or its result, and wait for, retry, change, pause or delete it
    #[command(subcommand, after_help = "To list jobs, run `forge jobs`.")]
    Job(job::Verb),
    /// Inspect, export and verify the event log
    #[command(subcommand)]
    Audit(audit::Verb),
    /// Show cluster status and manage nodes
    #[command(after_help = cluster::HELP)]
    Cluster {
        #[command(subcommand)]
        verb: Option<cluster::Verb>,
    },
    /// Back up the cluster, and verify or restore backups
    #[command(subcommand)]
    Backup(backup::Verb),
    /// Manage projects, quotas and credits
    #[command(subcommand)]
    Project(project::Verb),
    /// Manage providers, who own agents and earn credits
    #[command(subcommand)]
    Provider(provider::Verb),
    /// Request, confirm or return the payouts of providers
    #[command(subcommand)]
    Payout(super::payout::Verb),
    /// Upload and download blobs (job inputs and outputs)
    #[command(subcommand)]
    Blob(blob::Verb),
    /// Manage the project's users and their roles
    #[command(subcommand)]
    User(super::user::Verb),
    /// Manage API keys
    #[command(subcommand)]
    Key(key::Verb),
    /// Show credit balances and statements, and set prices
    #[command(subcommand)]
    Ledger(ledger::Verb),
    /// Manage contexts (saved hub URLs and credentials)
    #[command(subcommand)]
    Context(context::Verb),
    /// Generate shell completions
    #[command(after_help = "Examples:\n  forge completions bash > ~/.local/share/bash-completion/completions/forge")]
    Completions {
        /// Shell to generate completions for
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
}
