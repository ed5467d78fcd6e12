//! Finds single requirements that would make more agents eligible if they were relaxed.

use super::{Explainer, Remedy, SUGGESTIONS_MAX};
use crate::demand::Demand;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::Requirements;

impl Explainer<'_> {
    /// Suggests requirements that the client could relax so that more agents qualify. Only the client's own
    /// requirements (`required`) are considered, and not what the job's shards add to them in `demand`.
    ///
    /// If some agents already qualify and are only busy, a change is suggested only if it would reach an agent with
    /// free capacity.
    pub(super) fn suggestions(&self, required: &Requirements, demand: &Demand) -> Vec<Remedy> {
        let mut candidates: Vec<(String, Demand)> = Vec::new();
        // Each candidate is a description of one change, and the demand after that change.
        let mut relax = |change: String, edit: &dyn Fn(&mut Requirements)| {
            let mut relaxed = demand.clone();
            edit(&mut relaxed.required);
            candidates.push((change, relaxed));
        };
        if required.cpu_class.is_some() {
            relax("remove requirements.cpu_class".to_string(), &|r| r.cpu_class = None);
        }
        if required.gpu.is_some() {
            relax("remove requirements.gpu".to_string(), &|r| r.gpu = None);
        }
        if required.cpus > 1 {
            let half = required.cpus / 2;
            relax(format!("lower requirements.cpus to {half}"), &|r| r.cpus = half);
        }
        // Lowering the requirement is of no use if the shards need a different amount anyway.
        if required.memory_bytes > 0 && required.memory_bytes == demand.required.memory_bytes {
            let half = required.memory_bytes / 2;
            relax(format!("lower requirements.memory_bytes to {half}"), &|r| r.memory_bytes = half);
        }
        if !required.regions.is_empty() {
            let others = self.other_regions(&required.regions);
            if others.is_empty() {
                relax("remove requirements.regions".to_string(), &|r| r.regions.clear());
            }
            for region in others {
                relax(format!("add {region} to requirements.regions"), &|r| r.regions.push(region.clone()));
            }
        }
        // Never suggest dropping a software requirement from a job with tasks, whose code would not run without it.
        if demand.consent.is_none() {
            for software in &required.software {
                relax(format!("remove {software} from requirements.software"), &|r| {
                    r.software.retain(|s| s != software)
                });
            }
        }

        let matching_count = self.matching_count(demand);
        let mut remedies = Vec::new();
        for (change, relaxed) in candidates.into_iter().take(SUGGESTIONS_MAX) {
            let added_agent_count = self.matching_count(&relaxed).saturating_sub(matching_count);
            let would_help =
                matching_count == 0 || self.scheduler.fleet().first_with_room(&relaxed, |_| true).is_some();
            if added_agent_count > 0 && would_help {
                remedies.push(Remedy::Relax(change, added_agent_count));
            }
        }
        remedies
    }

    /// Returns the number of agents that accept work and meet a demand.
    fn matching_count(&self, demand: &Demand) -> u64 {
        self.agents_for(demand).filter(|id| self.agents[*id].accepts_work()).count() as u64
    }

    /// Returns the two regions outside `allowed_regions` that have the most connected agents.
    fn other_regions(&self, allowed_regions: &[String]) -> Vec<String> {
        let mut regions: BTreeMap<&String, u64> = BTreeMap::new();
        for (_, agent) in self.agents.iter().filter(|(_, agent)| agent.session.is_some()) {
            *regions.entry(&agent.capabilities.region).or_default() += 1;
        }
        let mut regions: Vec<(&String, u64)> =
            regions.into_iter().filter(|(name, _)| !name.is_empty() && !allowed_regions.contains(name)).collect();
        regions.sort_by_key(|(region, count)| (core::cmp::Reverse(*count), *region));
        regions.into_iter().take(2).map(|(region, _)| region.clone()).collect()
    }
}
