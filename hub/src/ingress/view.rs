//! The state that answers a read: the present one, or with `?at=` one of the past.

use super::request::ApiRequest;
use super::response::{self, ApiError, history_problem};
use crate::handle::Hub;
use crate::storage::past::{Moment, PastError};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use forge_api::{Code, Problem, text};
use forge_event::{EventIndex, Timestamp};
use forge_projections::World;
use serde::Serialize;
use std::sync::Arc;

/// Answers about the past never change. They depend on the caller's key.
const FOREVER: &str = "private, max-age=31536000, immutable";

/// The state that answers a request.
pub struct View {
    hub: Hub,
    /// Set for `consistency=local`.
    age_ms: Option<u64>,
    /// Without it, every read sees the present state.
    copy: Option<Arc<World>>,
    past: Option<Past>,
}

/// What answers about the past need.
struct Past {
    headers: HeaderMap,
    time: Timestamp,
    /// False if the log may still get events before the given time.
    is_settled: bool,
}

impl View {
    /// The present state of this node.
    pub fn present(hub: &Hub) -> View {
        View { hub: hub.clone(), age_ms: None, copy: None, past: None }
    }

    /// As [`View::present`], and says how old the state may be.
    pub fn local(hub: &Hub) -> View {
        let leads = hub.leader() == Some(hub.node());
        let age = hub.clock().now().since(hub.read(|w| w.at));
        View { age_ms: Some(if leads { 0 } else { age.0 }), ..View::present(hub) }
    }

    /// The same state for all reads, however long they take.
    pub fn fixed(mut self) -> View {
        self.copy.get_or_insert_with(|| Arc::new(self.hub.read(World::clone)));
        self
    }

    /// The state that the request's `at` names; this one without it.
    ///
    /// # Errors
    /// As [`state_at`].
    pub async fn at_moment_of(mut self, request: &ApiRequest) -> Result<View, ApiError> {
        let Some(moment) = request.parse_parameter("at", moment)? else { return Ok(self) };
        let is_settled = match moment {
            Moment::Event(_) => true,
            Moment::Time(time) => self.hub.read(|world| world.at > time),
        };
        let world = state_at(&self.hub, moment).await?;
        let time = match moment {
            Moment::Event(_) => world.at,
            Moment::Time(time) => time,
        };
        self.copy = Some(world);
        self.past = Some(Past { headers: request.headers.clone(), time, is_settled });
        Ok(self)
    }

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

    /// As [`View::read`]. What exists only now is reported as `not-yet-created`.
    ///
    /// # Errors
    /// That of `query`.
    pub fn find<T>(&self, query: impl Fn(&World) -> Result<T, Problem>) -> Result<T, Problem> {
        let found = self.read(&query);
        match found {
            Err(problem) if self.is_past() && problem.code == Code::NotFound && self.hub.read(&query).is_ok() => {
                let detail = format!("{} as of event {}; it was created later", problem.detail, self.index());
                Err(Problem::new(Code::NotYetCreated, detail))
            }
            other => other,
        }
    }

    /// The last event of the state.
    pub fn index(&self) -> EventIndex {
        self.read(|world| EventIndex(world.head.events))
    }

    /// The time now, or that of the past moment.
    pub fn now(&self) -> Timestamp {
        match &self.past {
            Some(past) => past.time,
            None => self.hub.clock().now().max(self.read(|world| world.at)),
        }
    }

    /// Responds with what `query` takes from the state.
    ///
    /// # Errors
    /// That of `query`.
    pub fn respond<T: Serialize>(self, query: impl Fn(&World) -> Result<T, Problem>) -> Result<Response, ApiError> {
        let (index, body) = self.find(|world| Ok((EventIndex(world.head.events), query(world)?)))?;
        Ok(self.mark(response::with_log_index(response::json(StatusCode::OK, &body), index)))
    }

    /// Adds the headers that say how old the state is, and how long the answer stays true.
    pub fn mark(self, mut response: Response) -> Response {
        if let Some(age) = self.age_ms {
            response.headers_mut().insert(response::AGE_MS, age.into());
        }
        let index = self.index();
        let Some(past) = self.past else { return response };
        response::set_header(response.headers_mut(), response::LOG_TIME, &past.time.to_string());
        if !past.is_settled {
            return response;
        }
        // A later version may add fields.
        let etag = format!("\"@{index}-{}\"", env!("CARGO_PKG_VERSION"));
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

/// The state at a moment.
///
/// # Errors
/// 404 for a moment outside of the log, 410 if this node does not have it, 503 if it takes long.
pub async fn state_at(hub: &Hub, moment: Moment) -> Result<Arc<World>, ApiError> {
    Ok(hub.state_at(moment).await.map_err(past_problem)?)
}

/// A moment of the log: the index of an event, or a time.
///
/// # Errors
/// What it looks like.
pub fn moment(text: &str) -> Result<Moment, &'static str> {
    match text.parse::<u64>() {
        Ok(0) => Err("events are counted from 1"),
        Ok(index) => Ok(Moment::Event(EventIndex(index))),
        Err(_) => text::day_or_time(text)
            .map(Moment::Time)
            .map_err(|_| "it is the index of an event, a day, or a time such as 2026-11-23T10:14:03Z"),
    }
}

fn past_problem(error: PastError) -> Problem {
    match error {
        PastError::NotReached { .. } | PastError::BeforeStart { .. } => {
            Problem::new(Code::NotFound, format!("at: {error}")).with_fix("name a moment that the log has")
        }
        PastError::Busy => Problem::new(Code::Overloaded, error.to_string()),
        PastError::Failed => Problem::new(Code::Internal, Code::Internal.example()),
        PastError::Unreadable(error) => history_problem(&error),
    }
}
