//! Metrics shared by all benchmarks.

use crate::cluster::BenchCluster;
use crate::limits::Limits;
use crate::machine;
use anyhow::Result;
use forge_projections::replay;
use serde_json::{Map, Value, json};
use std::path::Path;

/// Metrics that every benchmark reports.
#[derive(Clone, Debug, Default)]
pub struct Common {
    pub nodes: usize,
    pub agents: usize,
    /// Number of node and agent processes, plus this one.
    pub processes: usize,
    /// Fsyncs of all nodes' Raft logs during the measurement.
    pub fsyncs: u64,
    pub events: u64,
    pub batches: u64,
    /// Duration of the measurement.
    pub seconds: f64,
    pub load_before: f64,
    pub limits: Limits,
}

impl Common {
    /// Measures system load and the hardware baselines. Call this before starting a benchmark.
    ///
    /// # Errors
    /// Fails if the disk or the network cannot be measured.
    pub async fn before(dir: &Path) -> Result<Common> {
        let load_before = machine::load();
        Ok(Common { load_before, limits: Limits::measure(dir).await?, ..Common::default() })
    }

    /// Fills in the size of the cluster and of its entire log.
    pub fn of(self, cluster: &BenchCluster, log: &replay::Report) -> Common {
        let nodes = cluster.node_count();
        let processes = cluster.process_count();
        Common { nodes, processes, events: log.world.head.events, batches: log.world.head.batches, ..self }
    }

    /// Returns a benchmark's own metrics followed by the common ones.
    pub fn with(self, own: Value) -> Value {
        let mut body = Map::new();
        if let Value::Object(own) = own {
            body.extend(own);
        }
        let common = json!({
            "nodes": self.nodes,
            "agents": self.agents,
            "processes": self.processes,
            "fsyncs": self.fsyncs,
            "events": self.events,
            "batches": self.batches,
            "seconds": rounded(self.seconds),
            "load_before": self.load_before,
            "version": env!("CARGO_PKG_VERSION"),
            "limits": self.limits.to_json(),
        });
        if let Value::Object(common) = common {
            body.extend(common);
        }
        Value::Object(body)
    }
}

/// Rounds to three decimals.
pub fn rounded(metric: f64) -> f64 {
    (metric * 1000.0).round() / 1000.0
}

/// Returns `count / seconds`, rounded to an integer.
pub fn rate(count: u64, seconds: f64) -> f64 {
    (count as f64 / seconds).round()
}

pub fn median(times: &[f64]) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_by(f64::total_cmp);
    let low = sorted[(sorted.len() - 1) / 2];
    let high = sorted[sorted.len() / 2];
    (low + high) / 2.0
}
