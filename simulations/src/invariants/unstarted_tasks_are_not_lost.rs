//! A task in place that has not started fails as lost only if its agent could not show that: either the hub has heard
//! nothing about the lease for too long, or another process has joined as that agent since it was given the lease.

use super::{Invariant, Observation, ensure};
use forge_event::{Abandonment, AgentId, Event, JobId, LeaseExpired, LeaseRevoked, ProcessId, ShardIndex};
use std::collections::{BTreeMap, BTreeSet};

type Task = (JobId, ShardIndex);

#[derive(Default)]
pub struct UnstartedTasksAreNotLost {
    /// The process of each agent's latest session, if it has named one.
    processes: BTreeMap<AgentId, Option<ProcessId>>,
    /// The agent that was given each task's latest lease. A task is removed when another process joins as its agent,
    /// even if the first one returns at once.
    holders: BTreeMap<Task, AgentId>,
    started: BTreeSet<Task>,
}

impl Invariant for UnstartedTasksAreNotLost {
    fn name(&self) -> &'static str {
        "unstarted_tasks_are_not_lost"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        if let Observation::StartedInPlace { lease, .. } = observation {
            self.started.insert((lease.job, lease.shard));
        }
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        let mut timed_out = BTreeSet::new();
        for (_, event) in batch.batch.events() {
            match event {
                Event::AgentJoined(e) => {
                    let previous_process = self.processes.insert(e.agent, e.process).flatten();
                    if e.process.is_none() || e.process != previous_process {
                        self.holders.retain(|_, agent| *agent != e.agent);
                    }
                }
                Event::ShardAssigned(e) => {
                    self.holders.extend(e.shards.iter().map(|task| ((e.job, task), e.agent)));
                }
                Event::LeaseExpired(LeaseExpired { job, shards, .. })
                | Event::LeaseRevoked(LeaseRevoked { job, shards, .. }) => {
                    timed_out.extend(shards.iter().map(|task| (*job, task)));
                }
                Event::ShardAbandoned(e) if matches!(e.cause, Abandonment::InPlace(..)) => {
                    for task in e.shards.iter().map(|task| (e.job, task)) {
                        let is_same_process = self.processes[&e.agent].is_some() && self.holders.contains_key(&task);
                        ensure(self.started.contains(&task) || timed_out.contains(&task) || !is_same_process, || {
                            format!("{}.{} has not started on {}, but is lost: {:?}", e.job, task.1, e.agent, e.cause)
                        })?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
