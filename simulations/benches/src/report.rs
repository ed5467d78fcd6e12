//! The fields that every bench has.

use crate::cluster::BenchCluster;
use crate::limits::Limits;
use crate::machine;
use anyhow::Result;
use forge_projections::replay;
use serde_json::{Map, Value, json};
use std::path::Path;

/// Figures that every bench reports.
#[derive(Clone, Debug, Default)]
pub struct Common {
    pub nodes: usize,
    pub agents: usize,
    /// Processes of nodes and agents, and this one.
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
    /// Measures the load and the limits of the machine, before a bench begins.
    ///
    /// # Errors
    /// If the disk or the network cannot be measured.
    pub async fn before(folder: &Path) -> Result<Common> {
        let load_before = machine::load();
        Ok(Common { load_before, limits: Limits::measure(folder).await?, ..Common::default() })
    }

    /// Adds the size of a cluster and of its whole log.
    pub fn of(self, cluster: &BenchCluster, log: &replay::Report) -> Common {
        let (nodes, processes) = (cluster.node_count(), cluster.process_count());
        Common { nodes, processes, events: log.world.head.events, batches: log.world.head.batches, ..self }
    }

    /// The figures of one bench, followed by these.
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
pub fn rounded(figure: f64) -> f64 {
    (figure * 1000.0).round() / 1000.0
}

/// `count / seconds`, rounded to a whole number.
pub fn rate(count: u64, seconds: f64) -> f64 {
    (count as f64 / seconds).round()
}

pub fn median(times: &[f64]) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_by(f64::total_cmp);
    let (low, high) = (sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2]);
    (low + high) / 2.0
}
