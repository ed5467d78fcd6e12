//! A stream of one job's status.
//!
//! Each message is the whole job, so a client needs no position to resume from: it opens a new stream on any node.

use super::long_poll::LongPoll;
use super::request::ApiRequest;
use super::response::ApiError;
use crate::records;
use axum::response::sse::Event as Frame;
use forge_api::job::Job;
use forge_event::{DurationMs, JobId};
use futures::{Stream, StreamExt};
use std::convert::Infallible;
use tokio::sync::OwnedSemaphorePermit;

/// How often the status is checked. Progress within running shards is not in the log, so no event announces it.
const INTERVAL: DurationMs = DurationMs(1000);

struct Watcher {
    request: ApiRequest,
    job: JobId,
    last_sent: Option<Job>,
    _permits: Vec<OwnedSemaphorePermit>,
}

/// Streams the status of a job, which the caller must be allowed to see. The status is sent at once, and then whenever
/// it changes, until the job has finished.
///
/// The stream ends early if the caller's API key expires or is revoked, or if this node shuts down or stops following
/// the log.
///
/// # Errors
/// 429 if the user or project has too many open streams, 503 if the node does.
pub fn frames(request: ApiRequest, job: JobId) -> Result<impl Stream<Item = Result<Frame, Infallible>>, ApiError> {
    let rest = request.rest.clone();
    let mut permits = rest.concurrency.acquire_for(request.tenant, request.user)?;
    permits.push(rest.concurrency.acquire_at_node()?);
    let watcher = Watcher { request, job, last_sent: None, _permits: permits };
    let frames = futures::stream::unfold(watcher, |mut watcher| async move {
        let status = watcher.next_status().await?;
        let frame = Frame::default().data(serde_json::to_string(&status).expect("a job serializes to JSON"));
        watcher.last_sent = Some(status);
        Some((Ok(frame), watcher))
    });
    Ok(frames.take_until(async move {
        tokio::select! { biased;
            () = rest.shutdown.cancelled() => {}
            () = rest.hub.until_stalled() => {}
        }
    }))
}

impl Watcher {
    /// Waits until the job differs from what was last sent. Returns `None` if there is nothing more to send.
    async fn next_status(&mut self) -> Option<Job> {
        let id = self.job;
        loop {
            if let Some(sent) = &self.last_sent {
                if sent.state.is_final() || self.request.rest.shutdown.is_cancelled() {
                    return None;
                }
                self.request.renew_deadline();
                let pause = LongPoll { timeout: INTERVAL, since: None };
                pause.until(&self.request, |world| world.jobs.has_ended(id)).await;
            }
            self.request.recheck_key().ok()?;
            // On an error, just end the stream. The client then reconnects, and is told why the job cannot be read.
            let status = records::find_job(self.request.hub(), id, |job| job.status()).ok()??;
            if self.last_sent.as_ref() != Some(&status) {
                return Some(status);
            }
        }
    }
}
