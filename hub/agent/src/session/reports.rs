//! What a session tells the hub at regular intervals.

use super::{End, Host, Session};
use forge_event::{AttemptStatus, LeaseId};
use forge_network::Connection;
use forge_protocol::AgentToHub;

/// Load changes smaller than this are not reported.
const REPORT_PERMILLE: u16 = 100;

impl<C: Connection, H: Host> Session<'_, C, H> {
    /// Sends the hub the periodic messages that are due: which suspended tasks are still saving a checkpoint, which
    /// blobs are cached, the download bandwidth if it has changed, and the load and progress.
    pub(super) async fn send_reports(&mut self) -> Result<(), End> {
        for lease in Vec::from_iter(self.agent.machine.saving()) {
            self.send_control(&AgentToHub::Saving { lease }).await?;
        }
        if let Some(cached) = self.agent.host.inventory() {
            self.send_control(&AgentToHub::Cached(cached)).await?;
        }
        if let Some(bytes_per_s) = self.agent.host.bandwidth()
            && self.reported_bandwidth != Some(bytes_per_s)
        {
            self.reported_bandwidth = Some(bytes_per_s);
            self.send_control(&AgentToHub::Bandwidth { bytes_per_s }).await?;
        }
        let load = self.agent.host.load_permille();
        let shards = self.agent.progress();
        if !shards.is_empty() || self.reported.is_none_or(|last| last.abs_diff(load) >= REPORT_PERMILLE) {
            self.reported = Some(load);
            let attempts = shards.iter().filter_map(|(lease, _)| self.status(*lease)).collect();
            let samples = shards.iter().filter_map(|(lease, _)| self.agent.host.sample(*lease)).collect();
            self.send_control(&AgentToHub::Report { load_permille: load, shards, attempts, samples }).await?;
        }
        Ok(())
    }

    fn status(&self, lease: LeaseId) -> Option<AttemptStatus> {
        match self.agent.machine.outcome(lease) {
            Some(outcome) => self.attachments.status(lease, outcome),
            None => self.agent.host.status(lease),
        }
    }
}
