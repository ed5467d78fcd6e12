//! Judges a run from its log, knowing which agents are the culprits.

use super::Tally;
use crate::quarantine::ConfirmationWatch;
use forge_event::{
    AgentId, Class, Digest, Event, EventIndex, JobId, LeaseId, ProviderId, RequeueReason, ShardIndex, TrustReason,
};
use forge_projections::World;
use std::collections::{BTreeMap, BTreeSet};

/// One agent's result for a shard.
#[derive(Clone, Copy)]
struct Vote {
    agent: AgentId,
    lease: LeaseId,
    digest: Digest,
    /// How the hub has accepted the result, or `None` if it has not.
    class: Option<Class>,
}

#[derive(Default)]
pub(super) struct Oracle {
    /// Each agent's provider, or `None` for an anchor.
    providers: BTreeMap<AgentId, Option<ProviderId>>,
    culprits: BTreeSet<AgentId>,
    watch: ConfirmationWatch,
    /// Each agent's last result, which its next signature covers.
    unsigned: BTreeMap<AgentId, Vote>,
    /// The signed results of each shard whose result has not been taken back, starting with that result.
    votes: BTreeMap<(JobId, ShardIndex), Vec<Vote>>,
    /// The culprits that have been in a dispute.
    exposed: BTreeSet<AgentId>,
    /// The agents that get no work any more, and so can confirm nothing.
    barred: BTreeSet<AgentId>,
    quarantined: BTreeSet<AgentId>,
    /// Whether colluders have outvoted a machine of their own provider, which no rule can prevent.
    have_colluders_won: bool,
    tally: Tally,
}

impl Oracle {
    pub fn new(world: &World, culprits: BTreeSet<AgentId>) -> Oracle {
        let providers = world.agents.iter().map(|(id, agent)| (id, (!agent.anchor).then_some(agent.provider)));
        Oracle { providers: providers.collect(), culprits, ..Oracle::default() }
    }

    pub fn tally(&self) -> Tally {
        self.tally
    }

    pub fn observe(&mut self, index: EventIndex, event: &Event) -> Result<(), String> {
        self.watch.observe(index, event)?;
        match event {
            Event::JobSubmitted(_) => self.watch.follow(JobId::from_event(index)),
            Event::ResultReceived(e) => {
                let lease = LeaseId { job: e.job, shard: e.shards.0[0].first, attempt: e.attempt };
                self.unsigned.insert(e.agent, Vote { agent: e.agent, lease, digest: e.results[0].digest, class: None });
            }
            Event::ResultAccepted(e) => _ = self.unsigned.entry(e.agent).and_modify(|last| last.class = Some(e.class)),
            Event::ResultsSigned(e) => self.signed(e.agent),
            Event::ShardRequeued(e) if e.reason == RequeueReason::Recalled => {
                self.votes.retain(|(job, shard), _| *job != e.job || !e.shards.contains(*shard));
            }
            Event::AgentQuarantined(e) => return self.quarantine(e.agent, e.reason),
            Event::AgentReleased(e) => return self.release(e.agent, e.reason),
            Event::AgentRemoved(e) if self.culprits.contains(&e.agent) => _ = self.barred.insert(e.agent),
            Event::AgentRemoved(e) => return Err(format!("{} is healthy, but was removed", e.agent)),
            Event::JobReduced(e) => {
                // A job without verification does not wait for its checks, whose answers are then never compared.
                self.votes.retain(|(job, _), _| *job != e.job);
                return self.check_result(e.job);
            }
            Event::JobSucceeded(_) => self.tally.succeeded += 1,
            Event::JobFailed(_) => self.tally.failed += 1,
            _ => {}
        }
        Ok(())
    }

    fn is_independent(&self, verifier: AgentId, agent: AgentId) -> bool {
        verifier != agent && self.providers[&verifier] != self.providers[&agent]
    }

    fn signed(&mut self, agent: AgentId) {
        let Some(vote) = self.unsigned.remove(&agent).filter(|vote| vote.class.is_some()) else { return };
        let shard = (vote.lease.job, vote.lease.shard);
        if vote.class != Some(Class::Recomputed) {
            self.votes.insert(shard, vec![vote]);
            return;
        }
        // An earlier attempt was the check of a result that has since been taken back.
        let Some(votes) = self.votes.get_mut(&shard).filter(|votes| votes[0].lease.attempt < vote.lease.attempt) else {
            return;
        };
        let was_disputed = is_disputed(votes);
        votes.push(vote);
        if is_disputed(votes) {
            self.tally.disputes += u64::from(!was_disputed);
            self.exposed.extend(votes.iter().map(|vote| vote.agent).filter(|agent| self.culprits.contains(agent)));
        }
    }

    /// Returns whether both colluders have voted in a dispute in which every agent belongs to their provider.
    fn have_colluders_voted_at_home(&self) -> bool {
        self.votes.values().filter(|votes| is_disputed(votes)).any(|votes| {
            let voters = BTreeSet::from_iter(votes.iter().map(|vote| vote.agent));
            let providers = BTreeSet::from_iter(voters.iter().map(|agent| self.providers[agent]));
            providers.len() == 1 && voters.intersection(&self.culprits).count() == 2
        })
    }

    fn quarantine(&mut self, agent: AgentId, reason: TrustReason) -> Result<(), String> {
        let has_lost = matches!(reason, TrustReason::Outvoted | TrustReason::Refuted);
        let was_quarantined = !self.quarantined.insert(agent);
        if reason == TrustReason::Suspended || has_lost && was_quarantined {
            self.barred.insert(agent);
        }
        if has_lost && !self.culprits.contains(&agent) {
            let culprit = *self.culprits.first().expect("every fleet has a culprit");
            if self.is_independent(agent, culprit) || !self.have_colluders_won && !self.have_colluders_voted_at_home() {
                return Err(format!("{agent} is healthy, but has lost a dispute"));
            }
            self.have_colluders_won = true;
        }
        Ok(())
    }

    fn release(&mut self, agent: AgentId, reason: TrustReason) -> Result<(), String> {
        self.tally.cleared += u64::from(reason == TrustReason::Cleared);
        if self.quarantined.remove(&agent) && self.exposed.contains(&agent) && !self.have_colluders_won {
            return Err(format!("{agent} has returned a wrong result, but was released"));
        }
        Ok(())
    }

    /// Checks that another machine has confirmed each result of a culprit that has been in a dispute, and that it is
    /// an independent one if any is left.
    fn check_result(&self, job: JobId) -> Result<(), String> {
        for (shard, returned) in self.watch.shards(job) {
            let Some(author) = returned.author().filter(|author| self.exposed.contains(author)) else { continue };
            if self.have_colluders_won {
                continue;
            }
            let has_independent =
                self.providers.keys().any(|id| self.is_independent(*id, author) && !self.barred.contains(id));
            if !returned.verifiers().any(|verifier| !has_independent || self.is_independent(verifier, author)) {
                return Err(format!(
                    "{job} uses an unconfirmed result for shard {shard} of {author} after its dispute"
                ));
            }
        }
        Ok(())
    }
}

fn is_disputed(votes: &[Vote]) -> bool {
    votes.iter().any(|vote| vote.digest != votes[0].digest)
}
