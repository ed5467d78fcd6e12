//! The state that a read request sees: the current one, or a past one selected with `?at=`.

use super::request::ApiRequest;
use super::response::{self, ApiError};
use crate::handle::Hub;
use crate::records::history::past_problem;
use crate::records::{self, FoundJob, JobSnapshot, Snapshot};
use crate::storage::past::{Moment, PastStates};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use forge_api::{Code, Problem, text};
use forge_event::{EventIndex, JobId, ProjectId, ShardId, ShardIndex, Timestamp, UserId};
use forge_projections::World;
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
    pinned: Option<Snapshot>,
    past: Option<Past>,
}

/// What a response needs to know if the request asks for a past state with `?at=`.
struct Past {
    headers: HeaderMap,
    time: Timestamp,
    /// Whether the past state is final. It is not if events may still be committed before the requested time.
    is_settled: bool,
}

impl View {
    /// Returns a view of this node's current state.
    pub fn present(hub: &Hub) -> View {
        View { hub: hub.clone(), age_ms: None, pinned: None, past: None }
    }

    /// Like [`View::present`], but also reports how stale the state may be.
    pub fn local(hub: &Hub) -> View {
        let leads = hub.leader() == Some(hub.node());
        let age = hub.clock().now().since(hub.read(|world| world.at));
        View { age_ms: Some(if leads { 0 } else { age.0 }), ..View::present(hub) }
    }

    /// Pins the view, so that all subsequent reads see the same state.
    pub fn fixed(self) -> View {
        View { pinned: Some(self.snapshot()), ..self }
    }

    /// Returns the view's state together with access to the jobs on disk, for a long query that must not block the log.
    pub fn snapshot(&self) -> Snapshot {
        self.pinned.clone().unwrap_or_else(|| Snapshot::present(&self.hub))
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
        self.pinned = Some(Snapshot::past(&self.hub, world));
        self.past = Some(Past { headers: request.headers.clone(), time, is_settled });
        Ok(self)
    }

    /// Returns whether this is a past state, selected with `?at=`.
    pub fn is_past(&self) -> bool {
        self.past.is_some()
    }

    /// Runs a short query on the view's state.
    pub fn read<R>(&self, query: impl FnOnce(&World) -> R) -> R {
        match &self.pinned {
            Some(snapshot) => query(snapshot.world()),
            None => self.hub.read(query),
        }
    }

    /// Like `read`, but the state that `query` sees also includes those of `jobs` that have finished and been moved to
    /// disk.
    pub fn read_with<R>(&self, jobs: &[JobId], query: impl FnOnce(&World) -> R) -> Result<R, Problem> {
        match &self.pinned {
            Some(snapshot) => snapshot.read_with(jobs, query),
            None => records::read_with(&self.hub, jobs, query),
        }
    }

    /// Like [`View::read`], but if the view is of a past state, reports `not_yet_created` instead of `not_found` for a
    /// resource that was created later.
    ///
    /// # Errors
    /// Any error from `query`.
    pub fn find<T>(&self, query: impl Fn(&World) -> Result<T, Problem>) -> Result<T, Problem> {
        match self.read(&query) {
            Err(problem) if self.is_past() && problem.code == Code::NotFound && self.hub.read(&query).is_ok() => {
                Err(self.not_yet_created(&problem))
            }
            other => other,
        }
    }

    /// Runs a short query on the job that a request names.
    ///
    /// # Errors
    /// As for [`View::job`], or any error from `query`.
    pub fn find_job<T>(
        &self,
        request: &ApiRequest,
        id: &str,
        query: impl FnOnce(FoundJob<'_>) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        if self.pinned.is_some() {
            return query(self.job(request, id)?.get());
        }
        let missing = || Problem::not_found(format!("job {id}"));
        let answer = records::find_job(&self.hub, id.parse().map_err(|_| missing())?, |job| {
            if !request.sees_job(job) {
                return Err(missing());
            }
            request.check_owner(job)?;
            query(job)
        })?;
        answer.ok_or_else(missing)?
    }

    /// Returns the job that a request names, for a long query.
    ///
    /// # Errors
    /// 404 if it does not exist or the key cannot see it. 403 if the operation is reserved for its owner.
    pub fn job(&self, request: &ApiRequest, id: &str) -> Result<JobSnapshot, Problem> {
        let missing = || Problem::not_found(format!("job {id}"));
        let job = self.visible_job(id.parse().map_err(|_| missing())?, missing, |job| request.sees_job(job))?;
        request.check_owner(job.get())?;
        Ok(job)
    }

    /// Returns the job and the number of the shard that a request names.
    ///
    /// # Errors
    /// 404 if it does not exist or the key cannot see it.
    pub fn shard(&self, request: &ApiRequest, id: &str) -> Result<(JobSnapshot, ShardIndex), Problem> {
        let missing = || Problem::not_found(format!("shard {id}"));
        let ShardId { job, shard } = id.parse::<ShardId>().map_err(|_| missing())?;
        let has_shard = |job: FoundJob<'_>| request.sees_job(job) && u64::from(shard) < job.record.shard_count;
        Ok((self.visible_job(job, missing, has_shard)?, shard))
    }

    /// Returns a job if `is_visible` accepts it. A job that the caller may not see gets the same error, `missing`, as a
    /// job that does not exist.
    fn visible_job(
        &self,
        id: JobId,
        missing: impl Fn() -> Problem,
        is_visible: impl Fn(FoundJob<'_>) -> bool,
    ) -> Result<JobSnapshot, Problem> {
        if let Some(job) = self.snapshot().job(id)?
            && is_visible(job.get())
        {
            return Ok(job);
        }
        if self.is_past() && records::find_job(&self.hub, id, is_visible)? == Some(true) {
            return Err(self.not_yet_created(&missing()));
        }
        Err(missing())
    }

    fn not_yet_created(&self, missing: &Problem) -> Problem {
        let detail = format!("{} as of event {}; it was created later", missing.detail, self.index());
        Problem::new(Code::NotYetCreated, detail)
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
        Ok(self.json(index, &body))
    }

    /// Responds with an answer that reflects the events up to `index`.
    pub fn json(&self, index: EventIndex, body: &impl Serialize) -> Response {
        self.mark(response::with_log_index(response::json(StatusCode::OK, body), index))
    }

    /// Adds the staleness and caching headers.
    pub fn mark(&self, mut response: Response) -> Response {
        if let Some(age) = self.age_ms {
            response.headers_mut().insert(response::AGE_MS, age.into());
        }
        let Some(past) = &self.past else { return response };
        let index = self.index();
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

/// Returns the past state at `moment`. `project` and `user` identify the caller, and `project` is `None` for a
/// cluster-wide key.
///
/// # Errors
/// 404 if `moment` is outside the log, 410 if this node no longer has that history, or 503 if the replay times out.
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
fn moment(text: &str) -> Result<Moment, &'static str> {
    match text.parse::<u64>() {
        Ok(0) => Err("event indexes start at 1"),
        Ok(index) => Ok(Moment::Event(EventIndex(index))),
        Err(_) => text::day_or_time(text)
            .map(Moment::Time)
            .map_err(|_| "expected an event index, a date, or a timestamp such as 2026-11-23T10:14:03Z"),
    }
}
