//! Sends single requests through [`forge_client`], including malformed and incomplete ones, and checks the responses.

use crate::until::{until, until_true};
use bytes::Bytes;
use forge_client::Config;
use forge_local_cluster::RESPONSE_TIMEOUT;
use futures::{Stream, StreamExt};
use reqwest::header::{HeaderName, HeaderValue};
use reqwest::redirect::Policy;
use reqwest::{Certificate, Method};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;
use std::io::{Read, Write};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Socket timeout for raw requests; longer than any response should take.
const RAW_TIMEOUT: Duration = Duration::from_secs(80);
/// Chunk size for streamed request bodies.
const CHUNK_BYTES: usize = 64 * 1024;

/// A client for one node and one API key.
#[derive(Clone)]
pub struct Client {
    client: Arc<forge_client::Client>,
    ca_pem: String,
    pub url: String,
    pub key: String,
}

/// A response with any status.
#[derive(Clone, Debug)]
pub struct Response(forge_client::Response);

impl Deref for Response {
    type Target = forge_client::Response;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// Unless documented otherwise, these methods panic only if there is no response.
impl Client {
    /// Creates a client that trusts only the cluster's CA.
    pub fn new(url: &str, ca_pem: &str, key: &str) -> Client {
        let config = Config { nodes: vec![url.into()], ca_pem: Some(ca_pem.into()), ..Config::default() };
        let client = Arc::new(forge_client::Client::new(config).expect("a valid client configuration"));
        Client { client, ca_pem: ca_pem.to_owned(), url: url.to_owned(), key: key.to_owned() }
    }

    /// Returns a client for the same node with a different key.
    pub fn with_key(&self, key: &str) -> Client {
        Client { key: key.to_owned(), ..self.clone() }
    }

    pub async fn get(&self, path: &str) -> Response {
        self.send(Method::GET, path, &[], None).await
    }

    pub async fn post(&self, path: &str, body: Value) -> Response {
        self.send(Method::POST, path, &[], Some(body)).await
    }

    pub async fn patch(&self, path: &str, body: Value) -> Response {
        self.send(Method::PATCH, path, &[], Some(body)).await
    }

    pub async fn delete(&self, path: &str) -> Response {
        self.send(Method::DELETE, path, &[], None).await
    }

    /// Sends a POST with an `Idempotency-Key`.
    pub async fn post_once(&self, path: &str, idempotency: &str, body: Value) -> Response {
        self.send(Method::POST, path, &[("idempotency-key", idempotency)], Some(body)).await
    }

    /// Like [`Client::post_once`], but retries with the same key while the error is retryable.
    pub async fn post_with_retry(&self, path: &str, idempotency: &str, body: Value) -> Response {
        until(&format!("{path} returns a final response"), async || {
            let response = self.post_once(path, idempotency, body.clone()).await;
            let should_retry = matches!(response.status, 500 | 503 | 504) || response.header("retry-after").is_some();
            if should_retry { None } else { Some(response) }
        })
        .await
    }

    pub async fn send(&self, method: Method, path: &str, headers: &[(&str, &str)], body: Option<Value>) -> Response {
        let body = body.map(|b| b.to_string().into_bytes());
        self.try_send(method, path, headers, body).await.unwrap_or_else(|e| panic!("{path}: {e:?}"))
    }

    /// Like [`Client::send`], but takes a raw body and does not panic.
    ///
    /// # Errors
    /// If there is no response.
    pub async fn try_send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<Vec<u8>>,
    ) -> Result<Response, reqwest::Error> {
        forge_client::Response::read(self.request(method, path, headers, body).send().await?).await.map(Response)
    }

    /// Sends a request without an API key and does not follow redirects.
    pub async fn send_as_browser(
        &self,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> reqwest::Response {
        let ca = Certificate::from_pem(self.ca_pem.as_bytes()).expect("a certificate");
        let http = reqwest::Client::builder().tls_certs_only([ca]).redirect(Policy::none()).build();
        let request = http.expect("valid client configuration").request(method, url).body(body.to_owned());
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        request.send().await.expect("a response")
    }

    /// Returns the redirect target of an unauthenticated GET.
    pub async fn redirect_location(&self, url: &str, headers: &[(&'static str, &str)]) -> String {
        let response = self.send_as_browser(Method::GET, url, headers, "").await;
        assert_eq!(response.status(), 307);
        response.headers()["location"].to_str().expect("a URL is ASCII").to_owned()
    }

    /// Starts a blob upload, sends only `part`, and drops the connection once the node has received it.
    pub async fn put_partially(&self, path: &str, part: Vec<u8>) {
        let total = part.len().to_string();
        let first = futures::stream::once(async { Ok::<_, std::io::Error>(Bytes::from(part)) });
        let body = reqwest::Body::wrap_stream(first.chain(futures::stream::pending()));
        let request = self.request(Method::PUT, path, &[], None).body(body);
        let stalled = tokio::spawn(async move {
            let sent = request.send().await;
            assert!(!sent.is_ok_and(|response| response.status().is_success()), "the node accepted an incomplete blob");
        });
        until_true("the partial upload arrives", async || {
            let offset = self.send(Method::HEAD, path, &[], None).await;
            offset.header("upload-offset") == Some(&total)
        })
        .await;
        stalled.abort();
    }

    /// Uploads `first` and, once `resume` resolves, `second` as one body. The task returns the response's status.
    pub fn put_with_pause(
        &self,
        path: &str,
        first: Bytes,
        resume: oneshot::Receiver<()>,
        second: Bytes,
    ) -> tokio::task::JoinHandle<u16> {
        let rest = futures::stream::once(async { resume.await.map(|()| second) });
        let body = reqwest::Body::wrap_stream(futures::stream::iter([Ok(first)]).chain(rest));
        let request = self.request(Method::PUT, path, &[], None).body(body);
        tokio::spawn(async move { request.send().await.expect("a response").status().as_u16() })
    }

    /// Uploads `first` and `second` as one body. The returned receiver resolves once `first` has been sent.
    pub fn put_in_two_parts(
        &self,
        path: &str,
        first: Bytes,
        second: Bytes,
    ) -> (oneshot::Receiver<()>, tokio::task::JoinHandle<()>) {
        let (sender, receiver) = oneshot::channel();
        // Each chunk is pulled from the stream only after the previous one has been sent.
        let chunks = |bytes: Bytes| {
            let starts = (0..bytes.len()).step_by(CHUNK_BYTES);
            starts.map(move |at| bytes.slice(at..(at + CHUNK_BYTES).min(bytes.len())))
        };
        let between = futures::stream::once(async move {
            let _ = sender.send(());
            Bytes::new()
        });
        let chunks = futures::stream::iter(chunks(first)).chain(between).chain(futures::stream::iter(chunks(second)));
        let body = reqwest::Body::wrap_stream(chunks.map(Ok::<_, std::io::Error>));
        let request = self.request(Method::PUT, path, &[], None).body(body);
        // The outcome is ignored, because the caller provokes a dropped connection or an early response.
        (receiver, tokio::spawn(async move { drop(request.send().await) }))
    }

    /// Streams the body of a GET, or returns `None` if the request fails.
    pub async fn body_chunks(
        &self,
        path: &str,
        headers: &[(&str, &str)],
    ) -> Option<impl Stream<Item = reqwest::Result<Bytes>> + use<>> {
        let response = self.request(Method::GET, path, headers, None).send().await.ok()?;
        if response.status().is_success() { Some(Box::pin(response.bytes_stream())) } else { None }
    }

    /// Writes a raw HTTP/1.1 request and returns the response status. Blocks the thread.
    ///
    /// # Errors
    /// If the connection fails or there is no response.
    pub fn send_raw(&self, head: &[u8], body: &[u8]) -> std::io::Result<u16> {
        let host = self.url.trim_start_matches("https://");
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name).trim_matches(['[', ']']).to_owned();
        let name = rustls::pki_types::ServerName::try_from(name).map_err(std::io::Error::other)?;
        let mut roots = rustls::RootCertStore::empty();
        let root = CertificateDer::from_pem_slice(self.ca_pem.as_bytes()).expect("a certificate");
        roots.add(root).expect("valid CA certificate");
        let tls = rustls::ClientConfig::builder_with_provider(forge_network::crypto_provider().clone())
            .with_safe_default_protocol_versions()
            .expect("the provider supports TLS")
            .with_root_certificates(roots)
            .with_no_client_auth();
        let session = rustls::ClientConnection::new(Arc::new(tls), name).map_err(std::io::Error::other)?;
        let socket = std::net::TcpStream::connect(host)?;
        socket.set_read_timeout(Some(RAW_TIMEOUT))?;
        socket.set_write_timeout(Some(RAW_TIMEOUT))?;
        let mut stream = rustls::StreamOwned::new(session, socket);
        stream.write_all(head)?;
        stream.write_all(body)?;
        let mut line = [0; 12];
        stream.read_exact(&mut line)?;
        let status = line.strip_prefix(b"HTTP/1.1 ").and_then(|code| std::str::from_utf8(code).ok()?.parse().ok());
        status.ok_or_else(|| std::io::Error::other(format!("invalid status line: {}", String::from_utf8_lossy(&line))))
    }

    /// Builds a request with the client's key.
    pub(crate) fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<Vec<u8>>,
    ) -> reqwest::RequestBuilder {
        let mut request = self.client.raw_request(&self.url, method, path).timeout(RESPONSE_TIMEOUT);
        if !self.key.is_empty() {
            request = request.bearer_auth(&self.key);
        }
        for (name, value) in headers {
            let name = HeaderName::from_bytes(name.as_bytes()).expect("valid header name");
            request = request.header(name, HeaderValue::from_str(value).expect("valid header value"));
        }
        match body {
            // Blob uploads get no JSON content type, because the hub would store it as the blob's media type.
            Some(body) if path.contains("/v1/blobs/blake3:") || path.ends_with("/v1/blobs") => request.body(body),
            Some(body) => request.header("content-type", "application/json").body(body),
            None => request,
        }
    }
}

impl Response {
    /// Asserts the status code.
    ///
    /// # Panics
    /// If the status differs. The message contains the body.
    #[track_caller]
    pub fn is(self, status: u16) -> Response {
        assert_eq!(self.status, status, "{}", String::from_utf8_lossy(&self.bytes));
        self
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.bytes).expect("the response is JSON")
    }

    /// Returns the `Forge-Log-Index` header.
    #[track_caller]
    pub fn index(&self) -> u64 {
        let index = self.header("forge-log-index").expect("every response has Forge-Log-Index");
        index.parse().expect("an index is a number")
    }

    /// Returns a string field of the JSON body.
    #[track_caller]
    pub fn text(&self, field: &str) -> String {
        self.json()[field].as_str().unwrap_or_else(|| panic!("no string field `{field}` in {}", self.json())).to_owned()
    }

    /// Validates the fields common to all problem responses and returns the problem code.
    #[track_caller]
    pub fn problem(&self) -> String {
        assert_eq!(self.header("content-type"), Some("application/problem+json"));
        let body = self.json();
        let code = body["code"].as_str().expect("a problem has a code").to_owned();
        assert_eq!(body["status"], self.status, "{body}");
        assert_eq!(body["type"], format!("/docs/errors/{code}"), "{body}");
        assert!(["title", "detail", "instance", "request_id"].iter().all(|f| body[f].is_string()), "{body}");
        assert_eq!(body["request_id"].as_str(), self.header("forge-request-id"), "{body}");
        assert!(body["retryable"].is_boolean() && body["log_index"].is_u64(), "{body}");
        let unknown = matches!(self.status, 500 | 504) || code == "idempotency_in_flight";
        assert_eq!(body["outcome"], if unknown { "unknown" } else { "not_applied" }, "{body}");
        assert_eq!(body["retryable"] == true, self.header("retry-after").is_some(), "{body}");
        code
    }
}
