//! How long things take on the node that serves the page.

use crate::charts::{Scale, whisker};
use crate::components::table_head;
use crate::session::Session;
use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, Method};
use forge_api::Problem;
use forge_api::overview::latencies;
use forge_api::readable::latency;
use maud::{Markup, html};

/// Units: bytes.
const BYTES_MAX: usize = 1 << 20;

/// A table of the median and the slowest cases; `None` before anything was measured.
pub async fn show(session: &Session) -> Result<Option<Markup>, Problem> {
    let response = session.api.send(Method::GET, "/metrics", HeaderMap::new(), Body::empty()).await?;
    let text = to_bytes(response.into_body(), BYTES_MAX).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let steps = latencies(&text);
    let all = || steps.iter().flat_map(|(_, times)| times);
    let (Some(first), Some(last)) = (all().copied().reduce(f64::min), all().copied().reduce(f64::max)) else {
        return Ok(None);
    };
    let slowest = steps.iter().max_by(|a, b| a.1[0].total_cmp(&b.1[0])).map_or("", |(name, _)| *name);
    let scale = Scale { first, last, is_log: true };
    let columns =
        [("Step", ""), ("Log scale", "wide hide-sm"), ("Median", "num"), ("99 %", "num"), ("99.9 %", "num hide-sm")];
    Ok(Some(html! {
        h2 { "“" (slowest) "” takes longest" }
        p class="muted" { "Measured by " (session.version.node) " since it started." }
        div class="scroll" {
            table {
                (table_head(&columns))
                tbody {
                    @for (name, times) in &steps {
                        tr {
                            th scope="row" { (name) }
                            td class="wide hide-sm" { (whisker(&scale, times)) }
                            td class="num" { (latency(times[0])) }
                            td class="num" { (latency(times[1])) }
                            td class="num hide-sm" { (latency(times[2])) }
                        }
                    }
                }
            }
        }
    }))
}
