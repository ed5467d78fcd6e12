//! A node's metrics, as OpenMetrics text. `docs/reference/metrics.md` lists them.
//!
//! Nodes count what they do themselves. What the log says is the same on every node.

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
use node::NodeState;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use readings::Readings;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

const OPEN_TEXT_AGE_MAX: Duration = Duration::from_secs(1);
/// Steps between two powers of ten in the histograms without labels.
const FINE: [&str; 6] = ["1", "1.5", "2", "3", "5", "7"];
/// Fewer steps, for histograms with labels.
const COARSE: [&str; 2] = ["1", "3"];

/// Upper bounds of buckets, from 10^`from` to 10^`to` seconds.
fn buckets(steps: &[&str], from: i32, to: i32) -> Vec<f64> {
    let bounds = (from..to).flat_map(|power| steps.iter().map(move |step| format!("{step}e{power}")));
    bounds.chain([format!("1e{to}")]).map(|bound| bound.parse().expect("it is a number")).collect()
}

/// Durations.
#[derive(Clone, Debug)]
pub struct Durations(Histogram);

impl Durations {
    fn new(buckets: Vec<f64>) -> Durations {
        Durations(Histogram::new(buckets))
    }

    pub fn record(&self, took: Duration) {
        self.0.observe(took.as_secs_f64());
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct RouteLabels {
    http_route: String,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct AnswerLabels {
    http_request_method: String,
    http_response_status_code: u16,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct ProblemLabels {
    code: &'static str,
}

#[derive(Debug)]
pub struct Metrics {
    pub commands: Counter,
    pub commands_refused: Counter,
    pub batches: Counter,
    pub events: Counter,
    pub fsyncs: Counter,
    pub auth_failed: Counter,
    pub sessions: Gauge,
    /// All connections of agents, including handshakes and closing ones.
    pub connections: Gauge,
    pub results: Counter,
    pub results_refused: Counter,
    pub blobs_verified: Counter,
    pub blobs_damaged: Counter,
    pub kv_blobs: Gauge,
    pub kv_segments: Gauge,
    pub sse_clients: Gauge,
    pub commit: Durations,
    pub fsync: Durations,
    pub shard: Durations,
    /// By route only. Methods and statuses would multiply its lines, and anyone can cause most of them.
    http: Family<RouteLabels, Histogram, fn() -> Histogram>,
    answers: Family<AnswerLabels, Counter>,
    problems: Family<ProblemLabels, Counter>,
    /// What happened in the cluster since this node started.
    pub(crate) of_log: EventCounters,
    cluster: ClusterReadings,
    /// The last answer to a request without a key, and when it was made.
    open_text: Mutex<Option<(Instant, Bytes)>>,
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics {
            commands: Counter::default(),
            commands_refused: Counter::default(),
            batches: Counter::default(),
            events: Counter::default(),
            fsyncs: Counter::default(),
            auth_failed: Counter::default(),
            sessions: Gauge::default(),
            connections: Gauge::default(),
            results: Counter::default(),
            results_refused: Counter::default(),
            blobs_verified: Counter::default(),
            blobs_damaged: Counter::default(),
            kv_blobs: Gauge::default(),
            kv_segments: Gauge::default(),
            sse_clients: Gauge::default(),
            commit: Durations::new(buckets(&FINE, -4, 1)),
            fsync: Durations::new(buckets(&FINE, -4, 1)),
            shard: Durations::new(buckets(&FINE, -4, 4)),
            http: Family::new_with_constructor(|| Histogram::new(buckets(&COARSE, -4, 2))),
            answers: Family::default(),
            problems: Family::default(),
            of_log: EventCounters::default(),
            cluster: ClusterReadings::default(),
            open_text: Mutex::default(),
        }
    }
}

impl Metrics {
    /// Counts an answered request. `took` is `None` if it waited on purpose.
    pub fn answered(&self, route: &str, method: &str, status: u16, took: Option<Duration>) {
        if let Some(took) = took {
            self.http.get_or_create(&RouteLabels { http_route: route.into() }).observe(took.as_secs_f64());
        }
        let labels = AnswerLabels { http_request_method: method.into(), http_response_status_code: status };
        self.answers.get_or_create(&labels).inc();
    }

    /// Counts a request that was answered with a problem.
    pub fn refused(&self, code: &'static str) {
        self.problems.get_or_create(&ProblemLabels { code }).inc();
    }

    fn register(&self, registry: &mut Registry) {
        let http = "From a request to the beginning of its answer. Without event streams, blobs, exports, and requests that \
            wait for a change";
        registry.register("http_server_request_duration_seconds", http, self.http.clone());
        registry.register("http_server_requests", "Answered requests", self.answers.clone());
        let own = registry.sub_registry_with_prefix("forge");
        let counters = [
            ("commands", "Commands that this node committed as the leader", &self.commands),
            (
                "commands_refused",
                "Commands that this node refused as the leader, or of unknown outcome",
                &self.commands_refused,
            ),
            ("batches", "Turns that this node applied", &self.batches),
            ("events", "Events that this node applied", &self.events),
            ("log_fsyncs", "Fsyncs of the Raft log", &self.fsyncs),
            ("auth_failures", "Requests without a valid API key", &self.auth_failed),
            ("blobs_verified", "Blobs that were read and are intact", &self.blobs_verified),
            ("blobs_damaged", "Blobs that were damaged, and removed", &self.blobs_damaged),
        ];
        for (name, help, counter) in counters {
            own.register(name, help, counter.clone());
        }
        own.register("rest_refusals", "Requests answered with a problem, by its code", self.problems.clone());
        let gauges = [
            ("kv_blobs", "Blobs in this node's local database", &self.kv_blobs),
            ("kv_segments", "Segments of the archive that this node has indexed for searches", &self.kv_segments),
            ("sse_clients", "Open event streams", &self.sse_clients),
        ];
        for (name, help, gauge) in gauges {
            own.register(name, help, gauge.clone());
        }
        let commit = "From the append of a turn until a majority has it on disk; on the leader";
        own.register("raft_commit_seconds", commit, self.commit.0.clone());
        own.register("log_fsync_seconds", "Fsyncs of the Raft log", self.fsync.0.clone());
    }

    /// What is not for everybody: the work of agents, projects and providers.
    fn register_work(&self, registry: &mut Registry) {
        let own = registry.sub_registry_with_prefix("forge");
        own.register("agent_sessions", "Agents connected to this node", self.sessions.clone());
        let connections = "Connections of agents, with those that begin or end";
        own.register("agent_connections", connections, self.connections.clone());
        own.register("results", "Results that agents delivered to this node", self.results.clone());
        own.register("results_refused", "Delivered results that were refused", self.results_refused.clone());
        let shard = "From the assignment of a shard to its accepted result; of agents at this node";
        own.register("shard_run_seconds", shard, self.shard.0.clone());
        self.of_log.register(own);
    }

    /// `cluster`: only for callers that may see the whole cluster.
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
}

impl Hub {
    /// All metrics in the OpenMetrics text format.
    pub async fn metrics_text(&self) -> Bytes {
        let cluster = self.metrics().cluster.read(self).await;
        self.metrics().text(NodeState::of(self).readings(), Some(cluster)).into()
    }

    /// The metrics that everybody may see. They are up to a second old, so that many requests cost no more than one.
    pub async fn open_metrics_text(&self) -> Bytes {
        let mut last = self.metrics().open_text.lock().await;
        match &*last {
            Some((made, text)) if made.elapsed() < OPEN_TEXT_AGE_MAX => text.clone(),
            _ => {
                let text = Bytes::from(self.metrics().text(NodeState::of(self).readings(), None));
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
    fn requests_without_a_key_cannot_make_the_page_long() {
        let metrics = Metrics::default();
        for route in 0..150 {
            for method in ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "_OTHER"] {
                for status in [200, 400, 401, 404, 405, 408, 413, 414, 429, 503] {
                    let route = format!("/v1/some/long/route/{{id}}/{route}");
                    metrics.answered(&route, method, status, Some(Duration::from_millis(2)));
                }
            }
        }
        let length = metrics.text(Readings::default(), Some(Readings::default())).len();
        assert!(length < 500_000, "{length} bytes");
    }
}
