//! An operator who now and then lowers the blob quota to what is in use, and lifts it again.

use super::Client;
use forge_event::{Quota, QuotaSet};
use forge_projections::genesis::PROJECT;

const ROUND_COUNT: u64 = 3;

impl Client {
    /// Returns once the quota has been lifted for the last time.
    pub async fn run_quota(mut self) {
        for round in 0..ROUND_COUNT {
            tokio::time::sleep(self.rng.ms(0, 3 * self.pause_ms)).await;
            let used_count = self.oracle.read(|world| world.tenants.blobs().usage(PROJECT).count);
            self.set_quota(&format!("lower quota {round}"), Some(used_count.max(1))).await;
            tokio::time::sleep(self.rng.ms(0, 2 * self.pause_ms)).await;
            if self.oracle.read(|world| world.jobs.iter().any(|(_, job)| job.blob_quota.is_awaited)) {
                self.trace.count_workload("work held back by the quota");
            }
            self.set_quota(&format!("lift quota {round}"), None).await;
        }
    }

    async fn set_quota(&mut self, name: &str, blob_count: Option<u64>) {
        let quota = Quota { blob_count, ..Quota::default() };
        self.send(name, &QuotaSet { project: PROJECT, quota, replaces: None }.into()).await;
    }
}
