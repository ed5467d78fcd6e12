//! The placement funnel: how many agents remain after each filter, from "enrolled" to "with a free CPU".
//!
//! A *demand* is what a shard requires of its agent, and each requirement in it is a *condition* with a filter of its
//! own. An agent is *avoided* if it meets the demand, but the rules object to giving it this shard.

use super::{AGENTS_MAX, AgentVerdict, Reason, Remedy, Step, Verdict, Why};
use super::{Audience, Explainer};
use crate::agents::Agent;
use crate::demand::Demand;
use crate::rules::{could_make_room, objections};
use crate::scheduler::{Condition, Refusal, Stop, Test};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_contract::states::Mismatch;
use forge_contract::units::span;
use forge_event::RequeueReason::PreemptedForShare;
use forge_event::{AgentId, ShardId};

/// Whether an agent that meets a shard's demand could be given the shard now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Readiness {
    Ready,
    /// The agent has the capacity, but a scheduling rule keeps this shard away from it, for example because the agent
    /// has just failed the shard.
    Avoided,
    /// The agent has no free capacity.
    Full,
}

impl Explainer<'_> {
    /// Adds three things to the explanation of a waiting shard: the *funnel* (how many agents remain after each of the
    /// shard's requirements), a list of agents, and suggestions for requirements to relax.
    ///
    /// These details take a scan of all agents. They are left out if the shard waits for a reason that has nothing to
    /// do with its requirements.
    pub(super) fn add_funnel(&self, why: &mut Why, id: ShardId, audience: Audience) {
        use Reason::*;
        let job = &self.jobs[id.job];
        // A `Stop` holds back the whole job, as a pause or a lack of credits does.
        if Stop::of(job).is_some()
            || matches!(
                why.code,
                BuildingSoftware | AgentShortage | TasksStarting | WaitingForMachines | OutlastsAgents | BackingOff
            )
        {
            return;
        }
        let demand = self.scheduler.work(id.job).expect("the shard is pending").demand(job, id.shard);
        (why.funnel, why.agents) = self.funnel(id, &demand, audience);
        // The requirements to relax go before the suggestions that the reason already has.
        why.suggestions.splice(..0, self.suggestions(&job.submitted.requirements, &demand));
        if matches!(why.code, NoFreeCpu | BehindOtherJobs | BehindOtherProjects) {
            self.add_outlook(why, id, &demand);
        }
    }

    /// Adds to the explanation of a shard that waits for busy agents: who is using those agents, when the shard should
    /// start at the latest, and whether preempting other tasks would help.
    fn add_outlook(&self, why: &mut Why, id: ShardId, demand: &Demand) {
        if self.are_gpus_fragmented(demand) {
            why.headline += super::FRAGMENTED_GPUS;
        }
        why.holders = self.holders(id);
        let work = self.scheduler.work(id.job).expect("the shard is pending");
        if work.next_shard() != Some(id.shard) {
            return;
        }
        why.latest_start = self.latest_start(id.job);
        let last_attempt = work.history(id.shard).reports.including_excused().iter().map(|report| &report.ended);
        if last_attempt.max_by_key(|ended| ended.lease.attempt).is_some_and(|ended| ended.reason == PreemptedForShare) {
            why.headline += ". The task was preempted so that someone else could have their fair share of the agents";
        }
        let preemptions = self.scheduler.preemptions();
        if preemptions.orders().any(|(_, order)| order.for_job == id.job) {
            why.headline += ". Other tasks are being stopped to make room for it";
        } else if could_make_room(self, id.job) {
            why.headline += ". The job's owner is below their fair share of the agents";
            match preemptions.after {
                Some(after) => {
                    why.headline += &format!(", so other tasks are stopped once the job has waited {}", span(after.0))
                }
                None => why.suggestions.push(Remedy::EnablePreemption),
            }
        }
    }

    /// Returns whether a matching agent has enough free GPU capacity only in total, spread over several GPUs.
    fn are_gpus_fragmented(&self, demand: &Demand) -> bool {
        let fleet = self.scheduler.fleet();
        let is_fragmented = |agent: AgentId| fleet[agent].has_fragmented_gpus(demand) && fleet.meets(agent, demand);
        demand.required.gpu.is_some() && self.agents.connected().any(is_fragmented)
    }

    /// Applies a shard's requirements to all agents as a series of filters. Returns how many agents remain after each
    /// filter, and a description of the agents that pass the most filters.
    fn funnel(&self, shard: ShardId, required: &Demand, audience: Audience) -> (Vec<Step>, Vec<AgentVerdict>) {
        let objection_to = objections(self.0, (shard.job, shard.shard), required);
        let conditions = self.scheduler.fleet().conditions_of(required);
        let final_filters = ["not draining", "not avoided", "with a free CPU"];
        // The filters are "enrolled" and "connected", then the conditions, and then `final_filters`.
        let conditions_start = 2;
        let conditions_end = 2 + conditions.len();
        let mut remaining_counts = alloc::vec![0u64; conditions_end + final_filters.len()];
        let mut listed_agents = Vec::new();
        for (id, agent) in self.agents.iter() {
            let readiness = if self.scheduler.fleet()[id].room_for(required) == 0 {
                Readiness::Full
            } else if objection_to(id).is_some() {
                Readiness::Avoided
            } else {
                Readiness::Ready
            };
            let last_passed = self.last_passed_filter(id, required, &conditions, readiness);
            for count in remaining_counts[..=last_passed].iter_mut() {
                *count += 1;
            }
            // List offline agents, and connected ones that pass at least the first condition.
            if audience.sees_agents() && (last_passed >= conditions_start || agent.session.is_none()) {
                // The filter after the last passed one is the first that the agent fails. `unmet` is `None` if that
                // filter is not a condition.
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
        (steps, listed_agents.into_iter().map(|(.., verdict)| verdict).collect())
    }

    /// Returns the agents that cannot run a new job with this demand, each with the first filter that it fails.
    pub fn mismatches(&self, demand: &Demand) -> impl Iterator<Item = (AgentId, Mismatch)> {
        let conditions = self.scheduler.fleet().conditions_of(demand);
        // `codes[i]` is the mismatch of an agent whose last passed filter is `i`. One that passes them all has none.
        let mut codes = alloc::vec![Mismatch::Offline];
        codes.extend(conditions.iter().map(|condition| condition.code));
        codes.push(Mismatch::Draining);
        self.agents.iter().filter_map(move |(id, _)| {
            // `Ready` skips the filters for objections and free CPUs, which say nothing about a job that is yet to be
            // submitted.
            let code = codes.get(self.last_passed_filter(id, demand, &conditions, Readiness::Ready))?;
            Some((id, *code))
        })
    }

    /// Names the first requirement that the agent does not meet, such as `gpu`. Omits its value, which is private.
    pub(super) fn first_unmet(&self, id: AgentId, required: &Demand) -> Option<String> {
        let fleet = self.scheduler.fleet();
        let conditions = fleet.conditions_of(required);
        let unmet = conditions.get(fleet.passed_count(id, required, &conditions))?;
        Some(match unmet.test {
            // A condition's name is like `gpu=a100` or `cpus>=4`, so its leading letters name the requirement.
            Test::Meets(_) => unmet.name.chars().take_while(char::is_ascii_alphabetic).collect(),
            Test::Lacks(Refusal::Owner | Refusal::Project | Refusal::Submitter) => "consent".into(),
            Test::Lacks(Refusal::Secret) => "secrets".into(),
            Test::Lacks(Refusal::Volume | Refusal::Folder) => "volumes".into(),
            Test::Lacks(Refusal::Network) => "network".into(),
            Test::Lacks(Refusal::Quarantine | Refusal::Outvoted) => "trust".into(),
        })
    }

    /// Returns the index of the last filter that the agent passes, in this order: enrolled, connected, each of the
    /// `conditions`, not draining, not avoided for this shard, and having a free CPU.
    fn last_passed_filter(
        &self,
        id: AgentId,
        demand: &Demand,
        conditions: &[Condition],
        readiness: Readiness,
    ) -> usize {
        let Some(session) = self.agents[id].session else { return 0 };
        // Filter 0 is "enrolled" and filter 1 is "connected". The conditions follow.
        let met_count = self.scheduler.fleet().passed_count(id, demand, conditions);
        if met_count != conditions.len() {
            return 1 + met_count;
        }
        let final_filters = [!session.draining, readiness != Readiness::Avoided, readiness != Readiness::Full];
        1 + met_count + final_filters.into_iter().take_while(|passes| *passes).count()
    }

    /// Describes an agent by the first filter that keeps it from getting a shard, such as being offline or busy.
    ///
    /// `last_passed` and `conditions_end` are indexes into the list of filters. The three filters from `conditions_end`
    /// on test whether the agent is draining, whether the scheduler avoids it for this shard, and whether it has a free
    /// CPU.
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
