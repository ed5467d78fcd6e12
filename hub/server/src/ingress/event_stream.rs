//! Pages and streams of events. A stream sends history and then live events, with no gap that it does not report.

use super::replay::{Replay, ReplayEnd};
use crate::handle::horizon;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiError;
use crate::ingress::state::RestState;
use crate::ingress::view::View;
use crate::records;
use crate::records::history::{IndexKey, Search, history_problem};
use axum::response::sse::Event as Frame;
use forge_adapters::faults::nearest;
use forge_api::Problem;
use forge_api::event::{EventData, LogEntry, type_matches};
use forge_api::explain::LastFailure;
use forge_event::{
    Event, EventBatch, EventIndex, Head, JobId, KeyId, LeaseId, ProjectId, ProviderId, ShardIndex, UserId,
};
use forge_log::{CommittedBatch, ReadBatch, ReadError};
use forge_projections::World;
use forge_projections::export::{self, EventPlace, Exported};
use forge_projections::job_of;
use futures::StreamExt;
use futures::stream::BoxStream;
use serde_json::json;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::broadcast::{Receiver, error::RecvError};
use tokio::time::Instant;

/// SSE reconnection delays: by default, and after a `bye` event.
const RETRY: Duration = Duration::from_millis(2000);
const RETRY_BYE: Duration = Duration::from_millis(250);

/// [`page_back`] reads the log in growing windows. The first suffices if most events match. Each window is read from
/// the start of its archive segment, so windows grow quickly, up to the size of a segment.
const BACK_EVENTS_MIN: u64 = 128;
const BACK_EVENTS_MAX: u64 = 65_536;
const BACK_GROWTH: u64 = 8;
/// Number of a job's most recent failures that are searched for a shard's last failure.
const FAILURES_MAX: usize = 100;

/// Selects the events that a caller requested and is allowed to see.
#[derive(Clone)]
pub struct EventFilter {
    pub job: Option<JobId>,
    /// The event types to select, in the format of `?type=`.
    pub types: Option<String>,
    /// The project to select. `None` selects all projects, for auditors.
    pub project: Option<ProjectId>,
    /// Selects the events that this provider's keys may see.
    pub provider: Option<ProviderId>,
    /// Selects the events about this subject, such as an agent. Jobs are selected with `job` instead.
    pub subject: Option<String>,
    /// Whether the caller is allowed to see the spot checks of active jobs.
    pub sees_spot_checks: bool,
    /// The caller, in whose queue any replay waits.
    pub user: Option<UserId>,
}

impl EventFilter {
    /// Renders a batch's matching events after `after`, omitting the fields that require a replay.
    fn without_replay(&self, view: &View, batch: &EventBatch, after: EventIndex) -> Result<Vec<Exported>, ApiError> {
        let is_wanted = |index: EventIndex, event: &Event| {
            index > after
                && self.types.as_ref().is_none_or(|types| type_matches(types, event.name()))
                && self.job.is_none_or(|job| job_of(index, event) == Some(job))
                && (self.subject.is_none() || event.subject(index) == self.subject)
        };
        let mut wanted = Vec::from_iter(batch.events().filter(|(index, event)| is_wanted(*index, event)));
        if self.provider.is_some() {
            view.read(|world| wanted.retain(|(index, event)| world.provider_of(*index, event) == self.provider));
        }
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        // A batch starts with its facts. The decisions that follow them have no origin.
        let origin = |index: EventIndex| batch.facts.get((index.0 - batch.first().0) as usize)?.origin.as_ref();
        let mut jobs = Vec::from_iter(wanted.iter().filter_map(|(index, event)| job_of(*index, event)));
        jobs.dedup();
        let mut rendered = Vec::new();
        view.read_with(&jobs, |world| {
            for (index, event) in wanted {
                if self.project.is_none_or(|p| world.project_of(index, event) == Some(p))
                    && (self.sees_spot_checks || !world.reveals_spot_check(event))
                {
                    rendered.push(export::render(EventPlace::of(index, batch), origin(index), event, None, world));
                }
            }
        })?;
        Ok(rendered)
    }

    /// Renders a batch's matching events after `after`.
    ///
    /// # Errors
    /// If history cannot be read.
    async fn of_batch(
        &self,
        rest: &RestState,
        view: &View,
        batch: &EventBatch,
        after: EventIndex,
    ) -> Result<Vec<Exported>, ApiError> {
        let mut shown = self.without_replay(view, batch, after)?;
        // A `credit.voided` event does not store its ledger entries. If the batch has such events, replay it to compute
        // the entries, and use the replayed events instead.
        let incomplete = shown.iter().filter(|e| e.name == "credit.voided").map(|e| e.place.index).min();
        if let Some(first) = incomplete {
            let replay = Replay::new(rest, self.project, self.user, first, ReplayEnd::Including(batch.last())).await?;
            let replace_rendered = |events: Vec<Exported>, _: &Head, _: &Head| {
                for event in events {
                    if let Some(rendered) = shown.iter_mut().find(|e| e.place.index == event.place.index) {
                        *rendered = event;
                    }
                }
            };
            replay.for_each(replace_rendered).await?;
        }
        Ok(shown)
    }

    /// Converts the filter to a history index query, which skips segments without matching events.
    fn search(&self) -> Search {
        let subject = self.subject.clone().map(IndexKey::Subject);
        let terms = [
            self.job.map(IndexKey::Job),
            self.project.map(IndexKey::Project),
            self.provider.map(IndexKey::Provider),
            subject,
        ];
        let mut search = Search::default();
        for term in terms.into_iter().flatten() {
            search = search.and([term]);
        }
        if let Some(types) = &self.types {
            let named = Event::TYPES.iter().filter(|(name, _)| type_matches(types, name));
            search = search.and(named.map(|(name, _)| IndexKey::Type(name)));
        }
        search
    }

    /// Whether the filter selects a single job and that job finishes in this batch.
    fn ends_in(&self, batch: &EventBatch) -> bool {
        let ends = |(index, event): (EventIndex, &Event)| {
            let is_end = matches!(event, Event::JobSucceeded(_) | Event::JobFailed(_) | Event::JobCancelled(_));
            is_end && job_of(index, event) == self.job
        };
        self.job.is_some() && batch.events().any(ends)
    }
}

/// Returns `?type=` after checking that each of its patterns matches an event type.
pub fn requested_types(request: &ApiRequest) -> Result<Option<String>, ApiError> {
    let patterns = request.parameter_list("type").unwrap_or_default();
    let is_unknown = |word: &&&str| !Event::TYPES.iter().any(|(name, _)| type_matches(word, name));
    match patterns.iter().find(is_unknown) {
        Some(unknown) => {
            let names: Vec<&str> = Event::TYPES.iter().map(|(name, _)| *name).collect();
            let problem = Problem::bad_parameter("type", format!("unknown event type `{unknown}`"));
            let near = nearest(unknown, &names).map(|near| format!("did you mean `{near}`?"));
            Err(problem
                .with_fix(near.unwrap_or_else(|| "use a type such as job.submitted, or a prefix such as job.*".into()))
                .into())
        }
        None => Ok(request.parameter("type").map(String::from)),
    }
}

/// Returns the first `limit` matching events after `after`, and the index of the last one if more follow.
///
/// # Errors
/// If history cannot be read.
pub async fn page(
    rest: &RestState,
    view: &View,
    filter: &EventFilter,
    after: EventIndex,
    limit: usize,
) -> Result<(Vec<Exported>, Option<EventIndex>), ApiError> {
    let end = view.index();
    let mut events = Vec::new();
    if after >= end {
        return Ok((events, None));
    }
    let mut batches = rest.history.read(after, filter.search());
    while let Some(batch) = batches.next().await {
        let ReadBatch { batch, .. } = batch.map_err(|error| history_problem(&error))?;
        if batch.first() > end {
            break;
        }
        // An exported log has no index and is scanned in full, so avoid starving other requests on this thread.
        tokio::task::consume_budget().await;
        events.extend(filter.of_batch(rest, view, &batch, after).await?);
        if events.len() > limit {
            events.truncate(limit);
            let last = events.last().map(|e| e.place.index);
            return Ok((events, last));
        }
        if batch.last() >= end {
            break;
        }
    }
    Ok((events, None))
}

/// Returns the last `limit` matching events in `(after, upto]` that are after the horizon, newest first, and the index
/// of the last one returned if more follow.
///
/// # Errors
/// If history cannot be read.
pub async fn page_back(
    rest: &RestState,
    view: &View,
    filter: &EventFilter,
    after: EventIndex,
    upto: EventIndex,
    limit: usize,
) -> Result<(Vec<Exported>, Option<EventIndex>), ApiError> {
    let mut events = Vec::new();
    // The log can only be read forwards. To go back, read ever earlier and longer windows, and reverse each one.
    let mut window_length = (limit as u64 * 2).clamp(BACK_EVENTS_MIN, BACK_EVENTS_MAX);
    for range in rest.history.event_ranges(after, filter.search()).rev() {
        let before_range = EventIndex(range.start() - 1);
        let mut upto = upto.min(EventIndex(*range.end()));
        while upto > before_range && events.len() <= limit {
            let from = EventIndex(upto.0.saturating_sub(window_length).max(before_range.0));
            let mut window = Vec::new();
            let mut next_upto = from;
            let mut batches = rest.hub.log().read(EventIndex(from.0 + 1));
            while let Some(batch) = batches.next().await {
                let ReadBatch { batch, .. } = batch.map_err(|error| history_problem(&error))?;
                if batch.first() > upto {
                    break;
                }
                // If the window starts among indices that a recovery skipped, continue from the last event before them.
                next_upto = next_upto.min(batch.last_event());
                window.extend(
                    filter.of_batch(rest, view, &batch, from).await?.into_iter().filter(|e| e.place.index <= upto),
                );
            }
            events.extend(window.into_iter().rev());
            upto = next_upto;
            window_length = (window_length * BACK_GROWTH).min(BACK_EVENTS_MAX);
        }
        if events.len() > limit {
            break;
        }
    }
    let has_more = events.len() > limit;
    events.truncate(limit);
    let last = if has_more { events.last().map(|event| event.place.index) } else { None };
    Ok((events, last))
}

/// Finds the last failed attempt of a job or of one of its shards.
pub async fn last_failure(
    request: &ApiRequest,
    view: &View,
    job: JobId,
    shard: Option<ShardIndex>,
    upto: EventIndex,
) -> Result<Option<LastFailure>, ApiError> {
    let types = Some("attempt.logged".to_string());
    let filter = EventFilter {
        job: Some(job),
        types,
        project: None,
        provider: None,
        subject: None,
        sees_spot_checks: false,
        user: request.user,
    };
    // A job's ID is the index of its submission event, so the search need not go back any further.
    let (events, _) = page_back(&request.rest, view, &filter, EventIndex(job.0 - 1), upto, FAILURES_MAX).await?;
    Ok(events.into_iter().find_map(|event| match event.data {
        EventData::AttemptLogged { shard: failed, attempt, text, .. } if shard.is_none_or(|shard| shard == failed) => {
            Some(LastFailure { attempt: LeaseId { job, shard: failed, attempt }.to_string(), log: text })
        }
        _ => None,
    }))
}

/// One client's event stream. It yields every matching event after its start exactly once, in order.
pub struct EventStream {
    rest: RestState,
    filter: EventFilter,
    /// The caller's API key. The stream closes when the key is revoked or expires.
    key: KeyId,
    expires_at: Instant,
    /// Every event up to this index has been sent or filtered out.
    cursor: EventIndex,
    until_terminal: bool,
    /// While catching up: the batches left to read, and the index of their last event.
    history: Option<(BoxStream<'static, Result<ReadBatch, ReadError>>, EventIndex)>,
    /// The concurrency permits that are held while `history` is read.
    reads: Option<Vec<OwnedSemaphorePermit>>,
    /// The key's tenant, whose concurrency limits apply.
    project: Option<ProjectId>,
    user: Option<UserId>,
    live: Receiver<Arc<CommittedBatch>>,
    ready: VecDeque<Frame>,
    has_ended: bool,
    _permits: Vec<OwnedSemaphorePermit>,
}

impl EventStream {
    /// Opens a stream of the events after `after`.
    ///
    /// # Errors
    /// 429 if the user or project has too many open streams, 503 if the node does.
    pub fn new(
        request: &ApiRequest,
        filter: EventFilter,
        after: EventIndex,
        until_terminal: bool,
    ) -> Result<EventStream, ApiError> {
        let rest = &request.rest;
        let project = request.tenant;
        let mut permits = rest.concurrency.acquire_for(project, request.user)?;
        permits.push(rest.concurrency.acquire_at_node()?);
        rest.metrics.sse_clients.inc();
        let mut stream = EventStream {
            // Subscribe before reading history. Batches committed in between arrive twice, and the cursor drops the duplicate.
            live: rest.hub.subscribe(),
            rest: rest.clone(),
            filter,
            key: request.key,
            expires_at: request.expires_at(),
            cursor: after,
            until_terminal,
            history: None,
            reads: None,
            project,
            user: request.user,
            ready: VecDeque::from([Frame::default().retry(RETRY).comment("forge")]),
            has_ended: false,
            _permits: permits,
        };
        stream.skip_earlier_formats();
        stream.catch_up();
        Ok(stream)
    }

    /// Moves the cursor past the last upgrade, so that a client can resume across it, and tells the client of the gap.
    fn skip_earlier_formats(&mut self) {
        let Some(handover) = horizon::upgrade(self.rest.hub.log().as_ref()) else { return };
        if self.cursor >= handover.last() {
            return;
        }
        let release = handover.version.release.to_string();
        let gap = json!({"first_index": self.cursor.0 + 1, "last_index": handover.last().0, "release": release});
        self.ready.push_back(Frame::default().event("gap").data(gap.to_string()));
        self.cursor = handover.last();
    }

    /// Starts reading history from the cursor: initially, and whenever the client falls behind the live events.
    fn catch_up(&mut self) {
        // Check in the state whether the caller's key has been revoked. Reading history skips segments that do not
        // match the filter, so the stream might never see the revocation event.
        let read = |world: &World| {
            (EventIndex(world.head.events), world.tenants.key(self.key).is_none_or(|k| k.revoked.is_some()))
        };
        let (end, revoked) = self.rest.hub.read(read);
        if revoked {
            self.say_bye();
        } else if self.cursor < end {
            let batches = self.rest.history.read(self.cursor, self.filter.search());
            self.history = Some((batches, end));
        } else if self.until_terminal && self.job_has_ended() {
            self.end();
        }
    }

    fn job_has_ended(&self) -> bool {
        let Some(job) = self.filter.job else { return false };
        // A read error is ignored here, because reading the job's events fails too and reports it.
        let ended = records::read_with(&self.rest.hub, &[job], |world| world.jobs.get(job)?.ended);
        matches!(ended, Ok(Some(index)) if index <= self.cursor)
    }

    /// Converts the stream to server-sent events.
    pub fn frames(self) -> impl futures::Stream<Item = Result<Frame, Infallible>> + Send {
        futures::stream::unfold(self, |mut stream| async move { stream.next().await.map(|frame| (Ok(frame), stream)) })
    }

    async fn next(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self.ready.pop_front() {
                return Some(frame);
            }
            if self.has_ended {
                return None;
            }
            self.step_or_end().await;
        }
    }

    /// Processes one batch, unless the node shuts down or the caller's key expires first.
    async fn step_or_end(&mut self) {
        let shutdown = self.rest.shutdown.clone();
        let expired = tokio::time::sleep_until(self.expires_at);
        tokio::select! {
            biased;
            () = shutdown.cancelled() => self.say_bye(),
            () = expired => self.say_bye(),
            () = self.step() => {}
        }
    }

    /// Processes one batch: from history while the stream is catching up, and otherwise the next live one.
    async fn step(&mut self) {
        if let Some((history, end)) = &mut self.history {
            if self.reads.is_none() {
                self.reads = Some(self.rest.concurrency.acquire_history_read(self.project, self.user).await);
            }
            match history.next().await {
                Some(Ok(read)) => self.queue_batch(&read.batch).await,
                Some(Err(error)) => {
                    tracing::warn!(%error, "closing event stream: failed to read history");
                    self.say_bye();
                }
                // The stream has caught up, so the next step switches to live batches.
                None => {
                    self.cursor = self.cursor.max(*end);
                    self.history = None;
                    self.reads = None;
                    if self.until_terminal && self.job_has_ended() {
                        self.end();
                    }
                }
            }
            return;
        }
        match self.live.recv().await {
            // The cursor has already passed this batch, for example while reading history.
            Ok(batch) if batch.batch.last() <= self.cursor => {}
            // Events are missing between the cursor and this batch, so read them from history.
            Ok(batch) if batch.batch.first().0 > self.cursor.0 + 1 => self.catch_up(),
            Ok(batch) => self.queue_batch(&batch.batch).await,
            Err(RecvError::Lagged(_)) => self.catch_up(),
            Err(RecvError::Closed) => self.say_bye(),
        }
    }

    /// Queues a batch's matching events, and closes the stream if the key is revoked or the awaited job ends.
    async fn queue_batch(&mut self, batch: &EventBatch) {
        match self.filter.of_batch(&self.rest, &View::present(&self.rest.hub), batch, self.cursor).await {
            Ok(events) => self.ready.extend(events.iter().map(frame)),
            Err(_) => return self.say_bye(),
        }
        self.cursor = self.cursor.max(batch.last());
        let revoked = self.rest.hub.read(|world| world.tenants.key(self.key)?.revoked);
        if revoked.is_some_and(|index| index <= batch.last()) {
            return self.say_bye();
        }
        if self.until_terminal && self.filter.ends_in(batch) {
            self.end();
        }
    }

    /// Closes the stream because its job has finished.
    fn end(&mut self) {
        self.ready.push_back(Frame::default().event("end").data(format!("{{\"index\":{}}}", self.cursor)));
        self.has_ended = true;
    }

    /// Closes the stream early and invites the client to reconnect.
    fn say_bye(&mut self) {
        self.ready
            .push_back(Frame::default().event("bye").retry(RETRY_BYE).data(format!("{{\"index\":{}}}", self.cursor)));
        self.has_ended = true;
    }
}

impl Drop for EventStream {
    fn drop(&mut self) {
        self.rest.metrics.sse_clients.dec();
    }
}

fn frame(event: &Exported) -> Frame {
    let entry = serde_json::to_string(&LogEntry::for_client(event)).expect("an event serializes to JSON");
    Frame::default().id(event.place.index.to_string()).event(event.name).data(entry)
}
