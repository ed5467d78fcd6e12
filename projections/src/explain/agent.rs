//! Why an agent has work or none.

use super::{Explanation, Reason, Step, Why, span};
use crate::agents::Agent;
use crate::scheduler::JobWork;
use crate::state::World;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::*;

impl World {
    /// `None` if there is no such agent. `sees_agents`: whether the caller may see jobs of other projects.
    pub fn explain_agent(&self, id: AgentId, sees_agents: bool) -> Option<Explanation> {
        let agent = self.agents.agents.get(&id)?;
        Some(self.explanation(id, agent.state().name(), self.why_agent(id, agent, sees_agents)))
    }

    /// Why an agent has its standing; `None` if that never changed.
    pub fn explain_trust_level(&self, id: AgentId) -> Option<String> {
        let reputation = self.reputation_of(id);
        let change = reputation.changed?;
        let what = match reputation.trust_level {
            TrustLevel::Removed => "removed it",
            TrustLevel::Quarantined => "quarantined it",
            TrustLevel::Probation | TrustLevel::Trusted => "released it",
        };
        Some(match (change.reason, change.evidence) {
            (TrustReason::Requested, _) => {
                format!("an operator {what}: {}", change.note.as_deref().unwrap_or_default())
            }
            (TrustReason::Contradicted, _) => {
                "another agent got a different result for the same shard, and too few others could say who is right"
                    .into()
            }
            (TrustReason::Outvoted | TrustReason::Refuted, Some((event, shard))) => {
                format!("others computed {shard} again and got another result (event {event})")
            }
            (TrustReason::Outvoted | TrustReason::Refuted, None) => {
                "others computed one of its shards again and got another result".into()
            }
            (TrustReason::ProvenWrong, Some((event, shard))) => {
                format!("its result for {shard} was wrong: others computed the shard again (event {event})")
            }
            (TrustReason::Provider | TrustReason::Suspended, Some((event, _))) => {
                format!("other agents of its provider gave wrong results, the last in event {event}")
            }
            (TrustReason::ProvenWrong, None) => "it gave a wrong result".into(),
            (TrustReason::Provider | TrustReason::Suspended, None) => {
                "other agents of its provider gave wrong results".into()
            }
            (TrustReason::Failing, _) => "it failed again and again, also at a shard that other agents could do".into(),
            (TrustReason::Verified, _) => "other agents confirmed enough of its results".into(),
        })
    }

    /// Why an agent that holds as many leases as it may may not hold more; `None` if its standing does not limit it.
    fn why_limited_agent(&self, id: AgentId, agent: &Agent) -> Option<Why> {
        let reputation = self.reputation_of(id);
        let since = reputation.changed.as_ref().map(|change| change.index);
        match reputation.trust_level {
            TrustLevel::Quarantined => {
                let why = self.explain_trust_level(id).unwrap_or_default();
                let effect = match reputation.is_suspended {
                    true => "gets no work until an operator releases it",
                    false => "gets one shard at a time",
                };
                let headline = format!("The agent is quarantined and {effect}, because {why}");
                Some(Why::new(Reason::Quarantined, since, headline))
            }
            TrustLevel::Probation if agent.leases >= reputation.lease_limit() => {
                let shards = match reputation.lease_limit() {
                    1 => "one shard".into(),
                    limit => format!("{limit} shards"),
                };
                let confirmed = reputation.confirmed_count;
                let headline = format!(
                    "The agent is new, so it gets {shards} at a time. It gets more with each result that others confirm \
                     ({confirmed} so far)"
                );
                Some(Why::new(Reason::Probation, since, headline))
            }
            _ => None,
        }
    }

    fn why_agent(&self, id: AgentId, agent: &Agent, sees_agents: bool) -> Why {
        let reputation = self.reputation_of(id);
        if reputation.trust_level == TrustLevel::Removed {
            let why = self.explain_trust_level(id).unwrap_or_default();
            let since = reputation.changed.map(|change| change.index);
            return Why::new(
                Reason::Removed,
                since,
                format!("The agent was removed and gets no more work, because {why}"),
            );
        }
        let Some(session) = agent.session else {
            let Some(lost) = agent.lost else {
                return Why::new(Reason::NeverJoined, None, "The agent is enrolled and has not connected yet");
            };
            let grace = self.cluster.deadline_of(lost.grace_base);
            let headline = match agent.leases {
                0 => "The agent's session is over; it holds no leases".into(),
                n => format!("The agent's session is over; its {n} leases go back in {}", span(self.at, grace)),
            };
            return Why::new(Reason::Offline, lost.index, headline);
        };
        if session.draining {
            let headline = match agent.leases {
                0 => "The agent takes no more work until it is restarted; it can be stopped now".into(),
                count => format!("The agent takes no more work until it is restarted; it still holds {count} leases"),
            };
            return Why::new(Reason::Draining, None, headline);
        }
        if agent.free_leases() == 0 {
            if let Some(why) = self.why_limited_agent(id, agent) {
                return why;
            }
            let headline = format!(
                "The agent is busy: it holds {} leases, and gets the next one when it finishes a shard",
                agent.leases
            );
            return Why::new(Reason::WindowFull, agent.freed_by, headline);
        }
        self.why_idle(id, agent, sees_agents)
    }

    fn why_idle(&self, id: AgentId, agent: &Agent, sees_agents: bool) -> Why {
        let pending: Vec<(JobId, &JobWork)> = self.pending_work().collect();
        let fits: Vec<JobId> = pending
            .iter()
            .filter(|(_, work)| self.agent_meets(agent, &self.scheduler.shapes[work.shape as usize]))
            .map(|(job, _)| *job)
            .collect();
        let has_room = |job: &&JobId| self.room_for_job(**job, id) > 0;
        let now = fits.iter().filter(has_room).count();
        let step = |step: &str, n: usize| Step { step: step.into(), n: n as u64 };
        let (leases, window) = (agent.leases, agent.window);
        let (code, headline) = match (pending.len(), fits.len()) {
            (0, _) => {
                (Reason::NothingPending, format!("Nothing is pending; the agent holds {leases} of {window} leases"))
            }
            (n, 0) => {
                let lacks = self.first_unmet(agent, &self.scheduler.shapes[pending[0].1.shape as usize]);
                let lacks =
                    lacks.map_or_else(String::new, |lacks| format!(": for the first, it lacks the required {lacks}"));
                (Reason::NoMatchingWork, format!("{} pending shards, none that this agent can do{lacks}", jobs_have(n)))
            }
            (_, n) if now == 0 => (
                Reason::GpusTaken,
                format!("{} pending shards for GPUs, and all of the agent's are taken", jobs_have(n)),
            ),
            (_, n) => (Reason::NextInLine, format!("{} pending shards that this agent can do", jobs_have(n))),
        };
        let mut why = Why::new(code, agent.freed_by, headline);
        why.funnel = alloc::vec![step("jobs with pending shards", pending.len()), step("requirements met", fits.len())];
        if sees_agents && let Some(first) = fits.first() {
            why.headline = format!("{}, first {first}", why.headline);
        }
        why
    }

    /// Open jobs with pending shards.
    fn pending_work(&self) -> impl Iterator<Item = (JobId, &JobWork)> {
        let waits = |work: &JobWork| !work.unassigned.is_empty() || work.retries.iter().any(|(_, r)| r.pending);
        let all = self.scheduler.work.iter().filter(|(job, _)| !self.added.paused.contains(job));
        all.filter(move |(_, work)| waits(work)).map(|(job, work)| (*job, work))
    }
}

fn jobs_have(count: usize) -> String {
    if count == 1 { "1 job has".into() } else { format!("{count} jobs have") }
}
