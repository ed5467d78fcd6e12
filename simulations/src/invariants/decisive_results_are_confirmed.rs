//! While an anchor is available, a stage with a single shard is never completed on one provider's unconfirmed result.

use super::{Invariant, Observation, ensure};
use forge_event::{
    AgentDrained, AgentId, AgentLost, AttemptNumber, Class, Digest, Event, EventIndex, JobId, ProviderId, Requirements,
    ShardIndex, StagesCompared, Verify,
};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct DecisiveResultsAreConfirmed {
    /// Each agent's provider, or `None` for an anchor.
    providers: BTreeMap<AgentId, Option<ProviderId>>,
    /// The anchors that take work.
    anchors: BTreeMap<AgentId, Anchor>,
    /// For each verified job without requirements, the shards that are alone in their stages.
    jobs: BTreeMap<JobId, BTreeMap<ShardIndex, Decisive>>,
    /// The jobs that read a volume. An anchor without volumes cannot confirm their results.
    on_volumes: BTreeSet<JobId>,
}

struct Anchor {
    /// The event that started the anchor's session.
    joined: EventIndex,
    has_volumes: bool,
}

#[derive(Default)]
struct Decisive {
    stage: u16,
    author: Option<(AgentId, AttemptNumber)>,
    /// The first result of each attempt. Any later one is rejected.
    results: BTreeMap<(AgentId, AttemptNumber), Digest>,
}

impl Invariant for DecisiveResultsAreConfirmed {
    fn name(&self) -> &'static str {
        "decisive_results_are_confirmed"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        batch.batch.events().try_for_each(|(index, event)| self.event(index, event))
    }
}

impl DecisiveResultsAreConfirmed {
    fn event(&mut self, index: EventIndex, event: &Event) -> Result<(), String> {
        match (event, event.job().and_then(|job| self.jobs.get_mut(&job))) {
            (Event::AgentEnrolled(e), _) => {
                self.providers.insert(AgentId::from_event(index), if e.anchor { None } else { Some(e.provider) });
            }
            (Event::AgentJoined(e), _) if self.providers[&e.agent].is_none() => {
                let has_volumes = !e.capabilities.commands.volumes.is_empty();
                self.anchors.insert(e.agent, Anchor { joined: index, has_volumes });
            }
            (Event::AgentLost(AgentLost { agent, .. }) | Event::AgentDrained(AgentDrained { agent, .. }), _) => {
                _ = self.anchors.remove(agent)
            }
            (Event::NodeLost(_) | Event::NodeRemoved(_), _) => self.anchors.clear(),
            (Event::JobSubmitted(e), _)
                if e.requirements == Requirements::default()
                    && e.verify != Some(Verify::None)
                    && !forge_tasks::has_tasks(&e.kind) =>
            {
                self.jobs.insert(JobId::from_event(index), BTreeMap::new());
                if str::from_utf8(&e.spec).is_ok_and(|spec| spec.contains("\"volume:")) {
                    self.on_volumes.insert(JobId::from_event(index));
                }
            }
            (Event::StagePlanned(e), Some(shards)) => {
                if e.shards.count() == 1 {
                    shards.insert(e.shards.first, Decisive { stage: e.stage, ..Decisive::default() });
                }
                return self.check(e.job);
            }
            (Event::StagesCompared(StagesCompared { changed: Some(changed), .. }), Some(shards)) => {
                shards.retain(|_, shard| shard.stage <= *changed)
            }
            (Event::ResultReceived(e), Some(shards)) => {
                let digests = e.results.iter().flat_map(|run| std::iter::repeat_n(run.digest, run.count as usize));
                for (shard, digest) in e.shards.iter().zip(digests) {
                    shards
                        .entry(shard)
                        .and_modify(|shard| _ = shard.results.entry((e.agent, e.attempt)).or_insert(digest));
                }
            }
            (Event::ResultAccepted(e), Some(shards)) if e.class == Class::Structural => {
                e.shards.iter().for_each(|shard| {
                    _ = shards.entry(shard).and_modify(|shard| shard.author = Some((e.agent, e.attempt)))
                });
            }
            (Event::JobReduced(e), Some(_)) => return self.check(e.job),
            _ => {}
        }
        Ok(())
    }

    fn check(&self, job: JobId) -> Result<(), String> {
        let can_run = |anchor: &Anchor| anchor.has_volumes || !self.on_volumes.contains(&job);
        let has_anchor = self.anchors.values().any(|anchor| anchor.joined.0 < job.0 && can_run(anchor));
        if !has_anchor {
            return Ok(());
        }
        self.jobs[&job].iter().try_for_each(|(shard, Decisive { author, results, .. })| {
            let Some(attempt @ (author, _)) = author.filter(|(author, _)| self.providers[author].is_some()) else {
                return Ok(());
            };
            let is_confirmed = results.iter().any(|((agent, _), digest)| {
                *digest == results[&attempt] && self.providers[agent] != self.providers[&author]
            });
            ensure(is_confirmed, || format!("{job} moved on from shard {shard} on the word of {author}"))
        })
    }
}
