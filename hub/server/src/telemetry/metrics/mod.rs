//! Prometheus metrics in the OpenMetrics text format. See `docs/reference/metrics.md` for the full list.
//!
//! Metrics derived from the log are identical on every node. All others are local to the node.

mod cluster;
mod events;
mod node;
mod readings;
#[cfg(test)]
mod reference;

use crate::handle::Hub;
use bytes::Bytes;
use cluster::ClusterReadings;
use events::EventCounters;
pub use node::Connectivity;
use node::NodeState;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use readings::Readings;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Counts the lines of output that this process has dropped. Static, because all nodes in a process share its stderr.
pub static LOG_LINES_DROPPED: LazyLock<Counter> = LazyLock::new(Counter::default);

const PUBLIC_TEXT_AGE_MAX: Duration = Duration::from_secs(1);
/// Bucket boundaries per decade for unlabelled histograms.
const FINE: [&str; 6] = ["1", "1.5", "2", "3", "5", "7"];
/// Bucket boundaries per decade for labelled histograms.
const COARSE: [&str; 2] = ["1", "3"];

/// Returns bucket upper bounds from 10^`from` to 10^`to` seconds.
fn buckets(steps: &[&str], from: i32, to: i32) -> Vec<f64> {
    let bounds = (from..to).flat_map(|power| steps.iter().map(move |step| format!("{step}e{power}")));
    bounds.chain([format!("1e{to}")]).map(|bound| bound.parse().expect("bucket bounds are valid floats")).collect()
}

/// A histogram of durations, in seconds.
#[derive(Clone, Debug)]
pub struct Durations(Histogram);

impl Durations {
    fn new(buckets: Vec<f64>) -> Durations {
        Durations(Histogram::new(buckets))
    }

    /// Adds a duration to the histogram.
    pub fn record(&self, took: Duration) {
        self.0.observe(took.as_secs_f64());
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct RouteLabels {
    http_route: String,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct ResponseLabels {
    http_request_method: String,
    http_response_status_code: u16,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct ProblemLabels {
    code: &'static str,
}

/// A node's metrics, shared by all of its subsystems.
#[derive(Debug)]
pub struct Metrics {
    pub commands: Counter,
    pub commands_rejected: Counter,
    pub batches: Counter,
    pub events: Counter,
    pub fsyncs: Counter,
    pub auth_failed: Counter,
    pub sessions: Gauge,
    /// All agent connections, including those still opening or closing.
    pub connections: Gauge,
    pub results: Counter,
    pub results_rejected: Counter,
    pub blobs_verified: Counter,
    pub blobs_damaged: Counter,
    pub kv_segments: Gauge,
    pub sse_clients: Gauge,
    /// When the REST certificate expires, in seconds since the Unix epoch.
    pub certificate_expiry: Gauge,
    /// When this node last finished sending a backup, in seconds since the Unix epoch.
    pub backup_sent: Gauge,
    pub commit: Durations,
    pub fsync: Durations,
    pub shard: Durations,
    /// The durations of HTTP requests, labelled by route only. Method and status would multiply the cardinality, and
    /// anyone can trigger most combinations.
    http: Family<RouteLabels, Histogram, fn() -> Histogram>,
    responses: Family<ResponseLabels, Counter>,
    problems: Family<ProblemLabels, Counter>,
    /// Cluster events applied since this node started.
    pub(crate) events_applied: EventCounters,
    cluster: ClusterReadings,
    /// The cached response for unauthenticated scrapes, and when it was rendered.
    public_text: Mutex<Option<(Instant, Bytes)>>,
    /// The directory whose disk usage is reported.
    data_dir: Option<PathBuf>,
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics {
            commands: Counter::default(),
            commands_rejected: Counter::default(),
            batches: Counter::default(),
            events: Counter::default(),
            fsyncs: Counter::default(),
            auth_failed: Counter::default(),
            sessions: Gauge::default(),
            connections: Gauge::default(),
            results: Counter::default(),
            results_rejected: Counter::default(),
            blobs_verified: Counter::default(),
            blobs_damaged: Counter::default(),
            kv_segments: Gauge::default(),
            sse_clients: Gauge::default(),
            certificate_expiry: Gauge::default(),
            backup_sent: Gauge::default(),
            commit: Durations::new(buckets(&FINE, -4, 1)),
            fsync: Durations::new(buckets(&FINE, -4, 1)),
            shard: Durations::new(buckets(&FINE, -4, 4)),
            http: Family::new_with_constructor(|| Histogram::new(buckets(&COARSE, -4, 2))),
            responses: Family::default(),
            problems: Family::default(),
            events_applied: EventCounters::default(),
            cluster: ClusterReadings::default(),
            public_text: Mutex::default(),
            data_dir: None,
        }
    }
}

impl Metrics {
    /// Creates metrics that also report the usage of the disk holding `data_dir`.
    pub fn with_disk(data_dir: PathBuf) -> Metrics {
        Metrics { data_dir: Some(data_dir), ..Metrics::default() }
    }

    /// Counts an HTTP response. `took` is `None` for requests that wait by design, such as long polls.
    pub fn record_response(&self, route: &str, method: &str, status: u16, took: Option<Duration>) {
        if let Some(took) = took {
            self.http.get_or_create(&RouteLabels { http_route: route.into() }).observe(took.as_secs_f64());
        }
        let labels = ResponseLabels { http_request_method: method.into(), http_response_status_code: status };
        self.responses.get_or_create(&labels).inc();
    }

    /// Counts an error response.
    pub fn record_error(&self, code: &'static str) {
        self.problems.get_or_create(&ProblemLabels { code }).inc();
    }

    fn register(&self, registry: &mut Registry) {
        let http = "Time from receiving a request to sending the response headers, excluding event streams, blob \
            transfers, exports and long polls";
        registry.register("http_server_request_duration_seconds", http, self.http.clone());
        registry.register("http_server_requests", "Number of HTTP requests served", self.responses.clone());
        let own = registry.sub_registry_with_prefix("forge");
        let counters = [
            ("commands", "Number of commands committed by this node as leader", &self.commands),
            (
                "commands_rejected",
                "Number of commands that this node rejected as leader or whose outcome is unknown",
                &self.commands_rejected,
            ),
            ("batches", "Number of event batches applied by this node", &self.batches),
            ("events", "Number of events applied by this node", &self.events),
            ("log_fsyncs", "Number of fsyncs of the Raft log", &self.fsyncs),
            ("log_lines_dropped", "Number of log lines dropped because stderr was not read", &*LOG_LINES_DROPPED),
            ("auth_failures", "Number of requests without a valid API key", &self.auth_failed),
            ("blobs_verified", "Number of blobs scrubbed and found intact", &self.blobs_verified),
            ("blobs_damaged", "Number of blobs found corrupt and quarantined", &self.blobs_damaged),
        ];
        for (name, help, counter) in counters {
            own.register(name, help, counter.clone());
        }
        own.register("rest_errors", "Number of error responses, by problem code", self.problems.clone());
        let gauges = [
            ("kv_segments", "Number of archive segments in this node's search index", &self.kv_segments),
            ("sse_clients", "Number of open event streams", &self.sse_clients),
            (
                "certificate_expiry_timestamp_seconds",
                "Time at which the REST certificate or its CA expires, or 0 without TLS",
                &self.certificate_expiry,
            ),
            (
                "backup_sent_timestamp_seconds",
                "Time at which this node last sent a backup, or 0 if it has sent none since it started",
                &self.backup_sent,
            ),
        ];
        for (name, help, gauge) in gauges {
            own.register(name, help, gauge.clone());
        }
        let commit = "Time from appending a batch until a quorum has it on disk. Leader only";
        own.register("raft_commit_seconds", commit, self.commit.0.clone());
        own.register("log_fsync_seconds", "Duration of fsyncs of the Raft log", self.fsync.0.clone());
    }

    /// Registers the metrics that require an API key: those about agents, projects and providers.
    fn register_work(&self, registry: &mut Registry) {
        let own = registry.sub_registry_with_prefix("forge");
        own.register("agent_sessions", "Number of agents connected to this node", self.sessions.clone());
        let connections = "Number of agent connections, including those still opening or closing";
        own.register("agent_connections", connections, self.connections.clone());
        own.register("results", "Number of results delivered to this node", self.results.clone());
        own.register(
            "results_rejected",
            "Number of delivered results that were rejected",
            self.results_rejected.clone(),
        );
        let shard = "Time from assigning a shard to acknowledging its result, for agents connected to this node";
        own.register("shard_run_seconds", shard, self.shard.0.clone());
        self.events_applied.register(own);
    }

    /// Renders the metrics as text. Pass `cluster` only for callers that may see cluster-wide metrics.
    fn text(&self, node: Readings, cluster: Option<Readings>) -> String {
        let mut registry = Registry::default();
        self.register(&mut registry);
        registry.register_collector(Box::new(node));
        if let Some(cluster) = cluster {
            self.register_work(&mut registry);
            registry.register_collector(Box::new(cluster));
        }
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = encode(&mut text, &registry);
        text
    }

    /// Renders all metrics.
    pub async fn render(&self, hub: &Hub, connectivity: Connectivity) -> Bytes {
        let cluster = self.cluster.read(hub).await;
        self.text(NodeState::of(hub, connectivity, self.data_dir.as_deref()).readings(), Some(cluster)).into()
    }

    /// Renders the metrics that need no API key. The result is cached for a second, so a flood of requests is cheap.
    pub async fn render_public(&self, hub: &Hub, connectivity: impl FnOnce() -> Connectivity) -> Bytes {
        let mut last = self.public_text.lock().await;
        match &*last {
            Some((rendered_at, text)) if rendered_at.elapsed() < PUBLIC_TEXT_AGE_MAX => text.clone(),
            _ => {
                let node = NodeState::of(hub, connectivity(), self.data_dir.as_deref());
                let text = Bytes::from(self.text(node.readings(), None));
                *last = Some((Instant::now(), text.clone()));
                text
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unauthenticated_requests_cannot_inflate_cardinality() {
        let metrics = Metrics::default();
        for route in 0..150 {
            for method in ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "_OTHER"] {
                for status in [200, 400, 401, 404, 405, 408, 413, 414, 429, 503] {
                    let route = format!("/v1/some/long/route/{{id}}/{route}");
                    metrics.record_response(&route, method, status, Some(Duration::from_millis(2)));
                }
            }
        }
        let length = metrics.text(Readings::default(), Some(Readings::default())).len();
        assert!(length < 500_000, "{length} bytes");
    }
}
