//! Runs many agents in one process, each with its own key and data directory.

use anyhow::{Context, Result};
use forge_agent::{AgentConfig, AgentHandle, Fleet};
use futures::stream::{self, StreamExt, TryStreamExt};
use serde_json::json;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncBufReadExt, BufReader};

/// File containing the agents' enrolment tokens, one per line.
pub const TOKENS_FILE: &str = "tokens";
const CONCURRENT_ENROLMENTS: usize = 16;

/// Enrols one agent per token in `dir` and prints a line. After reading a line from stdin, starts the agents and prints
/// another line once all are connected. Exits when stdin is closed.
///
/// # Errors
/// Fails if an agent cannot enrol, or exits before it connects.
pub async fn run(dir: &Path, cpus: u32) -> Result<()> {
    let fleet = Fleet::default();
    let tokens = std::fs::read_to_string(dir.join(TOKENS_FILE)).context("reading tokens")?;
    let enrol = |(number, token): (usize, String)| {
        let fleet = fleet.clone();
        let dir = dir.join(number.to_string());
        async move {
            fleet.enrol(&token, &dir).await?;
            anyhow::Ok(dir)
        }
    };
    let tokens = tokens.lines().map(str::to_owned).enumerate().collect::<Vec<_>>();
    let dirs: Vec<PathBuf> =
        stream::iter(tokens).map(enrol).buffer_unordered(CONCURRENT_ENROLMENTS).try_collect().await?;
    println!("{}", json!({"enrolled": dirs.len()}));
    let mut input = BufReader::new(tokio::io::stdin()).lines();
    if input.next_line().await?.is_none() {
        return Ok(());
    }
    let mut agents = Vec::with_capacity(dirs.len());
    for data in dirs {
        let mut config = AgentConfig { cpus, ..AgentConfig::new(data) };
        config.policy.hide(dir);
        agents.push(fleet.start(config).await?);
    }
    for agent in &agents {
        agent.ready().await?;
    }
    println!("{}", json!({"ready": agents.len()}));
    while input.next_line().await?.is_some() {}
    agents.iter().for_each(AgentHandle::stop);
    Ok(())
}
