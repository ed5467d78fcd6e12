//! Figures shared by the dashboard's overview and `forge top`: why shards are waiting, and latencies.

use crate::histogram::Histogram;
use crate::job::{ALL_BUSY, Job};
use serde::Serialize;

/// The value of the `state` query parameter that selects waiting jobs.
pub const WAITING: &str = "planning,queued,paused";

/// Histograms in `/metrics`, with their labels.
const STEPS: [(&str, &str); 4] = [
    ("http_server_request_duration_seconds", "API request"),
    ("forge_raft_commit_seconds", "Raft commit"),
    ("forge_log_fsync_seconds", "Log fsync"),
    ("forge_shard_run_seconds", "Shard turnaround"),
];
const QUANTILES: [f64; 3] = [0.5, 0.99, 0.999];

/// Shards that are waiting for the same reason.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Waiting {
    pub reason: String,
    pub shards: u64,
    pub jobs: u64,
}

/// Groups the queued shards of `jobs` by reason, largest group first.
pub fn waiting<'j>(jobs: impl IntoIterator<Item = &'j Job>) -> Vec<Waiting> {
    let mut reasons: Vec<Waiting> = Vec::new();
    for job in jobs.into_iter().filter(|job| job.progress.queued > 0 || job.waiting_reason.is_some()) {
        let reason = job.waiting_reason.as_ref().map_or(ALL_BUSY, |reason| &reason.text);
        let at = reasons.iter().position(|known| known.reason == reason).unwrap_or_else(|| {
            reasons.push(Waiting { reason: reason.into(), shards: 0, jobs: 0 });
            reasons.len() - 1
        });
        reasons[at].shards += job.progress.queued;
        reasons[at].jobs += 1;
    }
    reasons.sort_by_key(|reason| u64::MAX - reason.shards);
    reasons
}

/// Returns the p50, p99 and p99.9 latencies in seconds from a node's `/metrics`, omitting histograms without samples.
pub fn latencies(metrics: &str) -> Vec<(&'static str, [f64; 3])> {
    STEPS.iter().filter_map(|(metric, name)| Some((*name, quantiles(metrics, metric)?))).collect()
}

fn quantiles(metrics: &str, metric: &str) -> Option<[f64; 3]> {
    let measured = Histogram::read(metrics, metric);
    let [p50, p99, p999] = QUANTILES.map(|quantile| measured.quantile(quantile));
    Some([p50?, p99?, p999?])
}
