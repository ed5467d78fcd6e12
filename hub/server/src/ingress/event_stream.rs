//! Pages and streams of events. A stream sends past events and then live ones.

use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiError;
use crate::ingress::state::RestState;
use crate::ingress::view::View;
use crate::records;
use crate::records::history::{IndexKey, Scan, Search, past_problem};
use crate::storage::past::Completion;
use axum::response::sse::Event as Frame;
use forge_api::Problem;
use forge_api::event::{EventData, LogEntry, WITHOUT_REPLAY, type_matches};
use forge_api::explain::LastFailure;
use forge_event::{Event, EventBatch, EventIndex, JobId, KeyId, LeaseId, ProjectId, ProviderId, ShardIndex, UserId};
use forge_log::CommittedBatch;
use forge_projections::World;
use forge_projections::export::{self, EventPlace, Exported};
use forge_projections::job_of;
use forge_spec::faults::nearest;
use futures::StreamExt;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::{Receiver, error::RecvError};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// SSE reconnection delays: by default, and after a `bye` event.
const RETRY: Duration = Duration::from_millis(2000);
const RETRY_BYE: Duration = Duration::from_millis(250);

/// A stream that is catching up reads history in turns, which end after this many events for the client, or this time.
const TURN_FRAMES_MAX: usize = 512;
const TURN_TIME_MAX: Duration = Duration::from_millis(100);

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
    /// Whether the caller may see all fields of an event.
    pub is_auditor: bool,
    pub completion: Completion,
    /// The calling user. If the log has to be replayed to complete the events, that work waits in this user's queue.
    pub user: Option<UserId>,
}

impl EventFilter {
    /// Returns the fields of an event that the caller may see.
    pub fn entry(&self, event: &Exported) -> LogEntry {
        if self.is_auditor { LogEntry::for_auditor(event) } else { LogEntry::for_client(event) }
    }

    /// Fills in those fields of `events` that are not stored in the log, and can only be computed by replaying it.
    /// Unless the caller is an auditor, also empties the fields that hold the data of deleted jobs.
    async fn complete(&self, rest: &RestState, events: &mut [Exported]) -> Result<(), Problem> {
        let completed = rest.past.complete(self.project, self.user, events, self.completion).await;
        completed.map_err(|error| match self.completion {
            Completion::Data => past_problem(error),
            Completion::Everything => past_problem(error)
                .with_fix(format!("to read events without their causes, send the header `Prefer: {WITHOUT_REPLAY}`")),
        })?;
        if !self.is_auditor {
            let mut known = BTreeMap::new();
            for event in events {
                event.data.erase_if(|job| {
                    job.parse().is_ok_and(|id| *known.entry(id).or_insert_with(|| records::is_deleted(&rest.hub, id)))
                });
            }
        }
        Ok(())
    }

    /// Renders a batch's matching events after `after`, omitting the fields that require a replay.
    fn without_replay(&self, view: &View, batch: &EventBatch, after: EventIndex) -> Result<Vec<Exported>, Problem> {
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
        let mut jobs =
            Vec::from_iter(wanted.iter().filter_map(|(index, event)| job_of(*index, event).or(job_of_product(event))));
        jobs.dedup();
        let mut rendered = Vec::new();
        view.read_with(&jobs, |world| {
            for (index, event) in wanted {
                // In a verified job, hide the events about results and uploads, because other machines may still
                // contradict them. The client gets the outcome only from the finished tasks.
                let producer = job_of_product(event).and_then(|id| world.jobs.get(id));
                let is_unverified = producer.is_some_and(|job| job.task_verification().is_some());
                if self.project.is_none_or(|p| world.project_of(index, event) == Some(p))
                    && (self.sees_spot_checks || !(is_unverified || world.reveals_spot_check(event)))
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
        self.complete(rest, &mut shown).await?;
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
            search = search.and_types(types);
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

/// Returns the job for which an agent has delivered the result or the blob that an event describes.
fn job_of_product(event: &Event) -> Option<JobId> {
    match event {
        Event::ResultReceived(e) => Some(e.job),
        Event::BlobRecorded(e) if e.uploader.is_some() || e.is_pack => e.job,
        _ => None,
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

/// Returns a page of matching events and, if more may follow, the last index that it covers.
///
/// # Errors
/// If history cannot be read.
pub async fn page(
    rest: &RestState,
    view: &View,
    filter: &EventFilter,
    scan: Scan,
) -> Result<(Vec<Exported>, Option<EventIndex>), ApiError> {
    let select = |batch: &EventBatch, after: EventIndex| filter.without_replay(view, batch, after);
    let (mut events, covered) = rest.history.page(filter.search(), scan, select).await?;
    filter.complete(rest, &mut events).await?;
    Ok((events, covered))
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
        is_auditor: false,
        completion: Completion::Data,
        user: request.user,
    };
    // A job's ID is the index of its submission event, so the search need not go back any further.
    let scan = Scan { after: EventIndex(job.0 - 1), upto, descending: true, limit: FAILURES_MAX, events_max: u64::MAX };
    let (events, _) = page(&request.rest, view, &filter, scan).await?;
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
    /// While the stream is catching up, the last event that it has to read from history.
    history_end: Option<EventIndex>,
    /// The project or provider that the API key belongs to, whose concurrency limits apply.
    project: Option<ProjectId>,
    user: Option<UserId>,
    live: Receiver<Arc<CommittedBatch>>,
    ready: Vec<Frame>,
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
            // Subscribe before reading history. Batches committed in between arrive twice, and the cursor drops the
            // duplicate.
            live: rest.hub.subscribe(),
            rest: rest.clone(),
            filter,
            key: request.key,
            expires_at: request.expires_at(),
            cursor: after,
            until_terminal,
            history_end: None,
            project,
            user: request.user,
            ready: vec![Frame::default().retry(RETRY).comment("forge")],
            has_ended: false,
            _permits: permits,
        };
        stream.catch_up();
        Ok(stream)
    }

    /// Tells the client where the stream starts, so that it can resume there even if no event has arrived.
    pub fn announce_position(&mut self) {
        self.ready.push(Frame::default().id(self.cursor.to_string()));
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
            self.history_end = Some(end);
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
    ///
    /// A task of its own reads the log, so that a client cannot stop a read halfway, while that holds permits which
    /// other clients need.
    pub fn frames(self) -> impl futures::Stream<Item = Result<Frame, Infallible>> + Send {
        let (sender, mut receiver) = mpsc::channel(1);
        let task = AbortOnDropHandle::new(tokio::spawn(self.run(sender)));
        let groups = futures::stream::poll_fn(move |context| {
            let _abort_with_the_stream = &task;
            receiver.poll_recv(context)
        });
        groups.flat_map(futures::stream::iter).map(Ok)
    }

    /// Sends groups of frames until the stream ends. The next group is read only once the client has begun the last.
    async fn run(mut self, sender: mpsc::Sender<Vec<Frame>>) {
        while let Ok(room) = sender.reserve().await {
            while self.ready.is_empty() {
                if self.has_ended {
                    return;
                }
                self.step_or_end().await;
            }
            room.send(std::mem::take(&mut self.ready));
        }
    }

    /// Takes one step, unless the node shuts down or stops following the log, or the caller's key expires first.
    async fn step_or_end(&mut self) {
        let shutdown = self.rest.shutdown.clone();
        let expired = tokio::time::sleep_until(self.expires_at);
        let hub = self.rest.hub.clone();
        tokio::select! {
            biased;
            () = shutdown.cancelled() => self.say_bye(),
            () = expired => self.say_bye(),
            () = self.step() => {}
            () = hub.until_stalled() => self.say_bye(),
        }
    }

    /// Reads some history, and then gives up the permits for that, so that a slow client holds none.
    async fn take_turn_at_history(&mut self, end: EventIndex) {
        let _permits = self.rest.concurrency.acquire_history_read(self.project, self.user).await;
        let deadline = Instant::now() + TURN_TIME_MAX;
        let mut batches = self.rest.history.read(self.cursor, self.filter.search());
        while let Some(read) = batches.next().await {
            match read {
                Ok(read) => self.queue_batch(&read.batch).await,
                Err(error) => {
                    tracing::warn!(%error, "closing event stream: failed to read history");
                    self.say_bye();
                }
            }
            if self.has_ended || self.ready.len() >= TURN_FRAMES_MAX || Instant::now() >= deadline {
                return;
            }
        }
        // The stream has caught up, so the next step switches to live batches.
        self.cursor = self.cursor.max(end);
        self.history_end = None;
        if self.until_terminal && self.job_has_ended() {
            self.end();
        }
    }

    /// Reads from history while the stream is catching up, and otherwise processes the next live batch.
    async fn step(&mut self) {
        if let Some(end) = self.history_end {
            return self.take_turn_at_history(end).await;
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
            Ok(events) => self.ready.extend(events.iter().map(|event| frame(&self.filter.entry(event)))),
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
        self.ready.push(Frame::default().event("end").data(format!("{{\"index\":{}}}", self.cursor)));
        self.has_ended = true;
    }

    /// Closes the stream early and invites the client to reconnect.
    fn say_bye(&mut self) {
        self.ready.push(Frame::default().event("bye").retry(RETRY_BYE).data(format!("{{\"index\":{}}}", self.cursor)));
        self.has_ended = true;
    }
}

impl Drop for EventStream {
    fn drop(&mut self) {
        self.rest.metrics.sse_clients.dec();
    }
}

fn frame(entry: &LogEntry) -> Frame {
    let json = serde_json::to_string(entry).expect("an event serializes to JSON");
    Frame::default().id(entry.index.to_string()).event(&entry.r#type).data(json)
}
