//! Client methods that send and return the request and response types of `forge-api`.

use crate::body::Body;
use crate::client::Client;
use crate::error::Result;
use crate::request::{self, Request};
use forge_api::job::Job;
use forge_api::page::{LIMIT_MAX, Page};
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;

impl Client {
    /// Like [`Client::send`], but deserializes the response.
    ///
    /// # Errors
    /// If the hub rejects the request, no node responds in time, or the response is malformed.
    pub async fn json<T: DeserializeOwned>(&self, request: Request) -> Result<T> {
        self.send(request).await?.json()
    }

    /// Reads the resource at `path`.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> impl Future<Output = Result<T>> {
        self.json(Request::get(path))
    }

    /// Posts `body` to `path`. It is applied at most once.
    pub fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> impl Future<Output = Result<T>> {
        self.json(Request::post(path, body))
    }

    /// Fetches up to `count` items of the list at `path`, following page tokens, and returns them as one page.
    ///
    /// # Errors
    /// If the hub rejects the request, no node responds in time, or the response is malformed.
    pub async fn list<T: DeserializeOwned>(&self, path: &str, count: usize) -> Result<Page<Body<T>>> {
        let fetch = |remaining: usize, token: Option<String>| {
            let limit = remaining.clamp(1, LIMIT_MAX).to_string();
            let path = request::path(path, &[("limit", Some(limit)), ("page_token", token)]);
            self.json::<Page<Body<T>>>(Request::get(path))
        };
        let mut page = fetch(count, None).await?;
        while page.next_page_token.is_some() && page.data.len() < count {
            let next = fetch(count - page.data.len(), page.next_page_token).await?;
            page.data.extend(next.data);
            page.next_page_token = next.next_page_token;
        }
        page.data.truncate(count);
        Ok(page)
    }

    /// Submits a job and returns its ID.
    ///
    /// # Errors
    /// If the hub rejects the job, no node responds in time, or the response is malformed.
    pub async fn submit(&self, job: impl Serialize) -> Result<String> {
        Ok(self.post::<Body<Job>>("/v1/jobs", &job).await?.into_inner().id)
    }

    /// Returns a job as soon as it has finished, or as it is after `wait`.
    ///
    /// # Errors
    /// If the hub rejects the request, no node responds in time, or the response is malformed.
    pub async fn poll_job(&self, id: &str, wait: Duration) -> Result<Body<Job>> {
        // Make the first poll return at once, so that the client knows the hub to be reachable and waits through later
        // outages.
        let wait = if self.retry_policy() == crate::RetryPolicy::OnceAccepted { Duration::ZERO } else { wait };
        let path = if wait.is_zero() {
            format!("/v1/jobs/{id}")
        } else {
            format!("/v1/jobs/{id}?until=terminal&wait={}ms", wait.as_millis())
        };
        self.json(Request { wait, ..Request::get(path) }).await
    }

    /// Allows a provider's agents to run a project's commands.
    ///
    /// # Errors
    /// If the hub rejects the request, or no node responds in time.
    pub async fn allow_provider(&self, project: &str, provider: &str) -> Result<()> {
        let path = format!("/v1/projects/{project}/providers/{provider}");
        self.send(Request { method: Method::PUT, ..Request::get(path) }).await.map(drop)
    }

    /// Confirms that the API key's user owns an agent. The agent must already name that user as its owner.
    ///
    /// # Errors
    /// If the hub rejects the request, or no node responds in time.
    pub async fn claim_agent(&self, agent: forge_event::AgentId) -> Result<()> {
        self.send(Request { method: Method::PUT, ..Request::get(format!("/v1/users/self/agents/{agent}")) })
            .await
            .map(drop)
    }

    /// Returns the whole log in the archive format. Use [`Client::stream`] for one that may not fit in memory.
    ///
    /// # Errors
    /// If the hub rejects the request, or no node responds in time.
    pub async fn export_log(&self) -> Result<Vec<u8>> {
        Ok(self.send(Request::get("/v1/log/export?format=forge")).await?.bytes.into())
    }
}
