//! A client that has its commands and Python calls verified. Some of its programs fail, or are not deterministic.

use super::tasks::items;
use super::{Client, submission};
use crate::agents::program::{FAILING, NON_DETERMINISTIC};
use forge_event::{JobLimit, JobSubmitted, Verify};
use serde_json::json;

const JOB_COUNT: u64 = 4;
/// A job would wait for ever if no machine is left that could confirm its results.
const DEADLINE_MS: u128 = 90_000;

impl Client {
    /// Returns once every request has a response.
    pub async fn run_verified(mut self) {
        for number in 0..JOB_COUNT {
            tokio::time::sleep(self.rng.ms(0, 2 * self.pause_ms)).await;
            let job = self.verified_job();
            self.send(&format!("verified {number}"), &job.into()).await;
        }
    }

    fn verified_job(&mut self) -> JobSubmitted {
        let rng = &mut self.rng;
        let count = rng.between(1, 6);
        let (kind, mut spec) = if rng.chance(400) {
            ("python", json!({"python": "3.12", "function": items(1), "items": items(count), "batch_size": 16}))
        } else {
            ("command", json!({"argv": ["sim"], "each": [{"name": "n", "from": 1, "to": count}]}))
        };
        spec["retries"] = rng.below(2).into();
        if rng.chance(300) {
            spec["max_failures"] = 1.into();
        }
        let mut job = submission(kind, &spec, None);
        job.name = (*rng.pick(&[None, None, Some(FAILING), Some(NON_DETERMINISTIC)])).map(String::from);
        job.verify =
            Some(*rng.pick(&[Verify::Standard, Verify::Redundant { percent: 20 }, Verify::Critical, Verify::Critical]));
        job.limits.set(JobLimit::Deadline, Some(DEADLINE_MS));
        job.allow_wait = rng.chance(200);
        if rng.chance(200) {
            job.limits.set(JobLimit::MaxConcurrency, Some(rng.between(1, 3).into()));
        }
        if rng.chance(200) {
            job.limits.set(JobLimit::MaxCredits, Some(rng.between(40_000, 120_000).into()));
            job.allow_wait = false;
        }
        job
    }
}
