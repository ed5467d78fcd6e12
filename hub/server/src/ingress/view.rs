//! The state that a read request sees: the current one, or a past one selected with `?at=`.

use super::request::ApiRequest;
use super::response::{self, ApiError, history_problem};
use crate::bodies;
use crate::handle::Hub;
pub use crate::requester::retired_problem;
use crate::storage::past::{Moment, PastError, PastStates};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use forge_api::job::Job;
use forge_api::running::RunningShards;
use forge_api::{Code, Problem, text};
use forge_event::{EventIndex, JobId, ProjectId, Timestamp, UserId};
use forge_projections::jobs::Job as JobRecord;
use forge_projections::{RetiredJob, World};
use serde::Serialize;
use std::sync::Arc;

/// The `Cache-Control` of point-in-time responses, which never change but depend on the caller's key.
const FOREVER: &str = "private, max-age=31536000, immutable";

/// The state that a request reads from.
pub struct View {
    hub: Hub,
    /// How stale the state may be. It is set only for `consistency=local`.
    age_ms: Option<u64>,
    /// A pinned state. If `None`, every read sees the current state.
    copy: Option<Arc<World>>,
    past: Option<Past>,
    /// A job that [`View::find`] sees even if it has retired.
    job: Option<JobId>,
}

/// Context for a point-in-time response.
struct Past {
    headers: HeaderMap,
    time: Timestamp,
    /// Whether the past state is final. It is not if events may still be committed before the requested time.
    is_settled: bool,
}

impl View {
    /// Returns a view of this node's current state.
    pub fn present(hub: &Hub) -> View {
        View { hub: hub.clone(), age_ms: None, copy: None, past: None, job: None }
    }

    /// Like [`View::present`], but also reports how stale the state may be.
    pub fn local(hub: &Hub) -> View {
        let leads = hub.leader() == Some(hub.node());
        let age = hub.clock().now().since(hub.read(|world| world.at));
        View { age_ms: Some(if leads { 0 } else { age.0 }), ..View::present(hub) }
    }

    /// Pins the view, so that all subsequent reads see the same state.
    pub fn fixed(mut self) -> View {
        self.copy.get_or_insert_with(|| Arc::new(self.hub.read(World::clone)));
        self
    }

    /// Makes a job visible even if it has retired. This is how every handler looks up a job.
    ///
    /// If the view is to be pinned, call [`View::fixed`] first. In an unpinned view, only [`View::find`] and
    /// [`View::respond`] see the job.
    ///
    /// # Errors
    /// 500 if the job cannot be read from disk.
    pub fn with_job(mut self, id: &str) -> Result<View, Problem> {
        self.job = id.parse().ok();
        if let (Some(id), Some(copy)) = (self.job, &mut self.copy)
            && copy.jobs.may_be_retired(id)
        {
            self.hub.retired().reinstate(Arc::make_mut(copy), &[id]).map_err(retired_problem)?;
        }
        Ok(self)
    }

    /// Returns a job's record if it has retired from this view's state.
    ///
    /// # Errors
    /// 500 if it cannot be read from disk.
    pub fn retired_job(&self, id: JobId) -> Result<Option<RetiredJob>, Problem> {
        if self.read(|world| world.jobs.may_be_retired(id)) {
            self.hub.retired().get(id).map_err(retired_problem)
        } else {
            Ok(None)
        }
    }

    /// Switches to the past state selected by the request's `at` parameter, if it has one.
    ///
    /// # Errors
    /// See [`state_at`].
    pub async fn at_moment_of(mut self, request: &ApiRequest) -> Result<View, ApiError> {
        let Some(moment) = request.parse_parameter("at", moment)? else { return Ok(self) };
        // The state at a time can still change until the log has moved past that time. Only then may it be cached.
        let is_settled = match moment {
            Moment::Event(_) => true,
            Moment::Time(time) => self.hub.read(|world| world.at > time),
        };
        let world = state_at(&request.rest.past, request.tenant, request.user, moment).await?;
        let time = match moment {
            Moment::Event(_) => world.at,
            Moment::Time(time) => time,
        };
        self.copy = Some(world);
        self.past = Some(Past { headers: request.headers.clone(), time, is_settled });
        Ok(self)
    }

    /// Returns whether this is a past state, selected with `?at=`.
    pub fn is_past(&self) -> bool {
        self.past.is_some()
    }

    /// Runs a short query.
    pub fn read<R>(&self, query: impl FnOnce(&World) -> R) -> R {
        match &self.copy {
            Some(copy) => query(copy),
            None => self.hub.read(query),
        }
    }

    /// Like [`View::read`], but reports `not_yet_created` for a resource that exists now and did not exist then.
    ///
    /// # Errors
    /// Any error from `query`.
    pub fn find<T>(&self, query: impl Fn(&World) -> Result<T, Problem>) -> Result<T, Problem> {
        let query_present = || self.hub.read_jobs(self.job.as_slice(), &query).map_err(retired_problem)?;
        let found = match &self.copy {
            Some(copy) => query(copy),
            None => query_present(),
        };
        match found {
            Err(problem) if self.is_past() && problem.code == Code::NotFound && query_present().is_ok() => {
                let detail = format!("{} as of event {}; it was created later", problem.detail, self.index());
                Err(Problem::new(Code::NotYetCreated, detail))
            }
            other => other,
        }
    }

    /// Returns the progress of a job's running shards. A past state has none, because progress is not in the log.
    pub fn running_shards(&self, job: JobId, world: &World) -> RunningShards {
        if self.is_past() { RunningShards::new() } else { self.hub.progress().of_job(job, world) }
    }

    /// Builds the status of a job in `world`, which is the state of this view.
    pub fn job(&self, id: JobId, job: &JobRecord, world: &World) -> Job {
        let now = if self.is_past() { world.at } else { self.hub.clock().now() };
        bodies::job(id, job, world, self.hub.adapters(), &self.running_shards(id, world), now)
    }

    /// Returns the index of the state's last event.
    pub fn index(&self) -> EventIndex {
        self.read(|world| EventIndex(world.head.events))
    }

    /// Returns the current time, or the time of the past state.
    pub fn now(&self) -> Timestamp {
        match &self.past {
            Some(past) => past.time,
            None => self.hub.clock().now().max(self.read(|world| world.at)),
        }
    }

    /// Runs `query` and responds with the result.
    ///
    /// # Errors
    /// Any error from `query`.
    pub fn respond<T: Serialize>(&self, query: impl Fn(&World) -> Result<T, Problem>) -> Result<Response, ApiError> {
        let (index, body) = self.find(|world| Ok((EventIndex(world.head.events), query(world)?)))?;
        Ok(self.mark(response::with_log_index(response::json(StatusCode::OK, &body), index)))
    }

    /// Adds the staleness and caching headers.
    pub fn mark(&self, mut response: Response) -> Response {
        if let Some(age) = self.age_ms {
            response.headers_mut().insert(response::AGE_MS, age.into());
        }
        let index = self.index();
        let Some(past) = &self.past else { return response };
        response::set_header(response.headers_mut(), response::LOG_TIME, &past.time.to_string());
        if !past.is_settled {
            return response;
        }
        // The representation depends on the build, so include its version.
        let etag = format!("\"@{index}-{}\"", forge_event::RELEASE);
        if response::etag_matches(&past.headers, &etag) {
            response = response::with_log_index(response::not_modified(), index);
        }
        let headers = response.headers_mut();
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(FOREVER));
        headers.append(header::VARY, HeaderValue::from_static("authorization"));
        response::set_header(headers, header::ETAG, &etag);
        response
    }
}

/// Returns the state at `moment`, for a key of `project` or a cluster key.
///
/// # Errors
/// 404 if it is outside the log, 410 if this node no longer has that history, or 503 if the replay times out.
pub async fn state_at(
    past: &Arc<PastStates>,
    project: Option<ProjectId>,
    user: Option<UserId>,
    moment: Moment,
) -> Result<Arc<World>, ApiError> {
    Ok(past.state_at(project, user, moment).await.map_err(past_problem)?)
}

/// Parses a point in the log: an event index, a date or a timestamp.
///
/// # Errors
/// A description of the expected format.
pub fn moment(text: &str) -> Result<Moment, &'static str> {
    match text.parse::<u64>() {
        Ok(0) => Err("event indexes start at 1"),
        Ok(index) => Ok(Moment::Event(EventIndex(index))),
        Err(_) => text::day_or_time(text)
            .map(Moment::Time)
            .map_err(|_| "expected an event index, a date, or a timestamp such as 2026-11-23T10:14:03Z"),
    }
}

fn past_problem(error: PastError) -> Problem {
    match error {
        PastError::NotReached { .. } | PastError::BeforeStart { .. } => {
            Problem::new(Code::NotFound, format!("at: {error}"))
                .with_fix("choose an event index or time within the log")
        }
        PastError::Busy => Problem::new(Code::Overloaded, error.to_string()),
        PastError::Failed => Problem::new(Code::Internal, Code::Internal.example()),
        PastError::Unreadable(error) => history_problem(&error),
    }
}
