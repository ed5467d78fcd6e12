//! Shards that wait for a machine that is not there.

use super::{Explainer, Reason, Remedy, Why, time_left};
use crate::jobs::Job;
use crate::scheduler::JobWork;
use alloc::{format, vec};
use forge_event::*;

impl Explainer<'_> {
    /// Returns `None` unless a waiting task needs an agent that stays longer than any does.
    pub(super) fn why_outlasting(&self, job: &Job, work: &JobWork, task: ShardIndex) -> Option<Why> {
        let stay_min = work.history(task).stay_min;
        let stays = |id| self.scheduler.workers()[id].stays_for(stay_min, self.elapsed());
        if stay_min.0 == 0 || self.agents_for(&work.demand(job, task)).any(stays) {
            return None;
        }
        let headline = format!(
            "The task outlasted its agent's time limit without a checkpoint, and waits for an agent that takes work \
             for at least {}",
            time_left(self.at, self.at.after(stay_min))
        );
        let mut why = Why::new(Reason::OutlastsAgents, work.wait(task).map(|wait| wait.origin), headline);
        why.suggestions = vec![Remedy::LengthenAgents, Remedy::SaveCheckpoints];
        Some(why)
    }
}
