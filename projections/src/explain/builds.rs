//! Work that waits for its software to be built.

use super::{Explainer, Reason, Why};
use crate::jobs::Job;
use alloc::collections::BTreeSet;
use alloc::format;
use forge_event::{JobId, Phase};

impl Explainer<'_> {
    /// Explains a job that is waiting for a software build: either all its assigned tasks are waiting for one, or an
    /// agent `has_room` but accepts no more of them.
    pub(super) fn why_building(&self, id: JobId, job: &Job, has_room: bool) -> Option<Why> {
        if !has_room && !self.scheduler.is_only_building(id, job) {
            return None;
        }
        let building = self.scheduler.attempts().of_job(id).filter(|(_, attempt)| attempt.phase == Phase::Building);
        let headline = match BTreeSet::from_iter(building.map(|(_, attempt)| attempt.agent)).len() {
            0 => return None,
            1 => "An agent is building the job's software".into(),
            count => format!("{count} agents are building the job's software"),
        };
        let since = self.scheduler.leases().of_job(id).next().map(|(_, grant)| grant.assigned);
        Some(Why::new(Reason::BuildingSoftware, since, headline))
    }
}
