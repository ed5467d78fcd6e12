//! An agent's periodic reports, which feed progress bars and keep the leases of long shards alive.

use super::Session;
use crate::dispatcher::streams::StreamResult;
use forge_api::running::AttemptProgress;
use forge_event::{DurationMs, LeaseId, Timestamp};
use forge_network::Connection;
use forge_projections::Command;
use forge_protocol::limits::PROGRESS_INTERVAL_MS;
use std::time::Duration;
use tokio::time::Instant;

/// Progress reports that follow each other more closely than this are ignored.
const INTERVAL_MIN: Duration = Duration::from_millis(PROGRESS_INTERVAL_MS / 2);

/// What a session remembers of the last progress report.
#[derive(Clone, Copy)]
pub(super) struct LastReport {
    arrived: Instant,
    /// The log time then. It is extrapolated while the log is idle, because this node's clock may differ from the leader's.
    log_time: Timestamp,
}

impl<C: Connection> Session<'_, C> {
    pub(super) fn handle_report(&mut self, load_permille: u16, mut shards: Vec<(LeaseId, u16)>) {
        let Some(registered) = &self.registered else { return };
        registered.report(load_permille);
        let arrived = Instant::now();
        if shards.is_empty() || self.last_report.is_some_and(|last| arrived - last.arrived < INTERVAL_MIN) {
            return;
        }
        shards.retain(|(lease, _)| self.machine.holds(*lease));
        shards.sort_unstable();
        shards.dedup_by_key(|(lease, _)| *lease);
        self.record_progress(&shards);

        let extrapolated =
            self.last_report.map(|last| last.log_time.after(DurationMs((arrived - last.arrived).as_millis() as u64)));
        let is_running = |lease: &LeaseId| shards.binary_search_by_key(lease, |(lease, _)| *lease).is_ok();
        let (log_time, renewal) = self.hub.read(|world| {
            let at = world.at.max(extrapolated.unwrap_or_default());
            (at, world.scheduler.renewal((self.agent, self.epoch), is_running, &world.cluster, at))
        });
        self.last_report = Some(LastReport { arrived, log_time });
        if let Some(renewal) = renewal {
            let hub = self.hub.clone();
            self.push(async move {
                // The next report tries again.
                if let Err(error) = hub.command(Command::Fact(renewal.into())).await {
                    tracing::debug!(?error, "leases not renewed");
                }
                StreamResult::NothingToDo
            });
        }
    }

    /// Records the progress of the agent's work attempts. `shards` is sorted by lease.
    fn record_progress(&self, shards: &[(LeaseId, u16)]) {
        let now = self.hub.clock().now();
        let reports = self.hub.read(|world| {
            let grants = world.scheduler.leases().of(self.agent).iter().filter(|grant| grant.role.is_work());
            let leases = grants.flat_map(|grant| grant.leases().map(|lease| (lease, grant.assigned_at)));
            let reports = leases.filter_map(|(lease, assigned_at)| {
                let (_, permille) = shards[shards.binary_search_by_key(&lease, |(lease, _)| *lease).ok()?];
                Some((lease, AttemptProgress::claimed(permille, now.max(world.at).since(assigned_at).0)?))
            });
            reports.collect()
        });
        self.hub.progress().merge(reports);
    }
}
