//! What an operator looks at first: why shards wait, and how long things take. For the dashboard and `forge top`.

use crate::histogram::Histogram;
use crate::job::Job;
use serde::Serialize;

/// The states of jobs that people call waiting, as the parameter `state` takes them.
pub const WAITING: &str = "planning,queued,paused";

/// Names of the histograms in `/metrics`, and what they measure.
const STEPS: [(&str, &str); 4] = [
    ("http_server_request_duration_seconds", "Answer a request"),
    ("forge_raft_commit_seconds", "Commit to a majority of the nodes"),
    ("forge_log_fsync_seconds", "Write to this node’s disk"),
    ("forge_shard_run_seconds", "Compute a shard, with its transfer"),
];
const QUANTILES: [f64; 3] = [0.5, 0.99, 0.999];

/// Shards that wait for the same reason.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Waiting {
    pub reason: String,
    pub shards: u64,
    pub jobs: u64,
}

/// What waits in these jobs, most shards first.
pub fn waiting<'j>(jobs: impl IntoIterator<Item = &'j Job>) -> Vec<Waiting> {
    let mut reasons: Vec<Waiting> = Vec::new();
    for job in jobs.into_iter().filter(|job| job.progress.queued > 0 || job.waiting_reason.is_some()) {
        // What comes after a semicolon is advice.
        let given = job.waiting_reason.as_ref().and_then(|reason| reason.text.split(';').next());
        let reason = given.unwrap_or("all matching agents are busy");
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

/// How long the steps of the work take on one node, from its `/metrics`: the median, and the slowest 1 % and 0.1 %. Steps that
/// were not measured yet are left out. Units: seconds.
pub fn latencies(metrics: &str) -> Vec<(&'static str, [f64; 3])> {
    STEPS.iter().filter_map(|(metric, name)| Some((*name, quantiles(metrics, metric)?))).collect()
}

fn quantiles(metrics: &str, metric: &str) -> Option<[f64; 3]> {
    let measured = Histogram::read(metrics, metric);
    let [median, late, latest] = QUANTILES.map(|quantile| measured.quantile(quantile));
    Some([median?, late?, latest?])
}
