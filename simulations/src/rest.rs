//! REST requests of clients and agents. They go to a node's production router, without a socket.

use crate::network::{Endpoint, Network};
use crate::node::Cluster;
use crate::rng::SimRng;
use crate::setup::secret_of;
use crate::trace::{Kind, Trace};
use axum::body::{Body, to_bytes};
use axum::http::{Method, Request, Response, header, request};
use bytes::Bytes;
use forge_api::blob::IMPLICIT_HEADER;
use forge_api::{Code, Problem, key};
use forge_event::{Digest, KeyId};
use forge_projections::genesis::PROJECT;
use std::time::Duration;
use tower::ServiceExt;

/// Time after which a request is retried.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What authorises a request.
#[derive(Clone, Debug)]
pub enum Access {
    Key(KeyId),
    /// The query string of an agent's signed URL.
    Signed(String),
}

impl Access {
    /// Starts a request to `target`, which is a path with or without a query.
    pub fn request(&self, method: Method, target: &str) -> request::Builder {
        let request = Request::builder().method(method);
        let separator = if target.contains('?') { '&' } else { '?' };
        match self {
            Access::Signed(query) => request.uri(format!("{target}{separator}{query}")),
            Access::Key(id) => request
                .uri(format!("{target}{separator}project={PROJECT}"))
                .header(header::AUTHORIZATION, format!("Bearer {}", key::compose("sim", *id, &secret_of(*id)))),
        }
    }

    /// Returns the request that uploads a blob. A quarter of all contents are uploaded implicitly.
    pub fn upload(&self, contents: Bytes) -> Request<Bytes> {
        let digest = Digest::of(&contents);
        self.request(Method::PUT, &format!("/v1/blobs/{digest}"))
            .header(header::CONTENT_LENGTH, contents.len())
            .header(IMPLICIT_HEADER, u16::from(digest.0[0] < 64))
            .body(contents)
            .expect("the request is valid")
    }
}

/// Has a node handle a request. Returns `None` if the node is down, crashes or cuts its response short.
pub(crate) async fn call(
    cluster: &Cluster,
    node: u64,
    request: Request<Body>,
) -> Option<Result<Response<Bytes>, Problem>> {
    let (router, died) = cluster.router(node)?;
    let Ok(response) = died.run_until_cancelled(router.oneshot(request)).await?;
    let (parts, body) = response.into_parts();
    let body = died.run_until_cancelled(to_bytes(body, usize::MAX)).await?.ok()?;
    if parts.status.is_success() {
        return Some(Ok(Response::from_parts(parts, body)));
    }
    let problem = serde_json::from_slice(&body).ok().as_ref().and_then(Problem::from_value);
    Some(Err(problem.expect("every error is a problem")))
}

/// Sends one client's or agent's requests to random nodes, until one of them gives a definitive response.
pub(crate) struct Caller {
    pub from: Endpoint,
    pub cluster: Cluster,
    pub network: Network,
    pub trace: Trace,
    pub rng: SimRng,
}

impl Caller {
    /// Uploads a blob, and returns once it is replicated and recorded.
    pub async fn upload(&mut self, access: &Access, bytes: Vec<u8>) -> Result<(), Problem> {
        let outcome = self.send(access.upload(bytes.into())).await;
        match &outcome {
            Ok(_) => self.trace.count_workload("blob uploaded"),
            Err(problem) if problem.code == Code::QuotaExceeded => self.trace.count_workload("upload over quota"),
            Err(_) => {}
        }
        outcome.map(drop)
    }

    pub async fn download(&mut self, access: &Access, digest: Digest) -> Result<Vec<u8>, Problem> {
        let request = access.request(Method::GET, &format!("/v1/blobs/{digest}"));
        let response = self.send(request.body(Bytes::new()).expect("the request is valid")).await?;
        self.trace.count_workload("blob downloaded");
        Ok(response.into_body().into())
    }

    pub async fn send(&mut self, request: Request<Bytes>) -> Result<Response<Bytes>, Problem> {
        loop {
            let node = self.rng.between(1, self.cluster.node_count());
            self.trace.note(Kind::Command, self.from.number(), node, request.uri().path().as_bytes());
            let there = Endpoint::Node(node);
            let handling = call(&self.cluster, node, request.clone().map(Body::from));
            if self.network.send_once(self.from, there).await
                && let Ok(Some(response)) = tokio::time::timeout(RESPONSE_TIMEOUT, handling).await
                && !response.as_ref().is_err_and(|problem| problem.code.retryable())
                && self.network.send_once(there, self.from).await
            {
                return response;
            }
            self.trace.count_fault("REST request retried");
            tokio::time::sleep(self.rng.ms(10, 300)).await;
        }
    }
}
