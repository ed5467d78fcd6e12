//! Asks an agent for the output of a running task. Each request has its own stream, and bypasses the session's task.

use super::streams::read_to_end;
use forge_network::{Connection, StreamSender};
use forge_protocol::log::{LOG_PART_BYTES_MAX, LOG_TIMEOUT_MS, LogPart, LogRequest};
use forge_protocol::{AgentToHub, HubToAgent, frame};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Maximum number of concurrent requests to one agent, whose assignments need the remaining streams.
const REQUESTS_MAX: usize = 4;
/// A part, and ample room for the rest of its frame.
const RESPONSE_BYTES_MAX: usize = LOG_PART_BYTES_MAX as usize + 64;

/// Reads logs from one agent. Yields `None` unless the agent gives a valid answer in time.
pub(super) type LogReader = Box<dyn Fn(LogRequest) -> BoxFuture<'static, Option<LogPart>> + Send>;

pub(super) fn reader<C: Connection>(connection: C) -> LogReader {
    let turns = Arc::new(Semaphore::new(REQUESTS_MAX));
    Box::new(move |request| {
        let asked = ask(connection.clone(), turns.clone(), request);
        Box::pin(async move { tokio::time::timeout(Duration::from_millis(LOG_TIMEOUT_MS), asked).await.ok()? })
    })
}

async fn ask<C: Connection>(connection: C, turns: Arc<Semaphore>, request: LogRequest) -> Option<LogPart> {
    let _turn = turns.acquire().await.ok()?;
    let (mut send, mut recv) = connection.open_stream().await.ok()?;
    send.write_all(&frame::encode(&HubToAgent::ReadLog(request))).await.ok()?;
    send.finish();
    let response = read_to_end(&mut recv, RESPONSE_BYTES_MAX).await.ok()?;
    match frame::decode(&response) {
        Ok(Some((AgentToHub::Log(part), _))) if part.answers(request.offset) => Some(part),
        _ => None,
    }
}
