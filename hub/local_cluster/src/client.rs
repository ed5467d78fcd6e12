//! A minimal REST client that fails over between nodes.

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use forge_api::job::{Job, JobState};
use reqwest::header::HeaderMap;
use reqwest::{Certificate, Method, RequestBuilder};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// How long a request is retried.
const RETRY_FOR: Duration = Duration::from_secs(30);
/// Timeout for one attempt. Exporting a large log can take minutes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(300);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const BACKOFF: Duration = Duration::from_millis(50);
/// Duration of one long poll for a job.
const POLL: Duration = Duration::from_secs(20);

/// A client with a single API key. It trusts only the cluster's own CA.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    urls: Vec<String>,
    key: String,
    /// Index in `urls` of the last node that responded.
    current: Arc<AtomicUsize>,
}

/// A buffered response, successful or not.
#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub bytes: Bytes,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }
}

impl Client {
    /// Creates a client for the nodes at `urls`, which must not be empty. Pass an empty `ca_pem` for plain HTTP.
    ///
    /// # Errors
    /// Fails if `ca_pem` is malformed.
    pub fn new(urls: Vec<String>, ca_pem: &str, key: &str) -> Result<Client> {
        let ca = Certificate::from_pem_bundle(ca_pem.as_bytes()).context("reading the CA")?;
        let builder = reqwest::Client::builder().connect_timeout(CONNECT_TIMEOUT).timeout(ATTEMPT_TIMEOUT);
        let http = builder.tls_certs_only(ca).build().context("setting up TLS")?;
        Ok(Client { http, urls, key: key.to_owned(), current: Arc::default() })
    }

    /// Returns a client for the same nodes with a different API key. An empty key sends no credentials.
    pub fn with_key(&self, key: &str) -> Client {
        Client { key: key.to_owned(), ..self.clone() }
    }

    /// Builds a request to the current node.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let url = &self.urls[self.current.load(Ordering::Relaxed) % self.urls.len()];
        let request = self.http.request(method, format!("{url}{path}"));
        if self.key.is_empty() { request } else { request.bearer_auth(&self.key) }
    }

    /// Sends a request once and returns the response, whatever its status.
    ///
    /// # Errors
    /// Fails on a connection error or timeout.
    pub async fn send(request: RequestBuilder) -> reqwest::Result<Response> {
        let response = request.send().await?;
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        Ok(Response { status, headers, bytes: response.bytes().await? })
    }

    /// Sends `request`, failing over between nodes until it succeeds.
    ///
    /// # Errors
    /// Fails on a non-retryable error response, or once the retry budget is exhausted.
    pub async fn retry(&self, request: impl Fn() -> RequestBuilder) -> Result<Response> {
        let started = Instant::now();
        loop {
            let error = match Client::send(request()).await {
                Ok(response) if (200..300).contains(&response.status) => return Ok(response),
                Ok(response) => {
                    let problem = anyhow!("{} {}", response.status, String::from_utf8_lossy(&response.bytes));
                    if !matches!(response.status, 429 | 502 | 503 | 504) {
                        return Err(problem);
                    }
                    problem
                }
                Err(error) => error.into(),
            };
            if started.elapsed() >= RETRY_FOR {
                return Err(error.context("retries exhausted"));
            }
            self.current.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(BACKOFF).await;
        }
    }

    /// Sends a GET request and returns the body as untyped JSON.
    ///
    /// # Errors
    /// See [`Client::retry`].
    pub async fn get(&self, path: &str) -> Result<Value> {
        self.get_as(path).await
    }

    /// Sends a GET request and deserializes the body.
    ///
    /// # Errors
    /// See [`Client::retry`]. Also fails if the body is not a `T`.
    pub async fn get_as<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let response = self.retry(|| self.request(Method::GET, path)).await;
        serde_json::from_slice(&response.with_context(|| format!("GET {path}"))?.bytes).context("invalid response")
    }

    /// Sends a POST request and returns the body as untyped JSON.
    ///
    /// # Errors
    /// See [`Client::retry`].
    pub async fn post(&self, path: &str, body: Value) -> Result<Value> {
        self.post_as(path, &body).await
    }

    /// Sends a POST request and deserializes the body. Retries share an idempotency key, so it is applied once.
    ///
    /// # Errors
    /// See [`Client::retry`]. Also fails if the body is not a `T`.
    pub async fn post_as<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        let key = format!("{:032x}", rand::random::<u128>());
        let response = self.retry(|| self.request(Method::POST, path).header("idempotency-key", &key).json(body)).await;
        serde_json::from_slice(&response.with_context(|| format!("POST {path}"))?.bytes).context("invalid response")
    }

    /// Allows a provider's agents to run a project's commands.
    ///
    /// # Errors
    /// See [`Client::retry`].
    pub async fn allow_provider(&self, project: &str, provider: &str) -> Result<()> {
        let path = format!("/v1/projects/{project}/providers/{provider}");
        self.retry(|| self.request(Method::PUT, &path)).await.with_context(|| format!("PUT {path}")).map(drop)
    }

    /// Uploads a blob.
    ///
    /// # Errors
    /// See [`Client::retry`].
    pub async fn put_blob(&self, digest: &str, bytes: Vec<u8>) -> Result<()> {
        let (path, bytes) = (format!("/v1/blobs/{digest}"), Bytes::from(bytes));
        let response = self.retry(|| self.request(Method::PUT, &path).body(bytes.clone())).await;
        response.with_context(|| format!("PUT {path}")).map(drop)
    }

    /// Submits a job and returns its ID.
    ///
    /// # Errors
    /// See [`Client::retry`].
    pub async fn submit(&self, job: impl Serialize) -> Result<String> {
        Ok(self.post_as::<Job>("/v1/jobs", &job).await?.id)
    }

    /// Waits for a job to succeed.
    ///
    /// # Errors
    /// Fails if the job fails, is cancelled, or does not finish within `limit`.
    pub async fn wait_for_success(&self, job: &str, limit: Duration) -> Result<()> {
        let started = Instant::now();
        loop {
            let path = format!("/v1/jobs/{job}?until=terminal&wait={}ms", POLL.as_millis());
            let Job { state, error, .. } = self.get_as(&path).await?;
            match state {
                JobState::Succeeded => return Ok(()),
                JobState::Failed | JobState::Cancelled => bail!("{job} {state}: {error:?}"),
                _ if started.elapsed() > limit => bail!("{job} is still {state} after {limit:?}"),
                _ => {}
            }
        }
    }

    /// Exports the whole log in the archive format.
    ///
    /// # Errors
    /// See [`Client::retry`].
    pub async fn export_log(&self) -> Result<Vec<u8>> {
        let response = self.retry(|| self.request(Method::GET, "/v1/log/export?format=forge")).await;
        Ok(response.context("exporting the log")?.bytes.into())
    }
}
