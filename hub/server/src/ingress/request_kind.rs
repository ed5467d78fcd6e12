//! How long a request may take, and which of the node's pools of concurrent requests it belongs to.
//!
//! A route declares its kind with `x-request-kind` in its `utoipa::path`. One that declares none is short.

use serde::Deserialize;
use std::time::Duration;

const SHORT_TIMEOUT: Duration = Duration::from_secs(10);
const LONG_TIMEOUT: Duration = Duration::from_secs(75);
/// The deadline of a transfer, which is enough for the largest blob at 32 KiB per second. A stalled one ends much
/// sooner.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(25 * 86_400);

/// Determines a request's deadline and which concurrency limit applies to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RequestKind {
    #[default]
    Short,
    /// A health probe, which no limit applies to. If a flood of requests made the probes fail, a load balancer would
    /// send that flood to the next node.
    Probe,
    /// A request that waits or reads a lot before it responds, such as a long poll. The number of these is limited for
    /// each user and each project.
    Long,
    /// The transfer of a task's files or of a backup. Also an upgrade, which copies the state.
    Transfer,
    /// The transfer of a blob, which a signed URL may authorise.
    Blob,
}

impl RequestKind {
    /// Returns the request kind for a route that is not part of the API, such as a page of the dashboard. The dashboard
    /// lists those of its routes that may take long.
    pub fn of_page(route: &str) -> RequestKind {
        if forge_dashboard::TRANSFER_ROUTES.contains(&route) {
            RequestKind::Transfer
        } else if forge_dashboard::DELETION_ROUTES.contains(&route) {
            RequestKind::Long
        } else {
            RequestKind::Short
        }
    }

    /// Returns how long a handler may take to start its response.
    pub fn timeout(self) -> Duration {
        match self {
            RequestKind::Short | RequestKind::Probe => SHORT_TIMEOUT,
            RequestKind::Long => LONG_TIMEOUT,
            RequestKind::Transfer | RequestKind::Blob => TRANSFER_TIMEOUT,
        }
    }
}
