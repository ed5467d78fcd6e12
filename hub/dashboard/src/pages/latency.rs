//! The latency section of the cluster page, from the metrics of the node that serves the page.

use crate::charts::{Scale, whisker};
use crate::components::table;
use crate::session::Session;
use axum::body::to_bytes;
use forge_api::Problem;
use forge_api::overview::latencies;
use forge_api::readable::latency;
use maud::{Markup, html};

const METRICS_BYTES_MAX: usize = 1 << 20;
const COLUMNS: [(&str, &str); 5] = [
    ("Operation", ""),
    ("Range (log scale)", "wide hide-sm"),
    ("p50", "num"),
    ("p99", "num"),
    ("p99.9", "num hide-sm"),
];

/// Renders the latency percentiles, or nothing if there are no measurements yet.
pub async fn section(session: &Session) -> Result<Markup, Problem> {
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
