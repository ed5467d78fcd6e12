//! Benchmarks the hub. Nodes and agents run as child processes of this binary and communicate over TLS on loopback.

mod agent_processes;
mod agents;
mod checks;
mod cluster;
mod dispatch;
mod failover;
mod fleet;
mod forward_links;
mod gpus;
mod growth;
mod job_history;
mod limits;
mod log;
mod loss;
mod machine;
mod pages;
mod replay;
mod report;
mod schedule;
mod writers;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand, ValueEnum};
use serde_json::Value;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const INTERRUPTED: u8 = 130;

/// Benchmark the hub, along with hardware baselines measured in the same run
#[derive(Parser)]
#[command(after_help = "Examples:
  forge-benches dispatch --nodes 3 --agents 8 -o json
  forge-benches log --nodes 3 --writers 512")]
struct Cli {
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t)]
    output: Format,
    /// Keep logs and exports in this directory instead of deleting them
    #[arg(long, global = true, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(subcommand)]
    bench: Bench,
}

#[derive(Clone, Copy, PartialEq, Default, ValueEnum)]
enum Format {
    #[default]
    Table,
    Json,
}

#[derive(Subcommand)]
enum Bench {
    /// End-to-end throughput with no-op shards
    Dispatch(dispatch::Dispatch),
    /// Overhead of standard result verification
    Checks(checks::Checks),
    /// Commit throughput and latency of the replicated log, with 256-byte events
    Log(log::LogBench),
    /// Offline log replay on one CPU
    Replay(replay::Replay),
    /// Result throughput with and without packet loss
    Loss(loss::Loss),
    /// Memory per connected agent, and join rate
    Agents(agents::Agents),
    /// Cost of a task in a large fleet of emulated agents that come and go
    Fleet(fleet::Rehearsal),
    /// How busy one node keeps a fleet of emulated GPUs with a Monte Carlo job
    Gpus(gpus::GpuFleet),
    /// Write downtime when the leader is killed
    Failover(failover::Failover),
    /// Dashboard, list and point-in-time query latency on a hub with many jobs
    Pages(pages::Pages),
    /// Memory, restart time and list latency as the number of retired jobs grows
    Growth(growth::Growth),
    /// Scheduler throughput, without network or disk
    Schedule(schedule::Schedule),
}

fn main() -> Result<ExitCode> {
    forge_agent::runner::init();
    forge_network::install_crypto_provider();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    // Entry points for the child processes that the benchmarks spawn.
    match arguments[..] {
        ["hub", "start", "--no-create", "-o", "json", "--data", dir] => {
            forge_hub::node::runtimes::node_runtime()?.block_on(writers::run_node(Path::new(dir)))?;
        }
        ["run-agents", cpus, dir] => {
            let cpus = cpus.parse().context("invalid CPU count")?;
            Runtime::new()?.block_on(agent_processes::run(Path::new(dir), cpus))?;
        }
        ["run-echo"] => Runtime::new()?.block_on(limits::echo())?,
        _ => return Runtime::new()?.block_on(measure(Cli::parse())),
    }
    Ok(ExitCode::SUCCESS)
}

async fn measure(cli: Cli) -> Result<ExitCode> {
    let mut terminate = signal(SignalKind::terminate())?;
    let bench = async {
        let (dir, _temporary) = data_dir(cli.data)?;
        let dir = dir.as_path();
        match cli.bench {
            Bench::Dispatch(options) => dispatch::run(&options, dir).await,
            Bench::Checks(options) => checks::run(&options, dir).await,
            Bench::Log(options) => log::run(&options, dir).await,
            Bench::Replay(options) => replay::run(&options, dir).await,
            Bench::Loss(options) => loss::run(&options, dir).await,
            Bench::Agents(options) => agents::run(&options, dir).await,
            Bench::Fleet(options) => fleet::run(&options, dir).await,
            Bench::Gpus(options) => gpus::run(&options, dir).await,
            Bench::Failover(options) => failover::run(&options, dir).await,
            Bench::Pages(options) => pages::run(&options, dir).await,
            Bench::Growth(options) => growth::run(&options, dir).await,
            Bench::Schedule(options) => schedule::run(&options, dir).await,
        }
    };
    // Dropping the benchmark kills its processes and deletes its directory.
    let metrics = tokio::select! { biased;
        _ = tokio::signal::ctrl_c() => return Ok(ExitCode::from(INTERRUPTED)),
        _ = terminate.recv() => return Ok(ExitCode::from(INTERRUPTED)),
        metrics = bench => metrics?,
    };
    match cli.output {
        Format::Json => println!("{metrics}"),
        Format::Table => print!("{}", table(&metrics)),
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the given directory, or a temporary one under the current directory along with its cleanup guard.
///
/// Avoids the system's temporary directory, which is often a tmpfs where fsync is free.
fn data_dir(given: Option<PathBuf>) -> Result<(PathBuf, Option<tempfile::TempDir>)> {
    if let Some(dir) = given {
        std::fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
        return Ok((std::path::absolute(dir)?, None));
    }
    let temporary =
        tempfile::Builder::new().prefix(".forge-bench-").tempdir_in(".").context("creating a temporary directory")?;
    Ok((std::path::absolute(temporary.path())?, Some(temporary)))
}

/// Formats one metric per line. Metrics in a nested object are named `object.metric`.
fn table(metrics: &Value) -> String {
    let mut rows: Vec<(String, &Value)> = Vec::new();
    for (name, value) in metrics.as_object().into_iter().flatten() {
        match value.as_object() {
            Some(inner) => rows.extend(inner.iter().map(|(metric, value)| (format!("{name}.{metric}"), value))),
            None => rows.push((name.clone(), value)),
        }
    }
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    rows.iter().map(|(name, value)| format!("{name:<width$}  {value}\n")).collect()
}

/// Returns a value parser for an integer within `range`.
fn number(range: RangeInclusive<usize>) -> impl Fn(&str) -> Result<usize, String> + Clone {
    move |text| match text.parse() {
        Ok(number) if range.contains(&number) => Ok(number),
        _ => Err(format!("expected an integer from {} to {}", range.start(), range.end())),
    }
}
