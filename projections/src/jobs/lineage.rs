//! The agents whose word a job's results rest on.

use super::{Job, Jobs};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{AgentId, Contribution, JobId, LineageRecorded};

impl Job {
    /// Returns what the job takes from earlier ones, if anything.
    pub fn lineage(&self) -> Option<&LineageRecorded> {
        self.tasks()?.lineage.as_deref()
    }

    /// Returns the contributions to the rows that the job reuses and, once it has ended, to its own results.
    pub fn contributions(&self, id: JobId) -> impl Iterator<Item = Contribution> {
        // A verdict takes an agent's results out of a running built-in job, but not out of every job of tasks.
        let since = match &self.result {
            Some(result) if !self.has_tasks() => result.reduced,
            _ => self.hold.map(|hold| hold.admitted).unwrap_or_default(),
        };
        let of_shards = self.result.iter().flat_map(|result| result.unchecked_agents.iter());
        let of_tasks = self.tasks().into_iter().flat_map(|tasks| &tasks.contributors);
        let own = of_shards.chain(of_tasks).map(move |&agent| Contribution {
            agent,
            source: id,
            has_tasks: self.has_tasks(),
            program: self.program(),
            since,
        });
        own.chain(self.lineage().into_iter().flat_map(|lineage| &lineage.reused).copied())
    }

    /// See [`LineageRecorded::inputs`].
    pub fn input_contributions(&self) -> &[Contribution] {
        self.lineage().map_or(&[], |lineage| &lineage.inputs)
    }

    /// Returns the number of a verified job's tasks that are confirmed, including reused ones.
    pub fn confirmed_task_count(&self) -> u64 {
        let reused_count = self.lineage().map_or(0, |lineage| lineage.confirmed_count);
        self.task_verification().map_or(0, |verification| verification.counts.confirmed + reused_count)
    }
}

impl Jobs {
    pub(crate) fn set_lineage(&mut self, e: &LineageRecorded) {
        self.update(e.job, |job| job.tasks_mut().lineage = Some(Arc::new(e.clone())));
    }

    pub(crate) fn set_contributors(&mut self, id: JobId, agents: Vec<AgentId>) {
        self.update(id, |job| job.tasks_mut().contributors = agents);
    }
}
