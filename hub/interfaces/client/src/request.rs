//! Buffered requests and responses.

use crate::error::{Error, Result};
use bytes::Bytes;
use forge_api::compatibility::{self, VERSION_HEADER};
use forge_event::Version;
use reqwest::Method;
use reqwest::header::HeaderMap;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::Duration;

/// How long a request is retried by default.
const RETRY_FOR: Duration = Duration::from_secs(30);
/// How long the hub may delay its response to the deletion of a job, while it waits for the job's last results to be
/// signed by their agents or voided.
const SETTLE_WAIT: Duration = Duration::from_secs(25);

/// A request that can be sent to any node.
pub struct Request {
    pub method: Method,
    /// Path and query.
    pub path: String,
    pub body: Option<Value>,
    /// How long the hub may hold a long poll.
    pub wait: Duration,
    /// ETag of the version that a PUT replaces.
    pub if_match: Option<String>,
    /// An idempotency key for this request. By default, the key is derived from the number of writes that the client
    /// has made. Set this if the key must not depend on that number.
    pub idempotency_key: Option<String>,
    /// How long to retry on transient errors.
    pub retry_for: Duration,
}

impl Request {
    /// Creates a `GET` request.
    pub fn get(path: impl Into<String>) -> Request {
        Request {
            method: Method::GET,
            path: path.into(),
            body: None,
            wait: Duration::ZERO,
            if_match: None,
            idempotency_key: None,
            retry_for: RETRY_FOR,
        }
    }

    /// Creates a `POST` request with a JSON body.
    pub fn post(path: impl Into<String>, body: &impl Serialize) -> Request {
        Request { method: Method::POST, body: Some(json!(body)), ..Request::get(path) }
    }

    /// Creates a `PUT` request with a JSON body.
    pub fn put(path: impl Into<String>, body: &impl Serialize) -> Request {
        Request { method: Method::PUT, ..Request::post(path, body) }
    }

    /// Creates a `PATCH` request with a JSON body.
    pub fn patch(path: impl Into<String>, body: &impl Serialize) -> Request {
        Request { method: Method::PATCH, ..Request::post(path, body) }
    }

    /// Creates a `DELETE` request.
    pub fn delete(path: impl Into<String>) -> Request {
        let request = Request::get(path);
        let deletes_jobs = request.path.starts_with("/v1/jobs/") || request.path.starts_with("/v1/groups/");
        let wait = if deletes_jobs { SETTLE_WAIT } else { Duration::ZERO };
        Request { method: Method::DELETE, wait, ..request }
    }
}

/// A response with its whole body.
#[derive(Clone, Debug)]
pub struct Response {
    /// The HTTP status code.
    pub status: u16,
    pub headers: HeaderMap,
    pub bytes: Bytes,
}

impl Response {
    /// Reads a response to its end, whatever its status.
    ///
    /// # Errors
    /// If the connection breaks before the end of the body.
    pub async fn read(response: reqwest::Response) -> reqwest::Result<Response> {
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        Ok(Response { status, headers, bytes: response.bytes().await? })
    }

    /// Deserializes the body.
    ///
    /// # Errors
    /// `Error::InvalidResponse` if the body is not a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(&self.bytes).map_err(|error| self.invalid(&error))
    }

    /// Returns the error for a response body that cannot be parsed. If the client and the hub have different versions,
    /// the error names both.
    fn invalid(&self, error: &serde_json::Error) -> Error {
        Error::InvalidResponse(match self.hub_version().filter(|hub| *hub != Version::CURRENT) {
            Some(hub) => format!("{error}; {}", compatibility::advice(Version::CURRENT, hub)),
            None => error.to_string(),
        })
    }

    /// Returns the version of the node that has responded.
    pub fn hub_version(&self) -> Option<Version> {
        compatibility::parse_header(self.header(VERSION_HEADER)?)
    }

    /// Returns a header, if it is present and ASCII.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

/// Percent-encodes a query value.
pub fn encode(text: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'~' | b',' | b'*');
    text.bytes().map(|b| if plain(b) { char::from(b).to_string() } else { format!("%{b:02X}") }).collect()
}

/// Appends the parameters that are set to the query of `path`.
pub fn path(path: &str, parameters: &[(impl AsRef<str>, Option<String>)]) -> String {
    let mut url = path.to_owned();
    for (name, value) in parameters {
        let Some(value) = value else { continue };
        let separator = if url.contains('?') { '&' } else { '?' };
        url += &format!("{separator}{}={}", name.as_ref(), encode(value));
    }
    url
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_parameters_are_omitted() {
        assert_eq!(path("/v1/jobs", &[("state", None)]), "/v1/jobs");
        assert_eq!(path("/v1/jobs?order=desc", &[("limit", Some("1".into()))]), "/v1/jobs?order=desc&limit=1");
        assert_eq!(
            path("/v1/jobs", &[("state", Some("a b".into())), ("kind", Some("null".into()))]),
            "/v1/jobs?state=a%20b&kind=null"
        );
    }
}
