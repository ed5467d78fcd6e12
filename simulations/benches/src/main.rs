//! Measures the hub on this machine. Nodes and agents are processes of this program that talk over TLS on loopback.

mod agent_processes;
mod agents;
mod checks;
mod cluster;
mod dispatch;
mod failover;
mod forward_links;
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

/// Measures the hub on this machine, and in the same run what the machine can do without it
#[derive(Parser)]
#[command(after_help = "Examples:
  forge-benches dispatch --nodes 3 --agents 8 -o json
  forge-benches log --nodes 3 --writers 512")]
struct Cli {
    /// How to print the figures
    #[arg(short, long, global = true, value_enum, default_value_t)]
    output: Format,
    /// Keep logs and exports in this folder; by default they are deleted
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
    /// Shards that do nothing, from the submission of their job to its result
    Dispatch(dispatch::Dispatch),
    /// What the usual checks of results cost: a job with and without them, in turns
    Checks(checks::Checks),
    /// The replicated log: writers with one unacknowledged 256-byte event each
    Log(log::LogBench),
    /// Offline replay of a log on one core
    Replay(replay::Replay),
    /// Results over a network that loses datagrams, compared with one that loses none
    Loss(loss::Loss),
    /// Memory for each connected agent, and how fast agents join
    Agents(agents::Agents),
    /// How long writes stop when the leader is killed
    Failover(failover::Failover),
    /// How fast a hub with many jobs shows pages, lists and its past
    Pages(pages::Pages),
    /// The scheduler alone, in this process
    Schedule(schedule::Schedule),
}

fn main() -> Result<ExitCode> {
    // Fails if a provider is chosen already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    // The processes that a bench starts.
    match arguments[..] {
        ["hub", "run", "-o", "json", "--data", folder] => {
            forge_hub::node::log_thread::node_runtime()?.block_on(writers::run_node(Path::new(folder)))?;
        }
        ["run-agents", slots, folder] => {
            let slots = slots.parse().context("the number of slots")?;
            Runtime::new()?.block_on(agent_processes::run(Path::new(folder), slots))?;
        }
        ["run-echo"] => Runtime::new()?.block_on(limits::echo())?,
        _ => return Runtime::new()?.block_on(measure(Cli::parse())),
    }
    Ok(ExitCode::SUCCESS)
}

async fn measure(cli: Cli) -> Result<ExitCode> {
    let mut terminate = signal(SignalKind::terminate())?;
    let bench = async {
        let (folder, _temporary) = data_folder(cli.data)?;
        let folder = folder.as_path();
        match cli.bench {
            Bench::Dispatch(options) => dispatch::run(&options, folder).await,
            Bench::Checks(options) => checks::run(&options, folder).await,
            Bench::Log(options) => log::run(&options, folder).await,
            Bench::Replay(options) => replay::run(&options, folder).await,
            Bench::Loss(options) => loss::run(&options, folder).await,
            Bench::Agents(options) => agents::run(&options, folder).await,
            Bench::Failover(options) => failover::run(&options, folder).await,
            Bench::Pages(options) => pages::run(&options, folder).await,
            Bench::Schedule(options) => schedule::run(&options, folder).await,
        }
    };
    // Dropping the bench kills its processes and deletes its folder.
    let figures = tokio::select! { biased;
        _ = tokio::signal::ctrl_c() => return Ok(ExitCode::from(INTERRUPTED)),
        _ = terminate.recv() => return Ok(ExitCode::from(INTERRUPTED)),
        figures = bench => figures?,
    };
    match cli.output {
        Format::Json => println!("{figures}"),
        Format::Table => print!("{}", table(&figures)),
    }
    Ok(ExitCode::SUCCESS)
}

/// The given folder, or a new one below the current folder that is deleted with the second value.
/// The system's temporary folder is in memory on many machines, where fsync costs nothing.
fn data_folder(given: Option<PathBuf>) -> Result<(PathBuf, Option<tempfile::TempDir>)> {
    if let Some(folder) = given {
        std::fs::create_dir_all(&folder).with_context(|| format!("making {}", folder.display()))?;
        return Ok((std::path::absolute(folder)?, None));
    }
    let temporary = tempfile::Builder::new().prefix(".forge-bench-").tempdir_in(".").context("making a folder")?;
    Ok((std::path::absolute(temporary.path())?, Some(temporary)))
}

/// One figure a line; figures of a nested object are named `object.figure`.
fn table(figures: &Value) -> String {
    let mut rows: Vec<(String, &Value)> = Vec::new();
    for (name, value) in figures.as_object().into_iter().flatten() {
        match value.as_object() {
            Some(inner) => rows.extend(inner.iter().map(|(figure, value)| (format!("{name}.{figure}"), value))),
            None => rows.push((name.clone(), value)),
        }
    }
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    rows.iter().map(|(name, value)| format!("{name:<width$}  {value}\n")).collect()
}

/// Reads a whole number within a range, for an option.
fn number(range: RangeInclusive<usize>) -> impl Fn(&str) -> Result<usize, String> + Clone {
    move |text| match text.parse() {
        Ok(number) if range.contains(&number) => Ok(number),
        _ => Err(format!("not a whole number from {} to {}", range.start(), range.end())),
    }
}
