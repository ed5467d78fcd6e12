//! The placement funnel: how many agents remain after each filter, from "enrolled" to "with a free CPU".

use super::Explainer;
use super::{AGENTS_MAX, AgentVerdict, Reason, Step, Verdict};
use crate::agents::Agent;
use crate::demand::Demand;
use crate::scheduler::{Condition, Refusal, Test};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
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
    /// Builds the funnel for `required`. `avoid` lists the agents that have already failed the shard.
    pub(super) fn funnel(&self, required: &Demand, avoid: &[AgentId], sees_agents: bool) -> Funnel {
        let conditions = self.scheduler.workers().conditions_of(required);
        let after = ["not draining", "with no prior failure", "with a free CPU"];
        // The filters are "enrolled" and "connected", then the conditions at `first..last`, and then those in `after`.
        let first = 2;
        let last = 2 + conditions.len();
        let mut counts = alloc::vec![0u64; last + after.len()];
        let mut listed = Vec::new();
        let mut lost_but_matching = false;
        for (id, agent) in self.agents.iter() {
            let has_room = self.scheduler.workers()[id].room_for(required) > 0;
            let passed = self.passes(id, required, &conditions, avoid.contains(&id), has_room);
            for n in counts[..=passed].iter_mut() {
                *n += 1;
            }
            let is_lost = passed == 0 && agent.epoch > 0 && !self.verification.trust().is_removed(id);
            lost_but_matching |= is_lost && self.scheduler.workers().meets(id, required);
            if sees_agents && (passed >= first || agent.session.is_none()) {
                let by = conditions.get((passed + 1).wrapping_sub(first)).map(|g| g.name.as_str());
                listed.push((passed, id, self.agent_verdict(id, agent, passed, last, by)));
                if listed.len() >= AGENTS_MAX * 4 {
                    shorten(&mut listed);
                }
            }
        }
        shorten(&mut listed);

        let names_of = ["enrolled", "connected"].into_iter().map(String::from);
        let names_of = names_of.chain(conditions.iter().map(|g| g.name.clone())).chain(after.map(String::from));
        let steps: Vec<Step> = names_of.zip(&counts).map(|(filter, n)| Step { filter, remaining: *n }).collect();
        // The first filter that leaves no agent is the reason for waiting.
        let empty = counts.iter().position(|n| *n == 0);
        let stop = empty.map(|at| match at {
            0 => Reason::NoAgents,
            _ if at < last && lost_but_matching => Reason::AllAgentsLost,
            1 => Reason::AllAgentsLost,
            _ if at < last => Reason::NoMatchingAgent,
            _ if at == last => Reason::AllAgentsDraining,
            _ if at == last + 1 => Reason::AvoidingAgents,
            _ => Reason::NoFreeCpu,
        });
        let unmet = empty.and_then(|at| conditions.get(at.checked_sub(first)?));
        Funnel {
            by: empty.map(|at| steps[at].filter.clone()),
            missing_feature: unmet.and_then(Condition::feature).map(String::from),
            lacks_consent: unmet.is_some_and(|condition| matches!(condition.test, Test::Lacks(_))),
            matching: counts[last],
            draining: counts[last - 1] - counts[last],
            stop,
            steps,
            agents: listed.into_iter().map(|(.., verdict)| verdict).collect(),
        }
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

    /// Returns the index of the last filter that the agent passes. `failed` is true if it has already failed the shard.
    fn passes(&self, id: AgentId, demand: &Demand, conditions: &[Condition], failed: bool, has_room: bool) -> usize {
        let Some(session) = self.agents[id].session else { return 0 };
        let met = self.scheduler.workers().passed_count(id, demand, conditions);
        if met != conditions.len() {
            return 1 + met;
        }
        let further = [!session.draining, !failed, has_room];
        1 + met + further.into_iter().take_while(|passes| *passes).count()
    }

    fn agent_verdict(&self, id: AgentId, agent: &Agent, passed: usize, last: usize, by: Option<&str>) -> AgentVerdict {
        let verdict = match passed {
            0 if self.verification.trust().is_removed(id) => Verdict::Removed,
            0 => Verdict::Offline,
            _ if passed + 1 < last => Verdict::Excluded,
            _ if passed + 1 == last => Verdict::Draining,
            _ if passed == last => Verdict::Avoided,
            _ if passed == last + 1 => Verdict::Busy,
            _ => Verdict::Free,
        };
        let oldest = self.scheduler.leases().of(id).first();
        let lease = oldest.and_then(|grant| grant.leases().next());
        let until = oldest.map(|grant| self.cluster.time_of(grant.deadline));
        AgentVerdict {
            id,
            provider: agent.provider,
            verdict,
            excluded_by: if verdict == Verdict::Excluded { Some(by.unwrap_or_default().to_string()) } else { None },
            until,
            lease,
        }
    }
}

/// Keeps the agents that passed the most filters, breaking ties by age.
fn shorten(listed: &mut Vec<(usize, AgentId, AgentVerdict)>) {
    listed.sort_by_key(|(passed, id, _)| (usize::MAX - passed, *id));
    listed.truncate(AGENTS_MAX);
}
