//! An invariant that both simulators check on the log alone: no result document contains an unconfirmed result of a
//! quarantined agent.

use forge_event::{
    AgentId, AttemptNumber, Class, Digest, Event, EventIndex, JobId, ShardIndex, StagesCompared, TrustReason,
};
use std::collections::BTreeMap;

/// What agents have returned for one shard.
#[derive(Default, Debug)]
pub struct Returned {
    /// The attempt whose result the job uses, and the event that accepted it.
    used: Option<((AgentId, AttemptNumber), EventIndex)>,
    /// The first result of each attempt. Any later one is rejected.
    results: BTreeMap<(AgentId, AttemptNumber), Digest>,
}

impl Returned {
    /// Returns the agent whose result the job uses.
    pub fn author(&self) -> Option<AgentId> {
        self.used.map(|((agent, _), _)| agent)
    }

    /// Returns the other agents that have returned the result which the job uses.
    pub fn verifiers(&self) -> impl Iterator<Item = AgentId> {
        let digest = self.used.map(|(attempt, _)| self.results[&attempt]);
        let matching = self.results.iter().filter(move |(_, other)| Some(**other) == digest);
        matching.map(|((agent, _), _)| *agent).filter(|agent| Some(*agent) != self.author())
    }
}

/// Follows the results of built-in jobs, and the agents in quarantine.
#[derive(Default, Debug)]
pub struct ConfirmationWatch {
    /// For each quarantined agent, the event after which its accepted results need confirmation.
    distrusted_after: BTreeMap<AgentId, EventIndex>,
    jobs: BTreeMap<JobId, BTreeMap<ShardIndex, Returned>>,
}

impl ConfirmationWatch {
    /// Starts to follow a job, which must be of a built-in kind.
    pub fn follow(&mut self, job: JobId) {
        self.jobs.insert(job, BTreeMap::new());
    }

    /// Returns what has been returned for each shard of a job that is being followed.
    pub fn shards(&self, job: JobId) -> impl Iterator<Item = (ShardIndex, &Returned)> {
        self.jobs.get(&job).into_iter().flatten().map(|(shard, returned)| (*shard, returned))
    }

    /// Takes in the next event of the log.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn observe(&mut self, index: EventIndex, event: &Event) -> Result<(), String> {
        match (event, event.job().and_then(|job| self.jobs.get_mut(&job))) {
            // A dispute also casts doubt on the results from before it.
            (Event::AgentQuarantined(e), _) if e.reason.is_dispute() || e.reason == TrustReason::Suspended => {
                self.distrusted_after.insert(e.agent, EventIndex(0));
            }
            (Event::AgentQuarantined(e), _) => _ = self.distrusted_after.entry(e.agent).or_insert(index),
            (Event::AgentReleased(e), _) => _ = self.distrusted_after.remove(&e.agent),
            (Event::ResultReceived(e), Some(shards)) => {
                let digests = e.results.iter().flat_map(|run| std::iter::repeat_n(run.digest, run.count as usize));
                for (shard, digest) in e.shards.iter().zip(digests) {
                    shards.entry(shard).or_default().results.entry((e.agent, e.attempt)).or_insert(digest);
                }
            }
            (Event::ResultAccepted(e), Some(shards)) if e.class != Class::Recomputed => {
                for shard in e.shards.iter() {
                    shards.entry(shard).or_default().used = Some(((e.agent, e.attempt), index));
                }
            }
            // The results of discarded stages are not used, and the log does not list their shards.
            (Event::StagesCompared(StagesCompared { changed: Some(_), .. }), Some(shards)) => shards.clear(),
            (Event::JobReduced(e), Some(_)) => return self.check(e.job),
            _ => {}
        }
        Ok(())
    }

    fn check(&self, job: JobId) -> Result<(), String> {
        for (shard, returned) in self.shards(job) {
            let Some(((author, _), accepted)) = returned.used else { continue };
            let is_distrusted = self.distrusted_after.get(&author).is_some_and(|after| *after < accepted);
            if is_distrusted && returned.verifiers().next().is_none() {
                return Err(format!(
                    "{job} uses an unconfirmed result for shard {shard} of {author}, which is quarantined"
                ));
            }
        }
        Ok(())
    }
}
