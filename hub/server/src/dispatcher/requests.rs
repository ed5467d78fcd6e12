//! Requests that an agent answers. Each has its own stream, and bypasses the session's task.

use super::streams::read_to_end;
use forge_network::{Connection, StreamSender};
use forge_protocol::limits::RETIRE_TIMEOUT_MS;
use forge_protocol::log::{LOG_PART_BYTES_MAX, LOG_TIMEOUT_MS};
use forge_protocol::{AgentToHub, HubToAgent, frame};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Maximum number of concurrent requests to one agent for the output of its tasks. Each takes a stream, and the agent's
/// assignments need the remaining streams.
const LOG_READS_MAX: usize = 4;
/// Maximum number of concurrent requests to one agent to stop idle Python workers. They have a limit of their own
/// because they can take seconds.
const RETIREMENTS_MAX: usize = 16;
/// Maximum size of a response: one part of a log, plus room for the rest of its frame.
const RESPONSE_BYTES_MAX: usize = LOG_PART_BYTES_MAX as usize + 64;

/// Sends requests to one agent. Yields `None` unless the agent answers in time.
pub(super) type Requester = Box<dyn Fn(HubToAgent) -> BoxFuture<'static, Option<AgentToHub>> + Send>;

/// Returns a function that sends a request to the agent. Each type of request has its own timeout and limit on
/// concurrency.
pub(super) fn requester<C: Connection>(connection: C) -> Requester {
    let log_reads = Arc::new(Semaphore::new(LOG_READS_MAX));
    let retirements = Arc::new(Semaphore::new(RETIREMENTS_MAX));
    Box::new(move |request| {
        let (permits, timeout_ms) = match request {
            HubToAgent::RetireWorkers(_) => (&retirements, RETIRE_TIMEOUT_MS),
            _ => (&log_reads, LOG_TIMEOUT_MS),
        };
        let asked = ask(connection.clone(), permits.clone(), request);
        Box::pin(async move { tokio::time::timeout(Duration::from_millis(timeout_ms), asked).await.ok()? })
    })
}

/// Sends a request to the agent on a new stream, and returns its response, or `None` on any failure.
async fn ask<C: Connection>(connection: C, permits: Arc<Semaphore>, request: HubToAgent) -> Option<AgentToHub> {
    let _permit = permits.acquire().await.ok()?;
    let (mut send, mut recv) = connection.open_stream().await.ok()?;
    send.write_all(&frame::encode(&request)).await.ok()?;
    send.finish();
    let response = read_to_end(&mut recv, RESPONSE_BYTES_MAX).await.ok()?;
    let (message, _) = frame::decode(&response).ok()??;
    Some(message)
}
