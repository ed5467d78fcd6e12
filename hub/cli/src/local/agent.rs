//! `forge agent run`.

use super::signal;
use crate::output;
use anyhow::{Context, Result};
use forge_agent::{AgentConfig, Fleet, Stopped};
use serde_json::json;

/// Runs an agent until SIGTERM or SIGINT, and returns the exit code. Prints a JSON line once it is connected.
///
/// # Errors
/// Fails if the agent cannot start, or stops for any reason other than a signal.
pub async fn run(config: AgentConfig) -> Result<u8> {
    let shutdown = signal::shutdown().context("installing signal handlers")?;
    let agent = Fleet::default().start(config).await?;
    let id = agent.agent_id();
    tokio::pin!(shutdown);
    tokio::select! { biased;
        () = &mut shutdown => return drain(&agent).await,
        ready = agent.ready() => ready?,
    }
    output::json(&json!({"ready": true, "agent": id.to_string(), "pid": std::process::id()}));
    tokio::select! { biased;
        () = shutdown => drain(&agent).await,
        reason = agent.ended() => Err(reason.into()),
    }
}

async fn drain(agent: &forge_agent::AgentHandle) -> Result<u8> {
    match agent.drain().await {
        Stopped::Drained | Stopped::Stopped => Ok(0),
        other => Err(other.into()),
    }
}
