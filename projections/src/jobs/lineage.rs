//! Tracks which agents a job's results depend on, so that the job can be flagged if one of those agents is later found
//! wrong.
//!
//! A *contribution* says that some results of one job rest on one agent. A *verdict* is an event that finds an agent
//! wrong. It *recalls*, or marks as untrustworthy, that agent's contributions whose `since` lies before it.

use super::{Job, Jobs};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{AgentId, Contribution, JobId, LineageRecorded};
use serde::{Deserialize, Serialize};

/// Maximum size of a set of [`Contributions`].
const CONTRIBUTIONS_MAX: usize = 65_536;

/// A set of the agents that some results depend on. For each agent and program, only the earliest contribution is kept,
/// because a finding against the agent that invalidates a later contribution invalidates the earliest one too.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Contributions(Vec<Contribution>);

impl Contributions {
    fn position(&self, wanted: &Contribution) -> Result<usize, usize> {
        let key = |one: &Contribution| (one.has_tasks, one.program, one.agent);
        self.0.binary_search_by_key(&key(wanted), key)
    }

    /// Returns whether adding `other` would change nothing: the set already has a contribution by the same agent to the
    /// same program that is at least as early.
    pub fn covers(&self, other: &Contribution) -> bool {
        self.position(other).is_ok_and(|position| self.0[position].since <= other.since)
    }

    /// Returns whether the set has reached its size limit, so that later contributions may have been left out.
    pub fn is_full(&self) -> bool {
        self.0.len() >= CONTRIBUTIONS_MAX
    }

    /// Returns the contributions, by program and agent.
    pub fn as_slice(&self) -> &[Contribution] {
        &self.0
    }
}

impl Extend<Contribution> for Contributions {
    fn extend<I: IntoIterator<Item = Contribution>>(&mut self, contributions: I) {
        for new in contributions {
            match self.position(&new) {
                Ok(position) if new.since < self.0[position].since => self.0[position] = new,
                Err(position) if !self.is_full() => self.0.insert(position, new),
                _ => {}
            }
        }
    }
}

/// The agents that a job depends on through earlier jobs, whose results it reuses or whose outputs it reads. It
/// accumulates the job's [`LineageRecorded`] events.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Lineage {
    pub reused: Contributions,
    pub confirmed_count: u64,
    pub inputs: Contributions,
}

impl Job {
    /// Returns the agents that the job's results depend on: those that computed the results it reuses and, once the job
    /// has ended, those that computed its own results. The job is flagged if one of them is later found wrong.
    ///
    /// `id` is this job's own ID.
    pub fn contributions(&self, id: JobId) -> impl Iterator<Item = Contribution> {
        // If an agent is found wrong while a built-in job is running, its results are recomputed, so only a finding
        // after the result was built counts. A job of tasks does not always recompute them, so any finding since its
        // admission counts.
        let since = match &self.result {
            Some(result) if !self.has_tasks() => result.reduced,
            _ => self.funding.map(|funding| funding.admitted).unwrap_or_default(),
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
        own.chain(self.lineage.reused.as_slice().iter().copied())
    }

    /// Returns the agents that computed this job's inputs in earlier jobs, directly or indirectly. See
    /// [`LineageRecorded::inputs`].
    pub fn input_contributions(&self) -> &[Contribution] {
        self.lineage.inputs.as_slice()
    }

    /// Returns the number of a verified job's tasks that are confirmed, including reused ones.
    pub fn confirmed_task_count(&self) -> u64 {
        self.task_verification().map_or(0, |verification| verification.counts.confirmed + self.lineage.confirmed_count)
    }
}

impl Jobs {
    pub(crate) fn extend_lineage(&mut self, e: &LineageRecorded) {
        self.update(e.job, |job| {
            let lineage = Arc::make_mut(&mut job.lineage);
            lineage.reused.extend(e.reused.iter().copied());
            lineage.confirmed_count = lineage.confirmed_count.max(e.confirmed_count);
            lineage.inputs.extend(e.inputs.iter().copied());
        });
    }

    pub(crate) fn set_contributors(&mut self, id: JobId, agents: Vec<AgentId>) {
        self.update(id, |job| job.tasks_mut().contributors = agents);
    }
}
