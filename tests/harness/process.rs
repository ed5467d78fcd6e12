//! A node or an agent of a test, as a process of its own. It ends with its stdin, so it never outlives the test.
//!
//! ```text
//! hub run -o json --data DIR            runs a node; prints {"url"} when REST listens; ends if it is removed from its cluster
//! agent run --slots SLOTS --data DIR    runs an agent; prints {"agent"} when its first session is up
//! ```
//! The line `drain` on stdin lets a node or an agent finish its work and end.
//! `FORGE_TEST_LOG` sets what is logged to stderr, in the syntax of `FORGE_LOG`.

use anyhow::{Context, anyhow, bail};
use forge_agent::AgentConfig;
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

/// Shards of tests are short.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(20);

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let folder = Path::new(arguments.last().map_or("", String::as_str));
    let filter = EnvFilter::new(std::env::var("FORGE_TEST_LOG").unwrap_or_else(|_| "off".into()));
    let log = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(std::io::stderr).with_filter(filter);
    tracing_subscriber::registry().with(log).with(pause::layer(folder)).init();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["hub", "run", "-o", "json", "--data", _] => node(folder).await,
        ["agent", "run", "--slots", slots, "--data", _] => agent(folder, slots.parse().context("--slots")?).await,
        _ => bail!("unknown arguments: {arguments:?}"),
    }
}

/// The first line of stdin; `None` when it ends. One task reads it, since a read cannot be cancelled.
fn first_line() -> JoinHandle<Option<String>> {
    tokio::spawn(async {
        let mut buffer = [0; 64];
        match tokio::io::stdin().read(&mut buffer).await {
            Ok(length) if length > 0 => Some(String::from_utf8_lossy(&buffer[..length]).trim().to_owned()),
            _ => None,
        }
    })
}

async fn node(folder: &Path) -> anyhow::Result<ExitCode> {
    let node = Node::start(folder, NodeFile::load(folder)?).await?;
    println!("{}", json!({"url": node.url()}));
    let line = tokio::select! {
        biased;
        fault = node.fatal() => {
            eprintln!("the log failed: {fault:?}");
            std::process::exit(STORAGE_EXIT.into());
        }
        line = first_line() => line?,
        () = node.removed() => {
            node.drain().await;
            // Returning would wait for the read of stdin.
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

async fn agent(folder: &Path, slots: u32) -> anyhow::Result<ExitCode> {
    let config = AgentConfig { slots, checkpoint_interval: CHECKPOINT_INTERVAL, ..AgentConfig::new(folder) };
    let agent = forge_agent::Fleet::default().start(config).await?;
    let mut line = first_line();
    let ready = tokio::select! {
        biased;
        _ = &mut line => std::process::exit(0),
        ready = agent.ready() => ready,
    };
    ready.map_err(|why| anyhow!("the agent ended: {why}"))?;
    println!("{}", json!({"agent": agent.agent_id().to_string()}));
    let line = tokio::select! {
        biased;
        why = agent.ended() => bail!("the agent ended: {why}"),
        line = line => line?,
    };
    if line.as_deref() != Some("drain") {
        std::process::exit(0);
    }
    let why = agent.drain().await;
    anyhow::ensure!(why == forge_agent::Stopped::Drained, "{why}");
    Ok(ExitCode::SUCCESS)
}
