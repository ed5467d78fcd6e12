//! Runs a node or an agent as a child process of a test. It exits when stdin closes, so it never outlives the test.
//!
//! ```text
//! hub start --no-create -o json --data DIR
//!                                       runs a node; prints {"url"} once REST is up; exits if removed from the cluster
//! hub recover [--force] --data DIR      recovers a stopped node; prints {"Ok": REMOVED NODES} or {"Err": MESSAGE}
//! agent run --cpus CPUS --data DIR    runs an agent; prints {"agent"} once its first session is up
//! ```
//! Before `--data`, an agent accepts `--allow-project PROJECT`, optionally followed by `--allow-network`.
//! Writing `drain` to stdin triggers a graceful shutdown.
//! `FORGE_TEST_LOG` is the log filter for stderr, with the same syntax as `FORGE_LOG`.

use anyhow::{Context, anyhow, bail};
use forge_agent::AgentConfig;
use forge_event::CommandConsent;
use forge_hub::Node;
use forge_hub::node::STORAGE_EXIT;
use forge_hub::node::config::NodeFile;
use forge_tests::pause;
use serde_json::json;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::task::JoinHandle;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

/// Interval between a shard's checkpoints. It is short, because test shards finish quickly.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(20);
/// How long the process waits for its blocking threads before it exits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

fn main() -> anyhow::Result<ExitCode> {
    forge_agent::runner::init();
    let runtime = tokio::runtime::Runtime::new()?;
    let outcome = runtime.block_on(run());
    // The thread of a paused reduction never ends.
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    outcome
}

async fn run() -> anyhow::Result<ExitCode> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let dir = Path::new(arguments.last().map_or("", String::as_str));
    let filter = EnvFilter::new(std::env::var("FORGE_TEST_LOG").unwrap_or_else(|_| "off".into()));
    let log = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(std::io::stderr).with_filter(filter);
    tracing_subscriber::registry().with(log).with(pause::layer(dir)).init();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["hub", "start", "--no-create", "-o", "json", "--data", _] => node(dir).await,
        ["hub", "recover", ref flags @ .., "--data", _] => recover(dir, flags == ["--force"]).await,
        ["agent", "run", "--cpus", cpus, "--hostname", host, ref flags @ .., "--data", _] => {
            agent(dir, cpus.parse().context("--cpus")?, host, flags).await
        }
        _ => bail!("unknown arguments: {arguments:?}"),
    }
}

/// Reads the first line of stdin, or `None` at EOF. Runs in its own task because the read cannot be cancelled.
fn first_line() -> JoinHandle<Option<String>> {
    tokio::spawn(async {
        let mut buffer = [0; 64];
        match tokio::io::stdin().read(&mut buffer).await {
            Ok(length) if length > 0 => Some(String::from_utf8_lossy(&buffer[..length]).trim().to_owned()),
            _ => None,
        }
    })
}

async fn node(dir: &Path) -> anyhow::Result<ExitCode> {
    let node = Node::start(dir, NodeFile::load(dir)?).await?;
    println!("{}", json!({"url": node.url()}));
    let line = tokio::select! {
        biased;
        fault = node.fatal() => {
            eprintln!("the log failed: {fault:?}");
            std::process::exit(STORAGE_EXIT.into());
        }
        refusal = node.refused() => {
            eprintln!("{refusal}");
            std::process::exit(1);
        }
        line = first_line() => line?,
        () = node.removed() => {
            node.drain().await;
            // Returning would wait for the pending stdin read.
            std::process::exit(0);
        }
    };
    if line.as_deref() != Some("drain") {
        // The test is over.
        std::process::exit(0);
    }
    node.drain().await;
    Ok(ExitCode::SUCCESS)
}

async fn recover(dir: &Path, force: bool) -> anyhow::Result<ExitCode> {
    let recovered = forge_hub::node::recover::recover(dir, force).await.map_err(|error| error.to_string());
    let removed = recovered.map(|recovered| recovered.removed.iter().map(ToString::to_string).collect::<Vec<_>>());
    println!("{}", json!(removed));
    Ok(ExitCode::SUCCESS)
}

async fn agent(dir: &Path, cpus: u32, host: &str, flags: &[&str]) -> anyhow::Result<ExitCode> {
    let commands = match flags {
        [] => CommandConsent::default(),
        ["--allow-project", project, terms @ ..] => CommandConsent {
            secrets: Vec::new(),
            volumes: Vec::new(),
            projects: vec![project.to_string()],
            network: terms.contains(&"--allow-network"),
            unconfined: false,
        },
        _ => bail!("unknown flags: {flags:?}"),
    };
    let sandbox = forge_agent::runner::SandboxMode::Auto;
    let config = AgentConfig {
        cpus,
        host: host.into(),
        commands,
        sandbox,
        checkpoint_interval: CHECKPOINT_INTERVAL,
        ..AgentConfig::new(dir)
    };
    let agent = forge_agent::Fleet::default().start(config).await?;
    let mut line = first_line();
    let ready = tokio::select! {
        biased;
        _ = &mut line => std::process::exit(0),
        ready = agent.ready() => ready,
    };
    ready.map_err(|reason| anyhow!("the agent stopped: {reason}"))?;
    println!("{}", json!({"agent": agent.agent_id().to_string()}));
    let line = tokio::select! {
        biased;
        reason = agent.ended() => bail!("the agent stopped: {reason}"),
        line = line => line?,
    };
    if line.as_deref() != Some("drain") {
        std::process::exit(0);
    }
    let reason = agent.drain().await;
    anyhow::ensure!(reason == forge_agent::Stopped::Drained, "{reason}");
    Ok(ExitCode::SUCCESS)
}
