//! The placement funnel: how many agents remain after each filter, from "enrolled" to "with a free CPU".

use super::Explainer;
use super::{AGENTS_MAX, AgentVerdict, Reason, Step, Verdict};
use crate::agents::Agent;
use crate::demand::Demand;
use crate::scheduler::{Condition, Refusal, Test};
use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_contract::states::Mismatch;
use forge_event::AgentId;

pub(super) struct Funnel {
    pub steps: Vec<Step>,
    /// Why no agent remains; `None` if an agent could run the shard now.
    pub stop: Option<Reason>,
    /// The filter that eliminates the last agent.
    pub by: Option<String>,
    /// Whether the last agent is eliminated because its owner or the project has not given consent.
    pub lacks_consent: bool,
    /// The adapter version or task option for lack of which the last agent is eliminated.
    pub missing_feature: Option<String>,
    pub agents: Vec<AgentVerdict>,
    /// Number of agents that meet all requirements and accept work.
    pub matching: u64,
    /// Number of agents that meet all requirements but are draining.
    pub draining: u64,
}

impl Explainer<'_> {
    /// Counts the agents that remain after each successive filter for `required`, and finds the filter that leaves
    /// none. `avoid` lists the agents that failures rule out.
    pub(super) fn funnel(&self, required: &Demand, avoid: &BTreeSet<AgentId>, sees_agents: bool) -> Funnel {
        let conditions = self.scheduler.workers().conditions_of(required);
        let final_filters = ["not draining", "with no prior failure", "with a free CPU"];
        // The filters are "enrolled" and "connected", then the conditions, and then `final_filters`.
        let conditions_start = 2;
        let conditions_end = 2 + conditions.len();
        let mut remaining_counts = alloc::vec![0u64; conditions_end + final_filters.len()];
        let mut listed_agents = Vec::new();
        let mut lost_but_matching = false;
        for (id, agent) in self.agents.iter() {
            let has_room = self.scheduler.workers()[id].room_for(required) > 0;
            let last_passed = self.last_passed_filter(id, required, &conditions, avoid.contains(&id), has_room);
            for count in remaining_counts[..=last_passed].iter_mut() {
                *count += 1;
            }
            // A lost agent is offline, but has connected before.
            let is_lost = last_passed == 0 && agent.epoch > 0 && !self.verification.trust().is_removed(id);
            lost_but_matching |= is_lost && self.scheduler.workers().meets(id, required);
            if sees_agents && (last_passed >= conditions_start || agent.session.is_none()) {
                let unmet = (last_passed + 1).checked_sub(conditions_start).and_then(|index| conditions.get(index));
                let excluded_by = unmet.map(|condition| condition.name.as_str());
                listed_agents.push((
                    last_passed,
                    id,
                    self.agent_verdict(id, agent, last_passed, conditions_end, excluded_by),
                ));
                // Trim the list now and then, so that it stays small in a large cluster.
                if listed_agents.len() >= AGENTS_MAX * 4 {
                    shorten(&mut listed_agents);
                }
            }
        }
        shorten(&mut listed_agents);

        let filter_names = ["enrolled", "connected"].into_iter().map(String::from);
        let filter_names = filter_names
            .chain(conditions.iter().map(|condition| condition.name.clone()))
            .chain(final_filters.map(String::from));
        let steps: Vec<Step> =
            filter_names.zip(&remaining_counts).map(|(filter, count)| Step { filter, remaining: *count }).collect();
        // The first filter that leaves no agent is the reason for waiting.
        let first_empty = remaining_counts.iter().position(|count| *count == 0);
        let stop = first_empty.map(|index| match index {
            0 => Reason::NoAgents,
            _ if index < conditions_end && lost_but_matching => Reason::AllAgentsLost,
            1 => Reason::AllAgentsLost,
            _ if index < conditions_end => Reason::NoMatchingAgent,
            _ if index == conditions_end => Reason::AllAgentsDraining,
            _ if index == conditions_end + 1 => Reason::AvoidingAgents,
            _ => Reason::NoFreeCpu,
        });
        let unmet = first_empty.and_then(|index| conditions.get(index.checked_sub(conditions_start)?));
        Funnel {
            by: first_empty.map(|index| steps[index].filter.clone()),
            missing_feature: unmet.and_then(Condition::feature).map(String::from),
            lacks_consent: unmet.is_some_and(|condition| matches!(condition.test, Test::Lacks(_))),
            matching: remaining_counts[conditions_end],
            draining: remaining_counts[conditions_end - 1] - remaining_counts[conditions_end],
            stop,
            steps,
            agents: listed_agents.into_iter().map(|(.., verdict)| verdict).collect(),
        }
    }

    /// Returns the agents that cannot run a new job with this demand, each with the first filter that it fails.
    pub fn mismatches(&self, demand: &Demand) -> impl Iterator<Item = (AgentId, Mismatch)> {
        let conditions = self.scheduler.workers().conditions_of(demand);
        let mut codes = alloc::vec![Mismatch::Offline];
        codes.extend(conditions.iter().map(|condition| condition.code));
        codes.push(Mismatch::Draining);
        self.agents.iter().filter_map(move |(id, _)| {
            let has_failed = false;
            let has_room = true;
            let code = codes.get(self.last_passed_filter(id, demand, &conditions, has_failed, has_room))?;
            Some((id, *code))
        })
    }

    /// Names the first requirement that the agent does not meet, such as `gpu`. Omits its value, which is private.
    pub(super) fn first_unmet(&self, id: AgentId, required: &Demand) -> Option<String> {
        let workers = self.scheduler.workers();
        let conditions = workers.conditions_of(required);
        let unmet = conditions.get(workers.passed_count(id, required, &conditions))?;
        Some(match unmet.test {
            Test::Meets(_) => unmet.name.chars().take_while(char::is_ascii_alphabetic).collect(),
            Test::Lacks(Refusal::Owner | Refusal::Project) => "consent".into(),
            Test::Lacks(Refusal::Secret) => "secrets".into(),
            Test::Lacks(Refusal::Volume) => "volumes".into(),
            Test::Lacks(Refusal::Network) => "network".into(),
            Test::Lacks(Refusal::Quarantine) => "trust".into(),
        })
    }

    /// Returns the index of the last filter that the agent passes, given whether it `has_failed` the shard before.
    fn last_passed_filter(
        &self,
        id: AgentId,
        demand: &Demand,
        conditions: &[Condition],
        has_failed: bool,
        has_room: bool,
    ) -> usize {
        let Some(session) = self.agents[id].session else { return 0 };
        // Filter 0 is "enrolled" and filter 1 is "connected". The conditions follow.
        let met_count = self.scheduler.workers().passed_count(id, demand, conditions);
        if met_count != conditions.len() {
            return 1 + met_count;
        }
        let final_filters = [!session.draining, !has_failed, has_room];
        1 + met_count + final_filters.into_iter().take_while(|passes| *passes).count()
    }

    /// Describes an agent by the first filter that it fails. `last_passed` and `conditions_end` are indexes of filters;
    /// those from `conditions_end` on test for draining, a prior failure and a free CPU.
    fn agent_verdict(
        &self,
        id: AgentId,
        agent: &Agent,
        last_passed: usize,
        conditions_end: usize,
        unmet_condition: Option<&str>,
    ) -> AgentVerdict {
        let first_failed = last_passed + 1;
        let verdict = match last_passed {
            0 if self.verification.trust().is_removed(id) => Verdict::Removed,
            0 => Verdict::Offline,
            _ if first_failed < conditions_end => Verdict::Excluded,
            _ if first_failed == conditions_end => Verdict::Draining,
            _ if first_failed == conditions_end + 1 => Verdict::Avoided,
            _ if first_failed == conditions_end + 2 => Verdict::Busy,
            _ => Verdict::Free,
        };
        let oldest_grant = self.scheduler.leases().of(id).first();
        let lease = oldest_grant.and_then(|grant| grant.leases().next());
        let until = oldest_grant.map(|grant| self.cluster.time_of(grant.deadline));
        AgentVerdict {
            id,
            provider: agent.provider,
            verdict,
            excluded_by: if verdict == Verdict::Excluded {
                Some(unmet_condition.unwrap_or_default().to_string())
            } else {
                None
            },
            until,
            lease,
        }
    }
}

/// Keeps the agents that passed the most filters, breaking ties by age.
fn shorten(listed: &mut Vec<(usize, AgentId, AgentVerdict)>) {
    listed.sort_by_key(|(passed, id, _)| (core::cmp::Reverse(*passed), *id));
    listed.truncate(AGENTS_MAX);
}
