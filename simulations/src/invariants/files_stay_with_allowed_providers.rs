//! No shard with files, and no task, goes to a provider that its project has not allowed, even as a spot check.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, Event, JobId, ProjectId, ProviderId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct FilesStayWithAllowedProviders {
    providers: BTreeMap<AgentId, ProviderId>,
    allowed: BTreeSet<(ProjectId, ProviderId)>,
    /// The project of each job that has files or a program.
    confidential: BTreeMap<JobId, ProjectId>,
}

impl Invariant for FilesStayWithAllowedProviders {
    fn name(&self) -> &'static str {
        "files_stay_with_allowed_providers"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            match event {
                Event::AgentEnrolled(e) => _ = self.providers.insert(AgentId::from_event(index), e.provider),
                Event::ProjectConsentSet(e) if e.is_allowed => _ = self.allowed.insert((e.project, e.provider)),
                Event::ProjectConsentSet(e) => _ = self.allowed.remove(&(e.project, e.provider)),
                Event::JobSubmitted(e) if !e.inputs.is_empty() || forge_tasks::has_tasks(&e.kind) => {
                    self.confidential.insert(JobId::from_event(index), e.project);
                }
                Event::ShardAssigned(e) if let Some(project) = self.confidential.get(&e.job) => {
                    ensure(self.allowed.contains(&(*project, self.providers[&e.agent])), || {
                        format!("{} got a shard of {}, although its provider is not allowed", e.agent, e.job)
                    })?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}
