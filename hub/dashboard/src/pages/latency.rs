//! The latency section of the cluster page, from the metrics of the node that serves the page.

use crate::charts::{Scale, whisker};
use crate::components::table;
use crate::session::Session;
use axum::body::to_bytes;
use forge_api::Problem;
use forge_api::histogram::Histogram;
use forge_api::readable::latency;
use maud::{Html, html};

/// The operations in the latency table, each as the name of its histogram in `/metrics` and the label to display.
const STEPS: [(&str, &str); 4] = [
    ("http_server_request_duration_seconds", "API request"),
    ("forge_raft_commit_seconds", "Raft commit"),
    ("forge_log_fsync_seconds", "Log fsync"),
    ("forge_shard_run_seconds", "Shard turnaround"),
];
const QUANTILES: [f64; 3] = [0.5, 0.99, 0.999];
const METRICS_BYTES_MAX: usize = 1 << 20;
const COLUMNS: [(&str, &str); 5] = [
    ("Operation", ""),
    ("Range (log scale)", "wide hide-sm"),
    ("p50", "num"),
    ("p99", "num"),
    ("p99.9", "num hide-sm"),
];

/// Renders the latency percentiles, or nothing if there are no measurements yet.
pub async fn section(session: &Session) -> Result<Html, Problem> {
    let response = session.api.get_raw("/metrics").await?;
    let metrics = to_bytes(response.into_body(), METRICS_BYTES_MAX).await.unwrap_or_default();
    let operations = latencies(&String::from_utf8_lossy(&metrics));
    let values = || operations.iter().flat_map(|(_, percentiles)| *percentiles);
    let (Some(first), Some(last)) = (values().reduce(f64::min), values().reduce(f64::max)) else { return Ok(html! {}) };
    let scale = Scale { first, last, is_log: true };
    let rows = operations.iter().map(|(name, percentiles)| {
        html! {
            tr {
                th scope="row" { (name) }
                td class="wide hide-sm" { (whisker(&scale, percentiles)) }
                // The percentiles' columns follow those of the name and the whisker.
                @for (seconds, (_, class)) in percentiles.iter().zip(&COLUMNS[2..]) {
                    td class=(class) { (latency(*seconds)) }
                }
            }
        }
    });
    Ok(html! {
        section #latency {
            h2 { "Latency" }
            p class="muted" { "Measured on node " (session.version.node) " since it started." }
            (table(&COLUMNS, rows))
        }
    })
}

/// Returns the p50, p99 and p99.9 latencies in seconds from a node's `/metrics`, omitting histograms without samples.
fn latencies(metrics: &str) -> Vec<(&'static str, [f64; 3])> {
    STEPS.iter().filter_map(|(metric, name)| Some((*name, quantiles(metrics, metric)?))).collect()
}

fn quantiles(metrics: &str, metric: &str) -> Option<[f64; 3]> {
    let measured = Histogram::read(metrics, metric);
    let [p50, p99, p999] = QUANTILES.map(|quantile| measured.quantile(quantile));
    Some([p50?, p99?, p999?])
}
