//! A job pays for every copy and rerun of its tasks. Their verdicts change no agent's reputation, and take none of its
//! holdback.
//!
//! The second part is checked in the batches in which nothing else could have had such an effect.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, Event, JobId};
use forge_projections::World;
use std::collections::BTreeSet;

#[derive(Default)]
pub struct TaskChecksStayInProject {
    jobs_with_tasks: BTreeSet<JobId>,
    /// The unsigned results of built-in kinds, as the position of each delivery's last one in its agent's chain.
    unsigned: BTreeSet<(AgentId, u64)>,
    /// The state after the previous batch.
    before: World,
}

impl Invariant for TaskChecksStayInProject {
    fn name(&self) -> &'static str {
        "task_checks_stay_in_project"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let before = std::mem::replace(&mut self.before, World::clone(world));
        let mut has_verdict = false;
        let mut has_other_cause = false;
        let mut takes_holdback = false;
        for (index, event) in batch.batch.events() {
            let is_built_in = event.job().is_some_and(|job| !self.jobs_with_tasks.contains(&job));
            has_other_cause |= is_built_in;
            match event {
                Event::JobSubmitted(e) if forge_tasks::has_tasks(&e.kind) => {
                    self.jobs_with_tasks.insert(JobId::from_event(index));
                }
                Event::ResultReceived(e) if is_built_in => {
                    self.unsigned.insert((e.agent, e.position + e.shards.count() - 1));
                }
                Event::ResultsSigned(e) => {
                    has_other_cause |= self.unsigned.iter().any(|(agent, _)| *agent == e.agent);
                    self.unsigned.retain(|(agent, position)| *agent != e.agent || *position > e.upto);
                }
                Event::AgentJoined(_) | Event::TrustLevelRequested(_) => has_other_cause = true,
                Event::TaskSettled(_) => has_verdict = true,
                Event::CreditForfeited(_) | Event::CreditShared(_) => takes_holdback = true,
                Event::CreditAccrued(e) if !is_built_in => {
                    ensure(e.purpose.is_charged(), || {
                        format!("event {index} does not charge {} for its tasks", e.job)
                    })?;
                }
                _ => {}
            }
        }
        // A dispute about a built-in kind can be settled in any batch, by events that name no job.
        has_other_cause |= before.jobs.iter().any(|(id, job)| {
            !job.has_tasks() && before.verification.spot_checks().of_job(id).any(|(_, check)| check.is_disputed())
        });
        if !has_verdict || has_other_cause {
            return Ok(());
        }

        ensure(!takes_holdback, || format!("batch {} takes holdback because of a task", batch.head.batches))?;
        for (agent, _) in world.agents.iter().filter(|(agent, _)| before.agents.get(*agent).is_some()) {
            let old = reputation(&before, agent);
            let new = reputation(world, agent);
            ensure(old == new, || format!("a verdict on a task took {agent} from {old} to {new}"))?;
        }
        Ok(())
    }
}

/// Describes an agent's reputation, including its private fields.
fn reputation(world: &World, agent: AgentId) -> String {
    let trust = world.verification.trust();
    format!("{:?} with verdict {:?}", trust[agent], trust.last_verdict(agent))
}
