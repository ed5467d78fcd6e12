//! An agent is never outvoted or proven wrong only because it has found other contents in a file on a volume.

use super::{Invariant, Observation, ensure};
use forge_adapters::volumes::stage::{Marked, Stage};
use forge_event::{AgentId, Digest, Event, JobId, ShardIndex, TrustReason};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct VolumeFilesBlameNobody {
    /// The shards that open or hash files.
    observing: BTreeSet<(JobId, ShardIndex)>,
    /// The results of all other shards.
    results: BTreeMap<(JobId, ShardIndex), BTreeSet<(Digest, AgentId)>>,
    /// The agents whose results of such a shard have differed from another's.
    disputing: BTreeSet<AgentId>,
}

impl Invariant for VolumeFilesBlameNobody {
    fn name(&self) -> &'static str {
        "volume_files_blame_nobody"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        batch.batch.events().try_for_each(|(_, event)| self.event(event))
    }
}

impl VolumeFilesBlameNobody {
    fn event(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::StagePlanned(e) => {
                if let Some(Marked { work: Stage::Open { .. } | Stage::Hash { .. }, .. }) = Marked::decode(&e.plan_body)
                {
                    self.observing.extend((e.shards.first..=e.shards.last).map(|shard| (e.job, shard)));
                }
            }
            Event::ResultReceived(e) => {
                let digests = e.results.iter().flat_map(|run| std::iter::repeat_n(run.digest, run.count as usize));
                for (shard, digest) in
                    e.shards.iter().zip(digests).filter(|(shard, _)| !self.observing.contains(&(e.job, *shard)))
                {
                    let results = self.results.entry((e.job, shard)).or_default();
                    results.insert((digest, e.agent));
                    if results.iter().any(|(other, _)| *other != digest) {
                        self.disputing.extend(results.iter().map(|(_, agent)| *agent));
                    }
                }
            }
            Event::AgentProvenWrong(e) => ensure(!self.observing.contains(&(e.job, e.shard)), || {
                format!("{} was proven wrong about a file of {}", e.agent, e.job)
            })?,
            Event::AgentQuarantined(e) if matches!(e.reason, TrustReason::Outvoted | TrustReason::Refuted) => {
                ensure(self.disputing.contains(&e.agent), || format!("{} was outvoted only about files", e.agent))?;
            }
            _ => {}
        }
        Ok(())
    }
}
