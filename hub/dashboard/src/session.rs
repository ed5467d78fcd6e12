//! The person who looks at a page: an API key in a cookie, and settings in others.

use crate::Site;
use crate::api::{self, Api};
use crate::clock::Clock;
use crate::security::PageError;
use crate::time_travel::{self, PointInTime};
use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use forge_api::cluster::Version;
use forge_api::page::Page;
use forge_api::project::{Key, Project};
use forge_api::{Code, Problem, key, text};
use forge_event::ProjectId;
use std::sync::Arc;

/// Characters of the cluster's id in the names of cookies.
const CLUSTER_CHARS: usize = 8;

/// A page's request by someone who is logged in.
pub struct Session {
    pub api: Api,
    pub key: Key,
    /// The project that the pages show.
    pub project: Project,
    /// Projects to choose from, if the key may see several. Not all, if there are very many.
    pub projects: Vec<Project>,
    pub version: Version,
    pub clock: Clock,
    /// The earlier moment that the pages show.
    pub past: Option<PointInTime>,
    /// Index of the last event that the page can show.
    pub index: u64,
    pub theme: Option<&'static str>,
    /// Path and query of the page.
    pub path: String,
}

impl Session {
    /// Whether the page may offer changes that need this scope. Nobody changes the past.
    pub fn may_change(&self, scope: &str) -> bool {
        self.past.is_none() && self.may(&[scope])
    }

    /// Whether the key has one of these scopes.
    pub fn may(&self, scopes: &[&str]) -> bool {
        self.key.scopes.iter().any(|scope| scopes.contains(&scope.name()))
    }
}

impl FromRequestParts<Arc<Site>> for Session {
    type Rejection = PageError;

    async fn from_request_parts(parts: &mut Parts, node: &Arc<Site>) -> Result<Session, PageError> {
        let index = node.applied.borrow().0;
        let public = Api::new(node.clone(), "", None, &parts.extensions)?;
        let version: Version = public.get("/version").await?;
        let names = Cookies::of(&version);
        let missing = || Problem::new(Code::Unauthenticated, "log in first");
        let secret = cookie(&parts.headers, &names.key).ok_or_else(missing)?;
        let id = key::parse(secret).map_err(|why| Problem::new(Code::Unauthenticated, why))?.id;
        let mut api = Api::new(node.clone(), secret, None, &parts.extensions)?;
        let key: Key = api.get(format!("/v1/keys/{id}")).await?;
        let mut projects = api.get::<Page<Project>>("/v1/projects?limit=500").await?.data;
        let chosen = cookie(&parts.headers, &names.project).or(key.project.as_deref());
        let is_chosen = |project: &Project| Some(project.id.as_str()) == chosen;
        // There may be more projects than the list has.
        if let Some(id) = chosen.and_then(|id| id.parse::<ProjectId>().ok())
            && !projects.iter().any(is_chosen)
        {
            projects.extend(api.get_if_allowed::<Project>(format!("/v1/projects/{id}")).await?);
        }
        let project = projects.iter().find(|project| is_chosen(project)).or(projects.first()).cloned();
        let project = project
            .ok_or_else(|| Problem::not_found("project that this key may see; log in with a key of a project"))?;
        api.project = (key.project.as_deref() != Some(&project.id)).then(|| project.id.clone());
        let zone = cookie(&parts.headers, "forge-zone");
        let (mut project, mut index, mut clock, mut past) = (project, index, Clock::new((node.now)(), zone), None);
        // The end of an exported log is a moment of the past, too.
        let asked = time_travel::asked(&parts.uri).or_else(|| node.is_export.then(|| index.to_string()));
        if let Some(asked) = asked {
            let mut at = clock.moment(&asked);
            api.at = Some(at.clone());
            let path = format!("/v1/projects/{}", project.id);
            let mut then = api.send(Method::GET, &path, HeaderMap::new(), Body::empty()).await;
            if let Err(problem) = &then
                && matches!(problem.code, Code::NotYetCreated | Code::NotFound)
            {
                // Before the project there is nothing to see. Its id is the index of the event that created it.
                at = project.id.trim_start_matches('p').to_string();
                api.at = Some(at.clone());
                then = api.send(Method::GET, &path, HeaderMap::new(), Body::empty()).await;
            }
            let then = then?;
            let headers = then.headers().clone();
            let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
            index = header("forge-log-index").parse().unwrap_or(index);
            let time = text::time(header("forge-log-time")).unwrap_or(clock.now);
            clock = Clock::new(time, zone);
            project = api::json(then).await?;
            past = Some(PointInTime { at, time, is_export: node.is_export });
        }
        Ok(Session {
            api,
            key,
            project,
            projects: if projects.len() > 1 { projects } else { Vec::new() },
            version,
            clock,
            past,
            index,
            theme: theme(&parts.headers),
            path: parts.uri.path_and_query().map_or("/", |path| path.as_str()).into(),
        })
    }
}

/// Names of the cookies that belong to one cluster. Browsers do not tell clusters at different ports of a host apart.
pub struct Cookies {
    pub key: String,
    pub project: String,
}

impl Cookies {
    pub fn of(version: &Version) -> Cookies {
        let cluster: String = version.cluster.chars().take(CLUSTER_CHARS).collect();
        Cookies { key: format!("forge-key-{cluster}"), project: format!("forge-project-{cluster}") }
    }
}

/// The value of a cookie.
pub fn cookie<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let all = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = all.flat_map(|value| value.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(given, _)| *given == name).map(|(_, value)| value).filter(|value| !value.is_empty())
}

/// The chosen colours. Without a choice, those of the system.
pub fn theme(headers: &HeaderMap) -> Option<&'static str> {
    ["light", "dark"].into_iter().find(|theme| cookie(headers, "forge-theme") == Some(theme))
}
