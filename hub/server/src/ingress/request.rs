//! The extractor for authenticated requests: API key, parameters, body and read consistency.

use super::access::Access;
use super::authentication::{authenticate, presented_key, unauthenticated};
use super::json_body::{parse_json, read_body};
use super::middleware::{Caller, Deadline};
use super::origin::Origin;
use super::query;
use super::request_kind::RequestKind;
use super::response::{self, ApiError};
use super::state::RestState;
use super::trace_context::traceparent;
use super::view::View;
use crate::handle::{Fitness, Hub};
use crate::records::FoundJob;
use crate::requester::{APPLY_TIMEOUT, Requester};
use crate::submission::Submitter;
use axum::body::Body;
use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::Response;
use forge_api::delivery::Wanted;
use forge_api::{Code, Problem, fields, fingerprint, key, shorthand};
use forge_event::{
    Credential, Digest, Event, EventIndex, Permission, ProjectId, Reach, RequestOrigin, Scope, UserRole,
};
use forge_projections::explain::Audience;
use forge_projections::tenants::Key;
use forge_projections::{Committed, Rejection, World};
use serde::Serialize;
use serde_json::{Value, json};
use std::ops::Deref;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Timeout for receiving a JSON body.
const BODY_TIMEOUT: Duration = Duration::from_secs(8);
/// Limits the number of requests waiting for this node to reach `Forge-Min-Index`.
static INDEX_WAITS: Semaphore = Semaphore::const_new(128);

const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// A request with a valid API key that has the operation's permission.
pub struct ApiRequest {
    pub rest: RestState,
    pub method: Method,
    pub path: String,
    pub headers: HeaderMap,
    /// Where the caller has reached this node, directly or through a page of the dashboard.
    pub reached_at: Option<Origin>,
    requester: Requester,
    parameters: Vec<(String, String)>,
    role: Option<UserRole>,
    pub key_record: Key,
    permission: Permission,
    /// The `{id}` in the path, decoded.
    target: Option<String>,
    /// The key's project, or `None` for a cluster key or a provider key.
    pub key_project: Option<ProjectId>,
    pub access: Access,
    /// The project or provider whose share of the node's streams and replays the request uses, or `None` for a
    /// cluster-wide key. See [`Key::tenant`].
    pub tenant: Option<ProjectId>,
    /// Held by long polls to count them against the limits of their user and project.
    _long_poll: Option<Vec<OwnedSemaphorePermit>>,
}

impl Deref for ApiRequest {
    type Target = Requester;

    fn deref(&self) -> &Requester {
        &self.requester
    }
}

impl FromRequestParts<RestState> for ApiRequest {
    type Rejection = ApiError;

    /// Authenticates the request before looking at anything else in it.
    async fn from_request_parts(parts: &mut Parts, rest: &RestState) -> Result<ApiRequest, ApiError> {
        let presented = presented_key(&parts.headers)?;
        let key = authenticate(&rest.hub, &presented).await?;
        let key_project = key.project;
        let role = rest.hub.read(|world| world.tenants.users().role_of(&key));
        let tenant = key.tenant();

        let (remaining, rate_check) = rest.rate_limits.count(presented.id, key.user, key_project);
        if let Some(caller) = parts.extensions.get::<Caller>() {
            caller.set_key(presented.id);
            caller.set_rate_limit(remaining);
        }
        rate_check?;
        let operation = rest.operations.find(parts);
        let is_long_poll = operation.is_some_and(|found| found.kind(&parts.uri, &parts.headers) == RequestKind::Long);
        let long_poll = if is_long_poll { Some(rest.concurrency.acquire_for(tenant, key.user)?) } else { None };
        if rest.is_export && !matches!(parts.method, Method::GET | Method::HEAD) {
            return Err(Problem::new(Code::MethodNotAllowed, "this is an exported log, which is read-only").into());
        }

        let segments = RawPathParams::from_request_parts(parts, rest).await;
        let target = segments.iter().flatten().find(|(name, _)| *name == "id").map(|(_, id)| id.to_owned());
        let unlisted =
            || Problem::new(Code::Forbidden, "no permission covers this operation, so no API key may call it");
        let permission = operation.and_then(|operation| operation.permission).ok_or_else(unlisted)?;
        // A node whose disk hangs still describes the cluster, so that an operator can find out what is wrong.
        if rest.hub.fitness() == Fitness::Withdrawn && permission != Permission::ObserveCluster {
            return Err(rest.hanging_disk_problem().into());
        }
        let parameters = query::read(&parts.uri, operation)?;
        let access = Access::of(&key, role, permission);
        let mut request = ApiRequest {
            rest: rest.clone(),
            method: parts.method.clone(),
            path: parts.uri.path().to_string(),
            headers: parts.headers.clone(),
            reached_at: parts.extensions.get::<Caller>().and_then(Caller::origin),
            requester: Requester {
                hub: rest.hub.clone(),
                blobs: rest.blobs.clone(),
                budget: rest.budget.clone(),
                key: presented.id,
                user: key.user,
                deadline: parts.extensions.get::<Deadline>().expect("every request has a deadline").0,
            },
            parameters,
            role,
            key_record: key,
            permission,
            target,
            key_project,
            access,
            tenant,
            _long_poll: long_poll,
        };
        request.require(permission)?;
        request.check_auditor()?;
        // Validate the Idempotency-Key up front, so that a malformed one is rejected even if the request commits
        // nothing.
        if !request.method.is_safe() {
            request.idempotency()?;
        }
        // Every operation accepts `consistency` and `Forge-Min-Index`, so reject malformed values even if this
        // operation ignores them.
        request.is_local_read()?;
        request.min_index()?;
        // Replace the name in `?project=` with an ID, so that renames do not affect past states, pages or retries.
        if let Some((_, project)) = request.parameters.iter_mut().find(|(name, _)| name == "project")
            && !project.is_empty()
        {
            *project = rest.hub.read(|world| access.project(world, project))?.to_string();
        }
        Ok(request)
    }
}

impl ApiRequest {
    /// Returns the handle for reading the state and submitting commands.
    pub fn hub(&self) -> &Hub {
        &self.rest.hub
    }

    /// Returns a query parameter. An empty value counts as absent.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str()).filter(|v| !v.is_empty())
    }

    /// Returns whether the `Accept` header names a media type.
    pub fn accepts(&self, media_type: &str) -> bool {
        let accepted = self.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
        accepted.is_some_and(|types| types.contains(media_type))
    }

    /// Returns a query parameter as a comma-separated list.
    pub fn parameter_list(&self, name: &str) -> Option<Vec<&str>> {
        self.parameter(name).map(|text| text.split(',').map(str::trim).filter(|word| !word.is_empty()).collect())
    }

    /// Like [`ApiRequest::parameter_list`], but every item must be in `known`.
    ///
    /// # Errors
    /// 400 for the first unknown item.
    pub fn parameter_list_of(&self, name: &str, known: &[&str]) -> Result<Option<Vec<&str>>, ApiError> {
        let words = self.parameter_list(name);
        match words.iter().flatten().find(|word| !known.contains(word)) {
            Some(unknown) => {
                let problem = Problem::bad_parameter(name, format!("unknown value `{unknown}`"));
                Err(problem.with_fix(fields::suggestion(unknown, known)).into())
            }
            None => Ok(words),
        }
    }

    /// Like [`ApiRequest::parameter_list_of`], but returns the values in `all` whose names appear in the parameter's
    /// list.
    pub fn parameter_choices<T: Copy>(
        &self,
        name: &str,
        all: &[T],
        name_of: fn(T) -> &'static str,
    ) -> Result<Option<Vec<T>>, ApiError> {
        let known = Vec::from_iter(all.iter().copied().map(name_of));
        let Some(names) = self.parameter_list_of(name, &known)? else { return Ok(None) };
        Ok(Some(all.iter().copied().filter(|choice| names.contains(&name_of(*choice))).collect()))
    }

    /// Returns the parameters whose names start with `prefix`, with the prefix stripped.
    pub fn parameters_with_prefix<'r>(&'r self, prefix: &'r str) -> impl Iterator<Item = (&'r str, &'r str)> + 'r {
        self.parameters.iter().filter_map(move |(n, v)| Some((n.strip_prefix(prefix)?, v.as_str())))
    }

    /// Parses a query parameter. Returns `None` if it is absent or empty.
    ///
    /// # Errors
    /// 400 with the error from `parse`.
    pub fn parse_parameter<T, E: std::fmt::Display>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, ApiError> {
        self.parameter(name).map(parse).transpose().map_err(|error| Problem::bad_parameter(name, error).into())
    }

    /// Returns how much of a job's results the request wants: anything if it has `partial=true`, and otherwise `usual`.
    pub fn wanted(&self, usual: Wanted) -> Result<Wanted, ApiError> {
        Ok(usual.or_anything_if(self.parse_parameter("partial", str::parse::<bool>)? == Some(true)))
    }

    /// Returns the key's scopes and its user's role, which together decide its permissions.
    pub fn credential(&self) -> Credential<'_> {
        self.key_record.credential(self.role)
    }

    /// Returns whether the key has a permission, even if only for its user's own objects.
    pub fn may(&self, permission: Permission) -> bool {
        self.credential().may(permission)
    }

    /// Checks that the key has a permission.
    ///
    /// # Errors
    /// 403 if the key lacks the permission.
    pub fn require(&self, permission: Permission) -> Result<(), ApiError> {
        let credential = self.credential();
        if credential.may(permission) {
            return Ok(());
        }
        let has_scope = permission.scopes().any(|scope| credential.has(scope));
        let missing = if has_scope { None } else { permission.scopes().next().map(Scope::name) };
        Err(Problem::from(Rejection::forbidden(credential, permission)).with("missing_scope", missing).into())
    }

    /// Responds with 403 if an auditor attempts an operation that only a project's members may perform. Without this
    /// check, the auditor would be told that a job does not exist, although it can see that job.
    fn check_auditor(&self) -> Result<(), Problem> {
        let is_auditor = self.key_project.is_none() && self.may(Permission::ReadLog);
        let is_for_members = self.permission.scopes().all(|scope| Scope::OF_PROJECT.contains(&scope));
        if is_auditor && is_for_members && !self.access.sees_all_projects() {
            let detail = format!("an auditor may not {}", self.permission.action());
            return Err(Problem::new(Code::Forbidden, detail).with_fix("ask a member of the project"));
        }
        Ok(())
    }

    /// Returns the request's project: `?project=` if given, otherwise the key's own.
    ///
    /// # Errors
    /// 404 if the key cannot access the project, or 400 if a cluster key does not specify one.
    pub fn project(&self) -> Result<ProjectId, ApiError> {
        match self.requested_project()?.or(self.key_project) {
            Some(project) => Ok(project),
            None => {
                let problem = Problem::bad_parameter("project", "required, because this API key belongs to no project");
                Err(problem.with_fix("name a project, with `?project=NAME` or the CLI's `--in-project NAME`").into())
            }
        }
    }

    /// Returns the project given in `?project=`, if any.
    ///
    /// # Errors
    /// 404 if the key cannot access it.
    pub fn requested_project(&self) -> Result<Option<ProjectId>, ApiError> {
        match self.parameter("project") {
            Some(_) => self.hub().read(|world| self.requested_project_in(world)),
            None => Ok(None),
        }
    }

    fn requested_project_in(&self, world: &World) -> Result<Option<ProjectId>, ApiError> {
        let Some(text) = self.parameter("project") else { return Ok(None) };
        let project = self.access.project(world, text)?;
        let exists = world.tenants.project(project).is_some();
        if exists { Ok(Some(project)) } else { Err(Problem::not_found(format!("project {text}")).into()) }
    }

    /// Returns whether the key can access a job's project, and `?project=` names no other. Only an auditor sees the
    /// past of a job that has been deleted.
    pub fn sees_job(&self, job: FoundJob<'_>) -> bool {
        if job.is_erased() && !self.may(Permission::ReadLog) {
            return false;
        }
        match self.requested_project_in(job.world) {
            Ok(Some(requested)) => requested == job.record.project(),
            Ok(None) => self.access.sees_project(job.record.project()),
            Err(_) => false,
        }
    }

    /// Checks that the key may apply the operation to a job that it sees.
    ///
    /// # Errors
    /// 403 if the key may apply the operation only to its own user's jobs, and this job belongs to someone else.
    pub fn check_owner(&self, job: FoundJob<'_>) -> Result<(), Problem> {
        let Some(id) = self.target.as_deref() else { return Ok(()) };
        let owner = job.world.tenants.user_of(job.record.by.key);
        if self.credential().reach(self.permission) < Reach::Everything && owner != self.user {
            return Err(job.world.not_own(self.permission, id, owner).into());
        }
        Ok(())
    }

    /// Returns whether responses may identify agents. Job owners must not learn which agents are running a shard, or
    /// they could collude with them.
    pub fn may_see_agents(&self) -> bool {
        self.may(Permission::ReadVerification)
    }

    /// Returns whether explanations and attempts are shown to this caller as to an operator, who may see which agents
    /// are involved, or as to a client.
    pub fn audience(&self) -> Audience {
        if self.may_see_agents() { Audience::Operator } else { Audience::Client }
    }

    /// Returns the state to read from: the current one, or the past state selected by `at`.
    ///
    /// # Errors
    /// 503 if the requested consistency cannot be met, or 404 or 410 if the past state is unavailable.
    pub async fn view(&self) -> Result<View, ApiError> {
        self.wait_for_consistency().await?.at_moment_of(self).await
    }

    /// Waits until this node's state satisfies `consistency` and `Forge-Min-Index`.
    ///
    /// # Errors
    /// 503 if that is currently impossible.
    pub async fn wait_for_consistency(&self) -> Result<View, ApiError> {
        self.wait_for_min_index().await?;
        if self.is_local_read()? {
            return Ok(View::local(self.hub()));
        }
        self.barrier().await?;
        self.recheck_key()?;
        Ok(View::present(self.hub()))
    }

    /// Returns whether the request accepts this node's state, even if that is stale.
    fn is_local_read(&self) -> Result<bool, Problem> {
        match self.parameter("consistency") {
            None | Some("linearizable" | "lease") => Ok(false),
            Some("local") => Ok(true),
            Some(_) => Err(Problem::bad_parameter("consistency", "expected `linearizable`, `lease` or `local`")),
        }
    }

    /// Parses the `Forge-Min-Index` header, if there is one.
    fn min_index(&self) -> Result<Option<EventIndex>, Problem> {
        let Some(value) = self.headers.get(response::MIN_INDEX) else { return Ok(None) };
        match value.to_str().ok().and_then(|text| text.parse().ok()) {
            Some(index) => Ok(Some(EventIndex(index))),
            None => Err(Problem::bad_parameter("Forge-Min-Index", "expected an event index")),
        }
    }

    /// Waits only for `Forge-Min-Index`. For endpoints that always read the local state.
    pub async fn wait_for_index(&self) -> Result<View, ApiError> {
        self.wait_for_min_index().await?;
        Ok(View::local(self.hub()))
    }

    /// Waits until this node has applied the event in the `Forge-Min-Index` header, if there is one.
    async fn wait_for_min_index(&self) -> Result<(), ApiError> {
        let Some(index) = self.min_index()? else { return Ok(()) };
        // A request that has to wait needs a permit, so that such requests cannot crowd out others.
        let busy =
            |_| Problem::new(Code::Overloaded, "too many requests are waiting for this node to catch up; try again");
        let _waiting =
            if *self.hub().applied().borrow() >= index { None } else { Some(INDEX_WAITS.try_acquire().map_err(busy)?) };
        if self.hub().wait_applied(index, self.at_most(APPLY_TIMEOUT)).await {
            return Ok(());
        }
        let applied = *self.hub().applied().borrow();
        let detail = format!("this node is at index {applied}, behind the requested index {index}");
        Err(Problem::new(Code::ReplicaBehind, detail).into())
    }

    /// Returns the API key that the caller sent, including its secret.
    pub fn presented_key(&self) -> key::ApiKey {
        presented_key(&self.headers).unwrap_or_else(|_| unreachable!("the request is authenticated"))
    }

    /// Returns a salt that only this API key's holder can derive, so that others cannot test guesses against a digest.
    fn salt(&self) -> Digest {
        Digest::of(&[&b"forge salt"[..], &self.presented_key().secret].concat())
    }

    /// Revalidates the key after catching up or waiting, since it may have been revoked through another node.
    pub fn recheck_key(&self) -> Result<(), ApiError> {
        let now = self.hub().clock().now();
        let live = self.hub().read(|world| world.tenants.key(self.key).is_some_and(|k| k.is_live(now.max(world.at))));
        if live { Ok(()) } else { Err(unauthenticated(Some(self.key)).into()) }
    }

    /// Restarts the deadline, for a response that goes on after its handler has returned.
    pub fn renew_deadline(&mut self) {
        self.requester.deadline = Deadline::of_short_request().0;
    }

    /// Returns when the key expires, capped at one year from now.
    pub fn expires_at(&self) -> Instant {
        let now = self.hub().clock().now();
        let time_left = match self.hub().read(|world| world.tenants.key(self.key)?.expires_at) {
            Some(expiry) => Duration::from_millis(expiry.since(now).0).min(YEAR),
            None => YEAR,
        };
        Instant::now() + time_left
    }

    /// Runs `read` on the request's view of the state and responds with the result.
    pub async fn respond<T: Serialize>(
        &self,
        read: impl Fn(&World) -> Result<T, Problem>,
    ) -> Result<Response, ApiError> {
        self.view().await?.respond(read)
    }

    /// Reads the request's body and parses it as JSON.
    ///
    /// # Errors
    /// 400 if the body is not valid JSON, 413 if it exceeds 1 MiB, or 415 for any other content type.
    pub async fn json_body(&self, body: Body) -> Result<Value, ApiError> {
        let bytes = read_body(body, self.at_most(BODY_TIMEOUT)).await?;
        parse_json(&self.headers, &bytes)
    }

    /// Like [`ApiRequest::json_body`], for a body with a job's spec, which may use [`shorthand`] forms.
    pub async fn job_body(&self, body: Body) -> Result<Value, ApiError> {
        let bytes = read_body(body, self.at_most(BODY_TIMEOUT)).await?;
        let mut body = parse_json(&self.headers, &bytes)?;
        shorthand::expand(&bytes, &mut body);
        Ok(body)
    }

    /// Like [`ApiRequest::json_body`], but treats an empty body as `{}`.
    pub async fn json_body_or_empty(&self, body: Body) -> Result<Value, ApiError> {
        let bytes = read_body(body, self.at_most(BODY_TIMEOUT)).await?;
        if bytes.is_empty() { Ok(json!({})) } else { parse_json(&self.headers, &bytes) }
    }

    /// Returns what the log records about who made this request: the API key, the idempotency key, and a hash of the
    /// request.
    ///
    /// # Errors
    /// 400 for a malformed Idempotency-Key.
    pub fn origin(&self, body: &Value) -> Result<RequestOrigin, ApiError> {
        let project = self.requested_project()?.or(self.key_project).map_or_else(|| "-".into(), |p| p.to_string());
        let idempotency = self.idempotency()?;
        // The log stores a hash of the request. Salt it, so that nobody can test guesses at `env` values or at pickles.
        let has_env_values = body["spec"]["env"].as_object().is_some_and(|env| !env.is_empty());
        let has_pickles = ["function", "items"].into_iter().any(|field| body["spec"][field].is_object());
        let salted_project = if has_env_values || has_pickles { format!("{project} {}", self.salt()) } else { project };
        let request = fingerprint::request(self.method.as_str(), &self.path, &salted_project, body);
        Ok(RequestOrigin { key: Some(self.key), idempotency, request: Some(request) })
    }

    /// Returns the digest of the request's Idempotency-Key and its user, or `None` if it has no such key.
    fn idempotency(&self) -> Result<Option<Digest>, Problem> {
        let user = self.user.unwrap_or_default();
        let digest = self.headers.get("idempotency-key").map(|key| fingerprint::idempotency(key.as_bytes(), user));
        digest.transpose().map_err(|error| Problem::bad_parameter("Idempotency-Key", error))
    }

    /// Commits an event on behalf of this request and waits for this node to apply it.
    ///
    /// # Errors
    /// The leader's rejection, or a failure to reach it.
    pub async fn commit(&self, body: &Value, event: impl Into<Event>) -> Result<Committed, ApiError> {
        Ok(self.commit_as(self.origin(body)?, event).await?)
    }

    /// Returns a `Submitter`, which submits jobs on behalf of this request. `body` is the request's body.
    ///
    /// # Errors
    /// As for [`ApiRequest::origin`].
    pub fn submitter(&self, body: &Value) -> Result<Submitter<'_>, ApiError> {
        Ok(Submitter {
            requester: self,
            origin: self.origin(body)?,
            salt: self.salt(),
            may_upload: self.may(Permission::UseBlobs),
            traceparent: traceparent(&self.headers),
        })
    }

    /// Returns the index at which an earlier request with the same Idempotency-Key was committed.
    ///
    /// # Errors
    /// 422 if the Idempotency-Key was used for a different request.
    pub fn earlier_commit(&self, body: &Value) -> Result<Option<EventIndex>, ApiError> {
        Ok(self.earlier_commit_of(self.origin(body)?)?)
    }

    /// Checks the `If-Match` header, if there is one, against the resource's current `etag`.
    ///
    /// # Errors
    /// 412 if `If-Match` does not match `etag`.
    pub fn check_if_match(&self, etag: &str) -> Result<(), ApiError> {
        let conditions =
            self.headers.get_all(header::IF_MATCH).iter().filter_map(|v| v.to_str().ok()).collect::<Vec<_>>();
        let lists_etag = |v: &&str| v.split(',').map(str::trim).any(|v| v == "*" || v == etag);
        if conditions.is_empty() || conditions.iter().any(lists_etag) {
            return Ok(());
        }
        Err(Problem::new(Code::StaleEtag, format!("the resource has changed; its current ETag is {etag}")).into())
    }

    /// Builds the response to a committed request.
    pub fn respond_committed(&self, status: StatusCode, committed: &Committed, body: &impl Serialize) -> Response {
        let applied = *self.hub().applied().borrow();
        let mut response = response::with_log_index(response::json(status, body), committed.index.max(applied));
        if committed.replayed {
            response::set_header(response.headers_mut(), response::REPLAYED, "true");
        }
        response
    }

    /// Builds a 201 response to a committed request.
    pub fn created(&self, committed: &Committed, location: Option<String>, body: &impl Serialize) -> Response {
        let mut response = self.respond_committed(StatusCode::CREATED, committed, body);
        if let Some(location) = location {
            response::set_header(response.headers_mut(), header::LOCATION, &location);
        }
        response
    }
}
