//! What the agent logs about its shards and its connection. A busy or cut-off agent writes only a few lines a minute.

use crate::session::End;
use forge_event::{AgentId, LeaseId};
use forge_protocol::{AttemptOutcome, CloseCode};
use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;
use tokio::time::Instant;

/// How often shards are summarised, and a lasting problem is logged again.
pub(crate) const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of failed shards that are logged individually per [`LOG_INTERVAL`].
const FAILURES_LOGGED_MAX: u32 = 5;

/// Counts of an agent's shards: how many have ended in each way since the agent started, and how many are running.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ShardCounts {
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
    pub running: u64,
    /// Whether any of the running shards is a task.
    pub has_tasks: bool,
}

impl ShardCounts {
    /// Logs what has happened since `earlier`, unless the agent has been idle.
    pub fn log_since(&self, earlier: &ShardCounts) {
        if self != earlier || self.running > 0 {
            tracing::info!(
                completed = self.completed - earlier.completed,
                failed = self.failed - earlier.failed,
                cancelled = self.cancelled - earlier.cancelled,
                running = self.running,
                "shards in the last minute"
            );
        }
    }
}

/// Allows a number of log lines per [`LOG_INTERVAL`].
#[derive(Default)]
struct Throttle {
    since: Option<Instant>,
    count: u32,
}

impl Throttle {
    /// Counts a line, and returns whether it is among the first `count_max` of the current interval.
    fn allows(&mut self, count_max: u32, now: Instant) -> bool {
        if self.since.is_none_or(|since| now >= since + LOG_INTERVAL) {
            *self = Throttle { since: Some(now), count: 0 };
        }
        self.count = self.count.saturating_add(1);
        self.count <= count_max
    }
}

/// Logs the first few failed shards of each minute. The summary counts the rest.
#[derive(Default)]
pub(crate) struct FailureLog(Throttle);

impl FailureLog {
    /// Logs a shard's outcome. Only the first few failures of each minute are warnings.
    pub fn record(&mut self, lease: LeaseId, outcome: &AttemptOutcome) {
        match outcome {
            AttemptOutcome::Failed { code, detail, .. } if self.0.allows(FAILURES_LOGGED_MAX, Instant::now()) => {
                tracing::warn!(%lease, %code, detail, "shard failed");
            }
            AttemptOutcome::Failed { code, detail, .. } => tracing::debug!(%lease, %code, detail, "shard failed"),
            AttemptOutcome::Result { .. } => {}
        }
    }
}

/// Logs why hubs cannot be reached: at once for each address, and then once a minute.
#[derive(Default)]
pub(crate) struct OutageLog(BTreeMap<String, Throttle>);

impl OutageLog {
    /// Logs that `action` has failed and will be retried. It is a warning at most once a minute for each address.
    pub fn cannot(&mut self, action: &str, address: &str, why: &str) {
        if self.0.entry(address.into()).or_default().allows(1, Instant::now()) {
            tracing::warn!("cannot {action}, will keep trying: {why}");
        } else {
            tracing::debug!("cannot {action}, will keep trying: {why}");
        }
    }

    /// Logs the end of a session, or of an attempt to start one, after which the agent tries again.
    pub fn session_ended(&mut self, agent: AgentId, address: &str, end: &End) {
        match end {
            End::Closed { code: CloseCode::GoingAway, .. } => {
                tracing::info!(%agent, hub = %address, "the hub node is shutting down; reconnecting");
            }
            _ if end.was_up() => tracing::warn!(%agent, hub = %address, "disconnected, reconnecting: {end}"),
            End::Unreached(why) if why.contains(address) => self.cannot("connect", address, why),
            // This has its own throttle, because it often follows an outage during which the hub was upgraded.
            End::Incompatible(why) => self.cannot("connect", &format!("release of {address}"), why),
            _ => self.cannot("connect", address, &format!("{address}: {end}")),
        }
        if end.was_up() {
            self.0.clear();
        }
    }
}

/// Formats an error with all its causes.
pub(crate) fn with_causes(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttle_allows_a_few_lines_per_interval() {
        let mut throttle = Throttle::default();
        let start = Instant::now();
        let allowed = [0, 1, 2, 59, 60, 61, 62].map(|second| throttle.allows(2, start + Duration::from_secs(second)));
        assert_eq!(allowed, [true, true, false, false, true, true, false]);
    }
}
