//! An operator who keeps raising a blob quota that is too small, and lifts it in the end.

use super::Client;
use forge_event::{Quota, QuotaSet};
use forge_projections::genesis::PROJECT;

const RAISE_COUNT: u64 = 5;

impl Client {
    /// Returns once the quota of `blob_count` blobs has been lifted.
    pub async fn run_quota(mut self, mut blob_count: u64) {
        for round in 0..=RAISE_COUNT {
            tokio::time::sleep(self.rng.ms(0, 4 * self.pause_ms)).await;
            if self.oracle.read(|world| world.jobs.iter().any(|(_, job)| job.blob_quota.is_awaited)) {
                self.trace.count_workload("work held back by the quota");
            }
            blob_count += self.rng.between(1, 8);
            let blob_count = if round < RAISE_COUNT { Some(blob_count) } else { None };
            let quota = Quota { blob_count, ..Quota::default() };
            self.send(&format!("quota {round}"), &QuotaSet { project: PROJECT, quota, replaces: None }.into()).await;
        }
    }
}
