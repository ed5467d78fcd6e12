//! State that all request handlers share.

use super::body_drain::DRAINS_MAX;
use super::concurrency::ConcurrencyLimits;
use super::limits::RestLimits;
use super::query::Operations;
use super::rate_limits::RateLimits;
use crate::handle::Hub;
use axum::http::Method;
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use serde_json::Value;
use std::num::NonZeroU32;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// Concurrent short requests; further ones get 503.
const REQUESTS_MAX: usize = 1024;
/// Concurrent blob uploads and downloads.
const TRANSFERS_MAX: usize = 4096;
/// Requests that read a long part of the log at once; further ones wait.
const LONG_READS_MAX: usize = 2;
/// Concurrent NDJSON exports. Each holds a replayed state in memory until its client has read everything.
const EXPORTS_MAX: usize = 16;
/// Audit lines per second for requests without a valid API key: anyone can cause them.
const UNAUTHENTICATED_AUDIT_MAX: NonZeroU32 = NonZeroU32::new(20).expect("it is not 0");
/// HTTP methods with a metrics label of their own. Clients can invent others, which share one label.
const METHODS: [Method; 7] =
    [Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::PATCH, Method::DELETE, Method::OPTIONS];

/// Handle to the shared state; cheap to clone.
#[derive(Clone)]
pub struct RestState(Arc<Shared>);

pub struct Shared {
    pub hub: Hub,
    /// Cancelled when the node shuts down.
    pub shutdown: CancellationToken,
    pub requests: Arc<Semaphore>,
    pub transfers: Arc<Semaphore>,
    long_reads: Arc<Semaphore>,
    pub exports: Arc<Semaphore>,
    pub drains: Arc<Semaphore>,
    pub concurrency: ConcurrencyLimits,
    pub rate_limits: RateLimits,
    /// What the API description says.
    pub operations: Operations,
    /// Lines of the audit trail for requests without a valid key.
    pub unauthenticated_audit: DefaultDirectRateLimiter,
}

impl Deref for RestState {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl RestState {
    pub fn new(hub: Hub, limits: RestLimits, shutdown: CancellationToken, description: &Value) -> RestState {
        RestState(Arc::new(Shared {
            hub,
            shutdown,
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            transfers: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            long_reads: Arc::new(Semaphore::new(LONG_READS_MAX)),
            exports: Arc::new(Semaphore::new(EXPORTS_MAX)),
            drains: Arc::new(Semaphore::new(DRAINS_MAX)),
            concurrency: ConcurrencyLimits::new(),
            rate_limits: RateLimits::new(limits),
            operations: Operations::of(description),
            unauthenticated_audit: RateLimiter::direct(Quota::per_second(UNAUTHENTICATED_AUDIT_MAX)),
        }))
    }

    /// Waits until one more request may read a long part of the log.
    pub async fn permit_long_read(&self) -> OwnedSemaphorePermit {
        self.long_reads.clone().acquire_owned().await.expect("nobody closes it")
    }

    /// Counts an answered request. `took` is `None` if it waited on purpose.
    pub fn count_response(&self, route: &str, method: &Method, status: u16, took: Option<Duration>) {
        let method = if METHODS.contains(method) { method.as_str() } else { "_OTHER" };
        self.hub.metrics().answered(route, method, status, took);
    }
}
