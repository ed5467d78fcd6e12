//! The progress that agents report for running shards. It lives in memory only, and nodes copy it from each other.

use super::samples::{SampleSource, Samples};
use forge_api::job::Fetching;
use forge_api::running::{AttemptProgress, RunningShards};
use forge_event::{JobId, LeaseId, NodeId};
use forge_projections::World;
use forge_protocol::TaskSample;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Maximum number of attempts whose progress is tracked, chosen so that all fit in one message between nodes. Further
/// shards add to their job's progress only once they finish.
const ATTEMPTS_MAX: usize = 32_768;

/// A node's report on the large downloads that it is serving to agents is ignored after this long.
const FETCHING_AGE_MAX: Duration = Duration::from_secs(5);

type Attempts = BTreeMap<LeaseId, AttemptProgress>;

/// The progress that agents have reported for running attempts in the whole cluster. Spot checks are not included.
///
/// Merging is idempotent and commutative, so reports may arrive by any route and in any order.
#[derive(Debug, Default)]
pub struct ProgressTable {
    attempts: Mutex<Attempts>,
    samples: Mutex<Samples>,
    /// The large downloads that each node serves, and when that was reported.
    fetching: Mutex<BTreeMap<NodeId, (Instant, FetchingJobs)>>,
    changed: watch::Sender<()>,
}

type FetchingJobs = BTreeMap<JobId, Fetching>;

impl ProgressTable {
    fn attempts(&self) -> MutexGuard<'_, Attempts> {
        self.attempts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the latest CPU and memory measurements of running tasks.
    pub fn samples(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores CPU and memory measurements of running tasks, and wakes the subscribers if any of them is new.
    pub fn merge_samples(&self, samples: Vec<TaskSample>, source: SampleSource) {
        if self.samples().merge(samples, source, Instant::now()) {
            self.changed.send_replace(());
        }
    }

    /// Adds reports from an agent or from another node.
    pub fn merge(&self, reports: Vec<(LeaseId, AttemptProgress)>) {
        let mut attempts = self.attempts();
        let mut has_changed = false;
        for (lease, report) in reports {
            let previous = attempts.get(&lease).copied();
            // A full table still updates the attempts that it has, but ignores new ones.
            if previous.is_some() || attempts.len() < ATTEMPTS_MAX {
                let merged = previous.map_or(report, |previous| previous.merge(report));
                has_changed |= attempts.insert(lease, merged) != Some(merged);
            }
        }
        drop(attempts);
        if has_changed {
            self.changed.send_replace(());
        }
    }

    /// Returns all reports, for another node to merge.
    pub fn reports(&self) -> Vec<(LeaseId, AttemptProgress)> {
        self.attempts().iter().map(|(lease, progress)| (*lease, *progress)).collect()
    }

    /// Forgets the attempts that are not running in `world`.
    pub fn prune(&self, world: &World) {
        let mut attempts = self.attempts();
        let mut jobs: Vec<JobId> = attempts.keys().map(|lease| lease.job).collect();
        jobs.dedup();
        *attempts = jobs.into_iter().flat_map(|job| running(&attempts, job, world)).collect();
    }

    /// Returns the progress of a job's running shards. If a shard has several attempts at once, the one that has got
    /// furthest counts.
    pub fn of_job(&self, job: JobId, world: &World) -> RunningShards {
        let mut shards = RunningShards::new();
        for (lease, progress) in running(&self.attempts(), job, world) {
            let best = shards.entry(lease.shard).or_insert(progress);
            *best = progress.max(*best);
        }
        shards
    }

    /// Replaces what is known about the large downloads that a node serves.
    pub fn set_fetching(&self, node: NodeId, jobs: FetchingJobs) {
        let mut nodes = self.fetching.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.retain(|_, (at, _)| at.elapsed() < FETCHING_AGE_MAX);
        let has_jobs = !jobs.is_empty();
        let previous = nodes.insert(node, (Instant::now(), jobs));
        if has_jobs || previous.is_some_and(|(_, jobs)| !jobs.is_empty()) {
            self.changed.send_replace(());
        }
    }

    /// Returns the large downloads that a node serves.
    pub fn fetching_from(&self, node: NodeId) -> FetchingJobs {
        let nodes = self.fetching.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.get(&node).map(|(_, jobs)| jobs.clone()).unwrap_or_default()
    }

    /// Returns a job's large downloads from all nodes, if it has any.
    pub fn fetching(&self, job: JobId) -> Option<Fetching> {
        let nodes = self.fetching.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = nodes.values().filter(|(at, _)| at.elapsed() < FETCHING_AGE_MAX);
        let mut total = Fetching::default();
        for part in recent.filter_map(|(_, jobs)| jobs.get(&job)) {
            total.agents += part.agents;
            total.waiting_agents += part.waiting_agents;
            total.bytes += part.bytes;
            total.bytes_per_s += part.bytes_per_s;
        }
        if total.agents > 0 { Some(total) } else { None }
    }

    /// Subscribes to new progress reports, which do not appear in the log.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

/// Returns a job's attempts that are still running. Spot checks are excluded, since clients must not see them.
fn running(attempts: &Attempts, job: JobId, world: &World) -> Vec<(LeaseId, AttemptProgress)> {
    // Skip the walk over the job's leases if none of them has reported progress.
    let first = attempts.range(LeaseId { job, shard: 0, attempt: 0 }..).next();
    if first.is_none_or(|(lease, _)| lease.job != job) {
        return Vec::new();
    }
    let grants = world.scheduler.leases().of_job(job).filter(|(_, grant)| grant.role.is_work());
    grants.flat_map(|(_, grant)| grant.leases()).filter_map(|lease| Some((lease, *attempts.get(&lease)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(shard: u32, permille: u16, elapsed_ms: u64) -> (LeaseId, AttemptProgress) {
        let lease = LeaseId { job: JobId(u64::MAX), shard: u32::MAX - shard, attempt: u16::MAX };
        (lease, AttemptProgress::claimed(permille, elapsed_ms).expect("some progress"))
    }

    #[test]
    fn stale_report_changes_nothing_and_wakes_nobody() {
        let table = ProgressTable::default();
        let mut changes = table.subscribe();
        table.merge(vec![report(0, 500, 4_000)]);
        assert!(changes.borrow_and_update().has_changed());
        table.merge(vec![report(0, 250, 2_000), report(0, 500, 4_000)]);
        assert!(!changes.borrow_and_update().has_changed());
        assert_eq!(table.reports(), [report(0, 500, 4_000)]);
    }

    #[test]
    fn full_table_fits_in_a_frame_and_still_takes_updates() {
        let table = ProgressTable::default();
        table.merge((0..=ATTEMPTS_MAX as u32).map(|shard| report(shard, 500, u64::MAX)).collect());
        table.merge(vec![report(0, 600, u64::MAX)]);
        let reports = table.reports();
        assert_eq!((reports.len(), reports.last()), (ATTEMPTS_MAX, Some(&report(0, 600, u64::MAX))));
        let frame = postcard::to_vec(&reports).expect("reports serialize");
        assert!(frame.len() < forge_network::FRAME_BYTES_MAX, "{} bytes", frame.len());
    }
}
