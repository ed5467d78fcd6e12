//! The latencies that both the dashboard and `forge top` show.

use crate::histogram::Histogram;

/// Histograms in `/metrics`, with their labels.
const STEPS: [(&str, &str); 4] = [
    ("http_server_request_duration_seconds", "API request"),
    ("forge_raft_commit_seconds", "Raft commit"),
    ("forge_log_fsync_seconds", "Log fsync"),
    ("forge_shard_run_seconds", "Shard turnaround"),
];
const QUANTILES: [f64; 3] = [0.5, 0.99, 0.999];

/// Returns the p50, p99 and p99.9 latencies in seconds from a node's `/metrics`, omitting histograms without samples.
pub fn latencies(metrics: &str) -> Vec<(&'static str, [f64; 3])> {
    STEPS.iter().filter_map(|(metric, name)| Some((*name, quantiles(metrics, metric)?))).collect()
}

fn quantiles(metrics: &str, metric: &str) -> Option<[f64; 3]> {
    let measured = Histogram::read(metrics, metric);
    let [p50, p99, p999] = QUANTILES.map(|quantile| measured.quantile(quantile));
    Some([p50?, p99?, p999?])
}
