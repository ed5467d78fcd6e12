//! The user's session, rebuilt from cookies on every request.

use crate::Site;
use crate::api::{self, Api};
use crate::clock::Clock;
use crate::forms::action::Rejected;
use crate::forms::{Form, ONCE};
use crate::links;
use crate::security::{PageError, PageResult};
use crate::time_travel::{self, PointInTime};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse, Redirect};
use forge_api::cluster::Version;
use forge_api::job::Job;
use forge_api::page::Page;
use forge_api::project::{Key, Project};
use forge_api::{Code, Problem, key, text};
use forge_event::{Digest, JobId, Permission, ProjectId, Reach, Scope};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use std::sync::Arc;

/// Length of the cluster ID prefix in cookie names.
const CLUSTER_CHARS: usize = 8;

/// An extractor for the logged-in user and their settings.
pub struct Session {
    pub api: Api,
    pub key: Key,
    /// Whether the request came through the local proxy of `forge dashboard`, which adds the API key itself. There is
    /// then no login, and so no "Log out" button.
    pub is_relayed: bool,
    /// The selected project; `None` for a provider key.
    pub project: Option<Project>,
    /// Options for the project switcher, up to about 500. Empty if the key can see only one project.
    pub projects: Vec<Project>,
    pub version: Version,
    pub clock: Clock,
    /// Set if the page shows a past state.
    pub past: Option<PointInTime>,
    /// Index of the last event that the page reflects.
    pub index: u64,
    /// Index of the last event of the log, which is later than `index` in a past state.
    pub last_index: u64,
    /// Set if the page is shown in response to one of its forms, which the API has rejected.
    pub rejected: Option<Arc<Rejected>>,
    pub theme: Option<&'static str>,
    /// Path and query of the page.
    pub path: String,
}

impl Session {
    /// Returns the selected project, for a page that needs one.
    pub fn require_project(&self) -> Result<&Project, Problem> {
        self.project.as_ref().ok_or_else(|| Problem::new(Code::Forbidden, "a provider key has no access to projects"))
    }

    /// Returns whether the key is a provider key, which has no scopes and sees only its provider's agents and earnings.
    pub fn is_provider(&self) -> bool {
        self.key.provider.is_some()
    }

    /// Returns whether to offer downloads of signed receipts, which only the live view does. A receipt describes the
    /// current state, and a node that serves an exported log has no key to sign one.
    pub fn has_receipts(&self) -> bool {
        self.past.is_none()
    }

    /// Returns whether to offer actions that need a permission. Past states are read-only.
    pub fn may_change(&self, permission: Permission) -> bool {
        self.past.is_none() && self.may(permission)
    }

    /// Returns whether to offer to cancel, pause or delete a job.
    pub fn may_change_job(&self, job: &Job) -> bool {
        let may_change_any_job = self.key.credential().reach(Permission::ChangeJobs) == Reach::Everything;
        self.may_change(Permission::ChangeJobs) && (may_change_any_job || job.owner_id == self.key.user)
    }

    /// Returns whether to offer to retry a job.
    pub fn may_retry(&self, job: &Job) -> bool {
        self.may_change(Permission::SubmitJobs) && job.can_be_retried_by(self.key.user.as_deref())
    }

    /// Returns whether the user's API key has a permission in the selected project, even if it applies only to the
    /// user's own jobs or agents.
    pub fn may(&self, permission: Permission) -> bool {
        use Permission::*;
        let credential = self.key.credential();
        // An auditor sees every project, but has these permissions at most in their own.
        let needs_membership = matches!(permission, ReadOutputs | SubmitJobs | ChangeJobs | UseBlobs | SetPolicy);
        let is_member = self.project.as_ref().map(|project| &project.id) == self.key.project.as_ref();
        credential.may(permission) && (!needs_membership || is_member || credential.has(Scope::ClusterAdmin))
    }

    /// Checks that the key can use a page that would otherwise find out only when its form is submitted.
    pub fn require_page(&self, url: &str) -> Result<(), Problem> {
        if links::may_open(self, url) {
            Ok(())
        } else {
            Err(Problem::new(Code::Forbidden, "this API key may not use this page"))
        }
    }

    /// Returns whether pages show credits and agents' trust levels. Both are hidden if the selected project has
    /// unlimited credits.
    pub fn shows_credits(&self) -> bool {
        self.project.as_ref().is_none_or(|project| !project.unlimited)
    }

    /// Formats an amount of credits, if pages show them.
    pub fn credits(&self, amount: &str) -> Option<String> {
        self.shows_credits().then(|| forge_api::readable::credits(amount))
    }

    /// Sends a request that creates something. It takes effect once for each rendering of `form`.
    pub async fn post_once<T: DeserializeOwned>(&self, path: &str, body: &Value, form: &Form) -> Result<T, Problem> {
        let key = form.non_empty(ONCE).map(|once| Digest::of(format!("{once} {path} {body}").as_bytes()).hex());
        self.api.post(path, body, key.as_deref()).await
    }

    /// Sends a form's request to the API, then redirects the browser to the page `next`.
    pub async fn post_and_redirect(&self, path: &str, body: &impl Serialize, next: &str) -> PageResult {
        self.api.post::<IgnoredAny>(path, body, None).await?;
        Ok(Redirect::to(next).into_response())
    }
}

impl FromRequestParts<Arc<Site>> for Session {
    type Rejection = PageError;

    /// Authenticates the request, selects its project, and moves to the point in time that it asks for, if any.
    async fn from_request_parts(parts: &mut Parts, node: &Arc<Site>) -> Result<Session, PageError> {
        let last_index = node.applied.borrow().0;
        let public = Api::new(node.clone(), "", &parts.extensions)?;
        let version: Version = public.get("/version").await?;
        let cookie_names = Cookies::of(&version);
        let not_logged_in = || Problem::new(Code::Unauthenticated, "not logged in");
        let relayed_key = parts.headers.get(key::DASHBOARD_HEADER).and_then(|value| value.to_str().ok());
        let session_key = || node.sessions.key(cookie(&parts.headers, &cookie_names.session)?, (node.now)());
        let secret = &relayed_key.map(String::from).or_else(session_key).ok_or_else(not_logged_in)?;
        let id = key::parse(secret).map_err(|error| Problem::new(Code::Unauthenticated, error))?.id;
        let mut api = Api::new(node.clone(), secret, &parts.extensions)?;
        let key: Key = api.get(format!("/v1/keys/{id}")).await?;

        let preferred_project = cookie(&parts.headers, &cookie_names.project).or(key.project.as_deref());
        let (project, projects) = select_project(&api, &parts.uri, preferred_project).await?;
        let no_project = || Problem::new(Code::NotFound, "this API key has no project; log in with a project key");
        let (collection, owner) = match (&project, &key.provider) {
            (Some(project), _) => ("projects", project.id.clone()),
            (None, provider) => ("providers", provider.clone().ok_or_else(no_project)?),
        };
        // Requests name the project only if it is not the key's own.
        api.project = project.as_ref().map(|project| project.id.clone()).filter(|id| key.project.as_ref() != Some(id));

        let zone = cookie(&parts.headers, "forge-zone");
        let mut project = project;
        let mut index = last_index;
        let mut clock = Clock::new((node.now)(), zone);
        let mut past = None;
        // An exported log is always shown as a past state, by default at its last event.
        let mut requested = time_travel::at_parameter(&parts.uri);
        if requested.is_none() && node.is_export {
            requested = Some(index.to_string());
        }
        if let Some(requested) = requested {
            let at = time_travel::destination(&requested, &clock, last_index);
            let mut at = at.map_err(|detail| Problem::new(Code::InvalidRequest, detail))?;
            api.at = Some(at.clone());
            // Fetch the project or provider as it was then. The response's headers give the exact index and time.
            let path = format!("/v1/{collection}/{owner}");
            let mut response = api.get_raw(&path).await;
            if let Err(problem) = &response
                && matches!(problem.code, Code::NotYetCreated | Code::NotFound)
            {
                // Clamp to the creation of the project or provider. Its ID is the index of the event that created it.
                at = owner.trim_start_matches(['p', 'v']).to_string();
                api.at = Some(at.clone());
                response = api.get_raw(&path).await;
            }
            let response = response?;
            let headers = response.headers().clone();
            let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
            index = header("forge-log-index").parse().unwrap_or(index);
            api.is_at_end = node.is_export && index >= last_index;
            let time = text::time(header("forge-log-time")).unwrap_or(clock.now);
            clock = Clock::new(time, zone);
            if project.is_some() {
                project = Some(api::json(response).await?);
            }
            past = Some(PointInTime { at, time, is_export: node.is_export });
        }
        Ok(Session {
            api,
            key,
            is_relayed: relayed_key.is_some(),
            project,
            projects: if projects.len() > 1 { projects } else { Vec::new() },
            version,
            clock,
            past,
            index,
            last_index,
            rejected: parts.extensions.get().cloned(),
            theme: theme(&parts.headers),
            path: parts.uri.path_and_query().map_or("/", |path| path.as_str()).into(),
        })
    }
}

/// Returns the project to show, and the projects that the key can see.
///
/// The project of the page's job or group takes precedence over the `remembered` one.
async fn select_project(
    api: &Api,
    uri: &Uri,
    remembered: Option<&str>,
) -> Result<(Option<Project>, Vec<Project>), Problem> {
    let mut projects = api.get::<Page<Project>>("/v1/projects?limit=500").await?.data;
    // An operator can open any project's job, and its pages then show that project.
    let job: Option<Job> = match job_of_page(uri.path()) {
        Some(id) if projects.len() > 1 => api.get_if_allowed(format!("/v1/jobs/{id}")).await?,
        _ => None,
    };
    let job_project = job.as_ref().map(|job| job.project.as_str());
    let group_project = project_of_group(uri);
    let chosen = job_project.or(group_project.as_deref()).or(remembered);
    let is_chosen = |project: &Project| Some(project.id.as_str()) == chosen;
    // The selected project may be beyond the first page of the list.
    if let Some(id) = chosen.and_then(|id| id.parse::<ProjectId>().ok())
        && !projects.iter().any(is_chosen)
    {
        projects.extend(api.get_if_allowed::<Project>(format!("/v1/projects/{id}")).await?);
    }
    let project = projects.iter().find(|project| is_chosen(project)).or(projects.first()).cloned();
    Ok((project, projects))
}

/// Returns the job that a page or form is about.
fn job_of_page(path: &str) -> Option<JobId> {
    path.strip_prefix("/jobs/")?.split('/').next()?.parse().ok()
}

/// Returns the project that the URL of a group names. A group's ID is unique only within its project.
fn project_of_group(uri: &Uri) -> Option<String> {
    if !uri.path().starts_with("/groups/") {
        return None;
    }
    let query = uri.query()?;
    form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "project").map(|(_, id)| id.into_owned())
}

/// Cookie names for one cluster. They include its ID because browsers share cookies across all ports of a host.
pub struct Cookies {
    /// The name of the session cookie. It differs between nodes, because each has its own sessions.
    pub session: String,
    pub project: String,
}

impl Cookies {
    pub fn of(version: &Version) -> Cookies {
        let cluster: String = version.cluster.chars().take(CLUSTER_CHARS).collect();
        Cookies {
            session: format!("forge-session-{cluster}-{}", version.node),
            project: format!("forge-project-{cluster}"),
        }
    }
}

/// Returns the value of a cookie, unless it is missing or empty.
pub fn cookie<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let all = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = all.flat_map(|value| value.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(given, _)| *given == name).map(|(_, value)| value).filter(|value| !value.is_empty())
}

/// Returns the selected theme, or `None` to follow the system setting.
pub fn theme(headers: &HeaderMap) -> Option<&'static str> {
    ["light", "dark"].into_iter().find(|theme| cookie(headers, "forge-theme") == Some(theme))
}
