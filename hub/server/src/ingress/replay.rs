//! Replays part of the log to recover what it does not store: causes, sequence numbers and ledger entries.

use crate::handle::Hub;
use crate::ingress::response::{ApiError, json_line};
use crate::ingress::state::RestState;
use crate::ingress::view::state_at;
use crate::records::history::history_problem;
use crate::storage::earlier;
use crate::storage::past::{Moment, recorded};
use axum::body::Body;
use bytes::Bytes;
use forge_api::event::LogEntry;
use forge_api::{Code, Problem};
use forge_event::{EventBatch, EventIndex, ProjectId, UserId};
use forge_log::{ReadBatch, ReadError};
use forge_projections::World;
use forge_projections::export::{Exported, Exporter};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// Approximate chunk size of an NDJSON export.
const CHUNK_BYTES: usize = 64 * 1024;

/// The last batch of a replay.
#[derive(Clone, Copy)]
pub enum ReplayEnd {
    /// The batch that contains this event.
    Including(EventIndex),
    /// The last batch that ends at or before this event.
    NotPast(EventIndex),
}

impl ReplayEnd {
    fn index(self) -> EventIndex {
        match self {
            ReplayEnd::Including(index) | ReplayEnd::NotPast(index) => index,
        }
    }

    fn is_before(self, batch: &EventBatch) -> bool {
        match self {
            ReplayEnd::Including(index) => batch.first() > index,
            ReplayEnd::NotPast(index) => batch.last() > index,
        }
    }
}

/// A replay in progress.
pub struct Replay {
    world: World,
    /// The events up to this one precede an upgrade, and are rendered without being applied.
    horizon: EventIndex,
    exporter: Exporter,
    hub: Hub,
    batches: BoxStream<'static, Result<ReadBatch, ReadError>>,
    end: ReplayEnd,
}

impl Replay {
    /// Starts a replay of the log that renders the events from `from` onwards. `project` and `user` identify the
    /// caller, whose limits apply; `project` is `None` for a cluster-wide key.
    ///
    /// # Errors
    /// If this node cannot read the events or cannot currently rebuild the state that precedes them.
    pub async fn new(
        rest: &RestState,
        project: Option<ProjectId>,
        user: Option<UserId>,
        from: EventIndex,
        end: ReplayEnd,
    ) -> Result<Replay, ApiError> {
        let hub = &rest.hub;
        let mut batches = hub.log().read(from).peekable();
        let preceding_events = match Pin::new(&mut batches).peek().await {
            Some(Ok(first)) => first.batch.expected.events,
            Some(Err(error)) => return Err(history_problem(error).into()),
            None => 0,
        };
        let horizon = hub.horizon();
        let world = match preceding_events.max(horizon.0) {
            0 => World::default(),
            _ if end.index() <= horizon => World::default(),
            last => Arc::unwrap_or_clone(state_at(&rest.past, project, user, Moment::Event(EventIndex(last))).await?),
        };
        let exporter = Exporter::new(from, end.index());
        Ok(Replay { world, horizon, exporter, hub: hub.clone(), batches: batches.boxed(), end })
    }

    /// Applies the next batch, or returns `None` at the end.
    async fn next_batch(&mut self) -> Option<Result<(), ReadError>> {
        let read = match self.batches.next().await? {
            Ok(read) if self.end.is_before(&read.batch) => return None,
            Ok(read) => read,
            Err(error) => return Some(Err(error)),
        };
        if read.batch.last() <= self.horizon {
            match earlier::render(&self.hub, &read, |_| true).await {
                Ok(events) => self.exporter.add(&read.batch, read.head.digest, events),
                Err(error) => return Some(Err(error)),
            }
        } else if let Err(error) = self.exporter.fold(&mut self.world, recorded(&read), self.hub.adapters()) {
            return Some(Err(ReadError::Unsupported { reason: error.to_string() }));
        }
        // Avoid starving other requests on this thread.
        tokio::task::yield_now().await;
        Some(Ok(()))
    }

    /// Replays to the end, calling `each` with every event.
    ///
    /// # Errors
    /// If history cannot be read.
    pub async fn for_each(mut self, mut each: impl FnMut(&Exported)) -> Result<(), ApiError> {
        while let Some(applied) = self.next_batch().await {
            applied.map_err(|error| history_problem(&error))?;
            self.exporter.take().iter().for_each(&mut each);
        }
        Ok(())
    }
}

/// Streams the events `from..=to` as NDJSON, followed by a trailer line. `to` is rounded down to the end of a batch.
///
/// # Errors
/// As for [`Replay::new`], or if too many exports are already running.
pub async fn ndjson(
    rest: &RestState,
    project: Option<ProjectId>,
    user: Option<UserId>,
    from: EventIndex,
    to: EventIndex,
) -> Result<Body, ApiError> {
    let full = |_| Problem::new(Code::Overloaded, "the node has reached its limit of concurrent exports; try again");
    let export = rest.exports.clone().try_acquire_owned().map_err(full)?;
    let replay = Replay::new(rest, project, user, from, ReplayEnd::NotPast(to)).await?;
    Ok(Body::from_stream(chunks(rest.clone(), replay, export)))
}

/// Streams a replay as chunks of NDJSON, and holds the export's permit until the stream ends.
fn chunks(
    rest: RestState,
    replay: Replay,
    export_permit: OwnedSemaphorePermit,
) -> impl Stream<Item = Result<Bytes, ReadError>> + Send {
    futures::stream::unfold(Some((rest, replay, export_permit)), |state| async move {
        let (rest, mut replay, export_permit) = state?;
        // Unlike the export's permit, the permit to scan is held for one chunk at a time, because the client may read
        // slowly.
        let _permit = rest.budget.admit_scan(None, None).await;
        let mut chunk = String::new();
        while chunk.len() < CHUNK_BYTES {
            match replay.next_batch().await {
                Some(Ok(())) => {
                    chunk.extend(replay.exporter.take().iter().map(|event| json_line(&LogEntry::for_auditor(event))))
                }
                Some(Err(error)) => return Some((Err(error), None)),
                None => {
                    chunk.push_str(&json_line(&replay.exporter.trailer()));
                    return Some((Ok(chunk.into()), None));
                }
            }
        }
        Some((Ok(chunk.into()), Some((rest, replay, export_permit))))
    })
}
