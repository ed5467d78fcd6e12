//! The answer to a live lease names the question that an auditor derives from the log, and no node turns one away.
//!
//! The simulated agents lie about results, but never about what they were asked.

use super::{Invariant, Observation, ensure};
use forge_adapters::Registry;
use forge_event::{AgentId, Digest, Event, FailureCode, LeaseId};
use forge_projections::World;

#[derive(Default)]
pub struct AnswersNameTheirQuestion {
    /// The state before the batch.
    before: World,
}

impl Invariant for AnswersNameTheirQuestion {
    fn name(&self) -> &'static str {
        "answers_name_their_question"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let checked = batch.batch.facts.iter().try_for_each(|fact| self.check(&fact.event));
        self.before = World::clone(world);
        checked
    }
}

impl AnswersNameTheirQuestion {
    fn check(&self, event: &Event) -> Result<(), String> {
        match event {
            Event::ResultReceived(e) => {
                let questions = e.results.iter().flat_map(|run| std::iter::repeat_n(run.question, run.count as usize));
                e.shards.iter().zip(questions).try_for_each(|(shard, question)| {
                    self.check_answer(e.agent, LeaseId { job: e.job, shard, attempt: e.attempt }, question)
                })
            }
            Event::CheckpointReceived(e) => {
                self.check_answer(e.agent, LeaseId { job: e.job, shard: e.shard, attempt: e.attempt }, e.question)
            }
            Event::ShardReportedFailed(e) => {
                ensure(e.code != FailureCode::QuestionMismatch, || format!("an honest answer was turned away: {e:?}"))
            }
            _ => Ok(()),
        }
    }

    fn check_answer(&self, agent: AgentId, lease: LeaseId, answered: Option<Digest>) -> Result<(), String> {
        if !self.before.scheduler.leases().holds(agent, lease) {
            return Ok(());
        }
        let asked = self.before.question(lease, &Registry);
        ensure(answered.is_some() && (asked.is_none() || answered == asked), || {
            format!("{agent} has answered {answered:?} for {lease}; expected {asked:?}")
        })
    }
}
