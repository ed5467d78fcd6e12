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

/// Waits for the running shards, which may take hours. A second signal abandons them.
async fn drain(agent: &forge_agent::AgentHandle) -> Result<u8> {
    let again = signal::shutdown().context("installing signal handlers")?;
    output::err("draining: waiting for running shards to finish; send the signal again to abandon them");
    let stopped = tokio::select! { biased;
        stopped = agent.drain() => stopped,
        () = again => {
            agent.stop();
            agent.ended().await
        }
    };
    match stopped {
        Stopped::Drained | Stopped::Stopped => Ok(0),
        other => Err(other.into()),
    }
}
